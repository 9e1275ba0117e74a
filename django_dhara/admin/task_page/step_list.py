"""The timeline of a durable task's steps."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from itertools import chain
from typing import Any, NamedTuple
from uuid import UUID

from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.access import steps
from django_dhara.access.steps import DisplayedStep
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.task_list.operations import RETRY_FROM, SKIP_SLEEP, TaskAction
from django_dhara.admin.task_page.live import Gauge
from django_dhara.admin.task_page.task_data import TaskData
from django_dhara.admin.text import (
    badge_state,
    colored_label,
    exact_time,
    format_duration,
    format_name,
    format_number,
    indent_json,
    relative_time_html,
    state_badge,
    visible,
    visible_lines,
)
from django_dhara.models import Step, Task
from django_dhara.states import FINAL, REVIVABLE, State, StepKind, StepState
from django_dhara.steps import repair
from django_dhara.steps.explain import WAIT_KINDS
from django_dhara.steps.failures import BEFORE, step_name
from django_dhara.steps.records import display_name

#: The query parameter with the number of the last step to show. By default, the newest steps are shown.
PARAMETER = "steps"
#: The maximum number of steps on a page, of characters of a value, and of called tasks of a step.
MAX_STEPS, MAX_VALUE_LENGTH, MAX_CALLS = 100, 2000, 5
#: A value of up to this many characters is shown in full. A longer one has to be expanded.
SHORT_VALUE_LENGTH = 80
#: The number of steps before a failure that are listed when a retry from it is confirmed.
EARLIER_STEPS = 10

#: The color and the symbol of each state. A timeout is an ordinary end of a wait, so it is not shown as an error.
_LOOKS: dict[str, tuple[str, str]] = {
    StepState.SENT: ("running", "✉"),
    StepState.DONE: ("completed", "✓"),
    StepState.TIMED_OUT: ("canceled", "⊘"),
    StepState.FAILED: ("dead", "✕"),
}


#: The width of a bar that would otherwise be too short to see, in percent of the axis.
MIN_WIDTH = 0.6
_BAR = (
    '<svg class="dhara-span dhara-{}" aria-hidden="true"><line x1="50%" x2="50%" y2="100%"/>'
    '<rect class="{}" x="{}%" y="4" width="{}%" height="12" rx="2"/></svg>'
)


class TimeAxis:
    """The common axis of the steps and the called tasks, from the first of these times to the last."""

    def __init__(self, times: Iterable[datetime | None]) -> None:
        known = [time for time in times if time]
        self.start = min(known)
        self._seconds = max((max(known) - self.start).total_seconds(), 0.001)

    @property
    def labels(self) -> list[str]:
        return [format_duration(self._seconds * share) for share in (0, 0.5, 1)]

    def draw(self, start: datetime, end: datetime | None, color: str, *, is_wait: bool = False) -> SafeString:
        """Return a bar as SVG, which needs no inline style. A wait is only outlined, since nothing runs during it."""
        left, right = (100 * (time - self.start).total_seconds() / self._seconds for time in (start, end or start))
        width = max(right - left, MIN_WIDTH)
        return format_html(_BAR, color, "dhara-idle" * is_wait, f"{min(left, 100 - width):.2f}", f"{width:.2f}")


class CalledTask(NamedTuple):
    """A task that a step has called, formatted for the template."""

    link: SafeString | str
    badge: SafeString | str = ""
    bar: SafeString | str = ""
    duration: str = ""


class Row(NamedTuple):
    """A step, formatted for the template."""

    kind: str
    name: SafeString
    color: str
    badge: SafeString
    started_at: datetime
    started: str
    #: How long the step took or has taken so far, and when an open wait ends.
    duration: SafeString | str
    #: The value on one line. `value` is its indented text, if it is too long for that line.
    summary: str
    value: str
    is_cut: bool
    size: str
    gauge: Gauge | None
    calls: list[CalledTask]
    more_calls: int
    error: str
    bar: SafeString
    #: The name to post for the step's action, and the action that applies to the step, if any.
    argument: str
    action: TaskAction | None = None


def steps_context(data: TaskData, last: str, *, may_see_logs: bool) -> dict[str, Any]:
    """Return the template context for the steps of a task. `last` is the value of the query parameter."""
    total, task = data.step_count, data.task
    if not total:
        return {}
    end = min(max(int(last), 1), total) if last.isdecimal() and len(last) < 10 else total
    start = max(end - MAX_STEPS, 0)
    page = steps.read_steps(
        task.database,
        task.pk,
        offset=start,
        limit=end - start,
        length=MAX_VALUE_LENGTH,
        calls=MAX_CALLS,
        may_see_logs=may_see_logs,
    )
    called_tasks: Any = Task.objects.using(task.database).only("function", "state", "started_at", "finished_at")
    called = called_tasks.annotate(shown_state=badge_state()).in_bulk([id_ for step in page for id_ in step.tasks])
    calls = load_calls(task.database, called)
    for id_, called_task in called.items():
        called_task.call = calls.get(id_, ShownCall(called_task.function))
    numbers = {"first": format_number(start + 1), "last": format_number(end), "total": format_number(total)}
    failures = repair.stored_failures(task.database, task.pk) if task.state in REVIVABLE else {}
    actions = {(row.kind, row.name): RETRY_FROM for row in failures.values()}
    if data.wait and data.wait.record.kind == StepKind.SLEEP:
        actions[StepKind.SLEEP, data.wait.record.name] = SKIP_SLEEP
    spans = [*(_span(data, step) for step in page), *(_span_of_task(data, each) for each in called.values())]
    axis = TimeAxis(chain.from_iterable(spans or [(data.now,)]))
    return {
        "steps": [
            _format_step(data, step, page, called, axis)._replace(action=actions.get((step.kind, step.name)))
            for step in page
        ],
        "axis": axis.labels,
        "steps_range": _("Steps %(first)s to %(last)s of %(total)s") % numbers if total > end - start else "",
        "earlier_steps": f"?{PARAMETER}={start}#dhara-steps" if start else "",
        "later_steps": f"?{PARAMETER}={min(end + MAX_STEPS, total)}#dhara-steps" if end < total else "",
        "has_stored_failure": bool(failures) and task.state == State.DEAD,
        "are_values_hidden": any(step.is_hidden for step in page),
    }


def confirmation_context(task: Any, action: TaskAction, name: str) -> dict[str, Any]:
    """Return the context of the page that confirms an action on a step.

    Raises:
        ValueError: the task cannot be retried from this step.
    """
    question = _("Skip the sleep “%s”?") if action is SKIP_SLEEP else _("Retry from “%s”?")
    context: dict[str, Any] = {"title": question % visible(display_name(name))}
    if action is SKIP_SLEEP:
        return context
    failure = repair.find_failure(task.database, task.pk, name)
    rows = Step.objects.using(task.database).filter(task_id=task.pk).order_by("started_at", "kind", "name")
    rows = rows.exclude(kind=StepKind.EACH, name=step_name(failure.name))
    # Earlier steps are listed too. If this step has failed for the second time, its compensation is among them.
    start = max(rows.filter(started_at__lt=failure.started_at).count() - EARLIER_STEPS, 0)
    listed = [
        (format_name(display_name(row.name)), StepState(row.state).label, row.pk == failure.pk)
        for row in rows.only("state")[start : start + MAX_STEPS]
    ]
    return context | {"listed_steps": listed, "has_more_steps": rows.count() > len(listed)}


def _format_step(
    data: TaskData, step: DisplayedStep, page: list[DisplayedStep], called: dict[UUID, Task], axis: TimeAxis
) -> Row:
    # An `each()` that has failed has two rows: its position, and its failure.
    namesakes = [other for other in page if other.kind != step.kind and step_name(other.name) == step_name(step.name)]
    color, sign, label = _status(data, step, has_failed=any(other.state == StepState.FAILED for other in namesakes))
    kind = (
        StepKind.EACH
        if step.kind == StepKind.STEP and any(other.progress for other in namesakes)
        else StepKind(step.kind)
    )
    text = "" if step.error else step.value or ""
    is_long = len(text) > SHORT_VALUE_LENGTH
    return Row(
        kind=_("Code") if step.name.startswith(BEFORE) else str(kind.label),
        name=format_name(display_name(step.name)),
        color=color,
        badge=colored_label(color, sign, label),
        started_at=step.started_at,
        started=exact_time(step.started_at),
        duration=_describe_duration(data, step),
        summary=visible(text[:SHORT_VALUE_LENGTH]) + "…" * is_long,
        value=indent_json(text, 2 * MAX_VALUE_LENGTH) if is_long else "",
        is_cut=step.is_cut,
        size=format_number(step.size),
        gauge=step.progress and _gauge(step.progress, is_open=step.state == StepState.OPEN),
        calls=[_format_call(data, id_, called.get(id_), axis) for id_ in step.tasks],
        more_calls=step.task_count - len(step.tasks),
        error=visible_lines(step.error),
        bar=axis.draw(*_span(data, step), color, is_wait=step.kind in WAIT_KINDS),
        argument=step.name,
    )


def _is_current_wait(data: TaskData, step: DisplayedStep) -> bool:
    return data.wait is not None and (data.wait.record.kind, data.wait.record.name) == (step.kind, step.name)


def _status(data: TaskData, step: DisplayedStep, *, has_failed: bool) -> tuple[str, str, str]:
    """Return the color, the symbol and the label of a step's badge."""
    if step.state != StepState.OPEN:
        return *_LOOKS[step.state], str(StepState(step.state).label)
    if _is_current_wait(data, step):
        return "pending", "○", _("Waiting")
    if data.task.state in FINAL or data.wait or has_failed:
        return "canceled", "–", _("Not finished")
    if step.kind == StepKind.EACH and data.task.state == State.RUNNING:
        return "running", "▸", _("In progress")
    return ("pending", "‖", _("Paused")) if data.is_paused else ("pending", "○", str(StepState.OPEN.label))


