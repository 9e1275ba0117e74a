"""The labels and progress bars in a flow's diagram."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from typing import Any

from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin import links
from django_dhara.admin.flow_page import layout, steps
from django_dhara.admin.flow_page.steps import Step
from django_dhara.admin.text import SIGNS, badge, grouped, name, visible
from django_dhara.humanize import clipped
from django_dhara.search.flow import Graph, Member
from django_dhara.states import State

#: A box takes its color from the first of these states that it contains, and links to a task in that state.
_URGENCY = (State.DEAD, State.RUNNING, State.PENDING, State.HELD, State.CANCELED, State.COMPLETED)
_PROGRESS = (State.COMPLETED, State.CANCELED, State.DEAD, State.RUNNING, State.PENDING, State.HELD)
#: The maximum length of a name in a box, the width of a bar in pixels, and the minimum width of a state in a bar.
LETTERS, BAR, SLIVER = 20, 188, 3


def picture(graph: Graph, task: str, site: str) -> dict[str, Any]:
    """Return the template context for the diagram of the flow around `task`."""
    drawn = layout.lay_out(steps.arrange(graph, task))
    numbers = {step: number for number, step in enumerate(drawn.corners, 1)}
    boxes = [
        {
            **_box(step, task, site, graph),
            "corner": corner,
            "after": sorted(numbers[each] for each, is_part in step.after.items() if not is_part),
            "added_by": sorted(numbers[each] for each, is_part in step.after.items() if is_part),
        }
        for step, corner in drawn.corners.items()
    ]
    return {
        "layout": drawn,
        "boxes": boxes,
        "has_parts": any(is_part for _path, is_part in drawn.arrows),
        "is_cut": graph.is_partial or sum(len(step.members) for step in numbers) < len(graph.members),
    }


def badges(counts: Counter[str], *, is_partial: bool = False) -> list[tuple[SafeString, str]]:
    """Return a badge and a task count for each state that occurs."""
    return [(badge(state), grouped(counts[state]) + "+" * is_partial) for state in _PROGRESS if counts[state]]


def _box(step: Step, task: str, site: str, graph: Graph) -> dict[str, Any]:
    counts = steps.counts(step.members)
    state = next((state for state in _URGENCY if counts[state]), None)
    first = next((member for member in step.members if member.state == state), None)
    title, is_many = _title(step), counts.total() > 1
    is_sample = graph.is_partial and not any(member.id in graph.counted for member in step.members)
    said = ""
    if first and is_many:
        total = grouped(counts.total()) + "+" * graph.is_partial
        said = _("%(done)s of %(total)s done") % {"done": grouped(counts[State.COMPLETED]), "total": total}
    elif first:
        said = _of_one(first)
    return {
        "title": visible(title),
        "name": name(title),
        "short": clipped(title.rpartition(".")[2], LETTERS),
        "said": said,
        "kind": state.lower() if state else "unknown",
        "sign": SIGNS[state] if state else "–",
        "address": links.to(site, "task_change", first.id) if first else "",
        "is_current": any(member.id == task for member in step.members),
        "states": badges(counts, is_partial=graph.is_partial and is_many),
        "is_many": is_many,
        "bar": [*_bar(counts)] if is_many and not is_sample else [],
    }


def _title(step: Step) -> str:
    functions = {member.function for member in step.members}
    if len(functions) > 1:
        return ngettext("%s other function", "%s other functions", len(functions)) % len(functions)
    return functions.pop() or _("Deleted")


def _of_one(member: Member) -> str:
    when = {"dead": _("on failure"), "ended": _("on any outcome")}.get(member.awaits or "")
    label = str(State(member.state).label)
    return f"{label} · {when}" if when else label


def _bar(counts: Counter[str]) -> Iterator[tuple[str, int, int]]:
    """The color, left edge and width of each part of a bar. One dead task among thousands is still visible."""
    states = [state for state in _PROGRESS if counts[state]]
    shared, left, passed = BAR - SLIVER * len(states), 0, 0
    for position, state in enumerate(states, 1):
        passed += counts[state]
        right = SLIVER * position + shared * passed // counts.total()
        yield state.lower(), left, right - left
        left = right
