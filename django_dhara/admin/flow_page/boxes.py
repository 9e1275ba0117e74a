"""Builds the labels and progress bars of the boxes in a flow diagram."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin import links
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.flow_page import layout, steps
from django_dhara.admin.flow_page.steps import Step
from django_dhara.admin.text import STATE_LOOKS, Job, format_name, format_number, state_badge, state_look, visible
from django_dhara.humanize import truncate_name
from django_dhara.search.flow import Graph
from django_dhara.search.state_words import Pending
from django_dhara.states import State

#: The order of the states in badges and progress bars.
_STATE_ORDER = (State.COMPLETED, *Job, State.CANCELED, State.DEAD, State.RUNNING, State.PENDING, *Pending, State.HELD)
#: The maximum length of a name in a box (in characters), the width of a progress bar (in pixels), and the minimum width
#: of a segment of that bar (in pixels).
MAX_NAME_LENGTH, BAR_WIDTH, MIN_SEGMENT_WIDTH = 20, 188, 3
#: The maximum length of the line below the name.
MAX_STATUS_LENGTH = 24


def diagram_context(graph: Graph, task: str, site: str, alias: str) -> dict[str, Any]:
    """Return the template context for the diagram of the flow that `task` belongs to."""
    diagram = layout.lay_out(steps.build_steps(graph, task))
    numbers = {step: number for number, step in enumerate(diagram.corners, 1)}
    single_ids = {step: step.members[0].id for step in numbers if steps.count_by_state(step.members).total() == 1}
    calls = {str(id_): call for id_, call in load_calls(alias, single_ids.values()).items()}
    boxes = [
        {
            **_with_call(_box_context(step, task, site, graph), calls.get(single_ids.get(step, ""))),
            "corner": corner,
            "after": sorted(numbers[earlier] for earlier, is_part in step.after.items() if not is_part),
            "added_by": sorted(numbers[earlier] for earlier, is_part in step.after.items() if is_part),
        }
        for step, corner in diagram.corners.items()
    ]
    return {
        "layout": diagram,
        "boxes": boxes,
        "has_parts": any(kind == "added" for _path, kind in diagram.arrows),
        "is_cut": graph.is_partial or sum(len(step.members) for step in numbers) < len(graph.members),
    }


def state_badges(counts: Counter[str], *, is_partial: bool = False) -> list[tuple[SafeString, str]]:
    """Return a badge and a task count for each state that has at least one task."""
    return [
        (state_badge(state), format_number(counts[state]) + "+" * is_partial) for state in _STATE_ORDER if counts[state]
    ]


def _box_context(step: Step, task: str, site: str, graph: Graph) -> dict[str, Any]:
    """If a box stands for several tasks, the one with the most urgent state determines its color and link."""
    counts = steps.count_by_shown_state(step.members)
    members = (each for state in STATE_LOOKS for each in step.members if state == (each.shown_state or each.state))
    linked_member = next(members, None)
    state = linked_member and (linked_member.shown_state or linked_member.state)
    kind, sign, status_text = state_look(state) if state else ("unknown", "–", "")
    title, has_many_tasks = _step_title(step), counts.total() > 1
    is_sample = graph.is_partial and not any(member.id in graph.counted for member in step.members)
    if linked_member and has_many_tasks:
        total = format_number(counts.total()) + "+" * graph.is_partial
        status_text = _("%(done)s of %(total)s done") % {"done": format_number(counts[State.COMPLETED]), "total": total}
    return {
        "title": visible(title),
        "name": format_name(title),
        "short": truncate_name(title.rpartition(".")[2], MAX_NAME_LENGTH),
        "status_text": str(status_text),
        "condition": step.condition,
        "condition_label": _condition_label(step),
        "kind": kind,
        "sign": sign,
        "url": links.admin_url(site, "task_change", linked_member.id) if linked_member else "",
        "is_current": any(member.id == task for member in step.members),
        "states": state_badges(counts, is_partial=graph.is_partial and has_many_tasks),
        "is_many": has_many_tasks,
        "bar": [*_bar_segments(counts)] if has_many_tasks and not is_sample else [],
    }


def _with_call(box: dict[str, Any], call: ShownCall | None) -> dict[str, Any]:
    if call is None:
        return box
    status_text = " · ".join(filter(None, [box["status_text"], call.arguments_text]))
    return {**box, "title": str(call), "name": call.html, "status_text": truncate_name(status_text, MAX_STATUS_LENGTH)}


def _step_title(step: Step) -> str:
    functions = {member.function for member in step.members}
    if len(functions) > 1:
        return ngettext("%s other function", "%s other functions", len(functions)) % len(functions)
    return functions.pop() or _("Deleted")


def _condition_label(step: Step) -> str:
    """Return the label of the arrows that lead to a step, or "" if the step waits for success."""
    labels = {"dead": _("on failure"), "ended": _("on any outcome")}
    return "" if all(step.after.values()) else labels.get(step.condition, "")


def _bar_segments(counts: Counter[str]) -> Iterator[tuple[str, int, int]]:
    """Yield the color, left edge and width of each segment of a progress bar.

    Segments have a minimum width, so that one dead task among thousands is still visible.
    """
    states = [state for state in _STATE_ORDER if counts[state]]
    proportional_width, left, cumulative_count = BAR_WIDTH - MIN_SEGMENT_WIDTH * len(states), 0, 0
    for position, state in enumerate(states, 1):
        cumulative_count += counts[state]
        right = MIN_SEGMENT_WIDTH * position + proportional_width * cumulative_count // counts.total()
        yield state_look(state)[0], left, right - left
        left = right