def _describe_duration(data: TaskData, step: DisplayedStep) -> SafeString | str:
    if ended_at := _find_end(data, step):
        seconds = (ended_at - step.started_at).total_seconds()
        return format_duration(seconds) if seconds > 0 else ""  # an early message has no duration
    if not _is_current_wait(data, step):
        return ""
    elapsed = _("%s so far") % format_duration(max(round((data.now - step.started_at).total_seconds()), 0))
    if not (deadline := data.wait and data.wait.deadline):
        return format_html(_("{}, no timeout"), elapsed)
    text = _("{}, ends {}") if step.kind == StepKind.SLEEP else _("{}, times out {}")
    return format_html(text, elapsed, relative_time_html(deadline, data.now))


def _gauge(progress: steps.Progress, *, is_open: bool) -> Gauge:
    done, total = progress
    if is_open and total:
        counts = {"done": format_number(done), "of": format_number(total)}
        return Gauge(min(done / total, 1) * 100, _("%(done)s of %(of)s") % counts)
    return Gauge(None, ngettext("%s row", "%s rows", done) % format_number(done))


def _format_call(data: TaskData, id_: UUID, task: Any, axis: TimeAxis) -> CalledTask:
    if task is None:
        return CalledTask(format_html(_("{} (deleted)"), id_))
    call = CalledTask(task.call.link(data.site, id_), state_badge(task.shown_state))
    start, end = _span_of_task(data, task)
    if not (start and end):
        return call
    duration = format_duration(max((end - start).total_seconds(), 0))
    return call._replace(bar=axis.draw(start, end, task.state.lower()), duration=duration)


def _span(data: TaskData, step: DisplayedStep) -> tuple[datetime, datetime | None]:
    """Return when a step began and ended. One that is going on lasts until now, and an abandoned one has no end."""
    is_going_on = _is_current_wait(data, step) or (step.kind == StepKind.EACH and data.task.state == State.RUNNING)
    return step.started_at, _find_end(data, step) or (data.now if is_going_on else None)


def _find_end(data: TaskData, step: DisplayedStep) -> datetime | None:
    """Return when a step ended. A wait lasts until its deadline at most, even if the next run stores a later end."""
    # A wait that began before the last run has been abandoned, or was interrupted by that run.
    is_latest = step.started_at >= (data.task.attempted_at or step.started_at)
    is_canceled_wait = data.task.state == State.CANCELED and step.kind in WAIT_KINDS and is_latest
    end: datetime | None = step.ended_at or (data.task.finished_at if is_canceled_wait else None)
    return end and min(end, step.deadline or end)


def _span_of_task(data: TaskData, task: Any) -> tuple[datetime | None, datetime | None]:
    return task.started_at, task.started_at and (task.finished_at or data.now)
