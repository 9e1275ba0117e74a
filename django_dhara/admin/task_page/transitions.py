"""The possible next states of a task, from the transitions in `states.py`."""

from __future__ import annotations

from typing import Any

from django.utils.safestring import SafeString
from django.utils.translation import gettext_lazy as _

from django_dhara.admin.text import state_badge
from django_dhara.states import ARROWS, QUEUED, Arrow, State

_FAILS, _TIMES_OUT = _("the function raises an error"), _("it takes longer than its timeout")
_STOPS, _LOST = _("its worker shuts down before the task has finished"), _("its worker is lost")

#: The cause of each transition.
CAUSES = {
    ("claim", State.RUNNING): _("a worker claims it"),
    ("cancel", State.CANCELED): _("someone cancels it"),
    ("complete", State.COMPLETED): _("the function returns"),
    ("fail", State.PENDING): _FAILS,
    ("fail", State.DEAD): _("the function raises an error, and no attempts are left"),
    ("fail", State.CANCELED): _FAILS,
    ("time out", State.PENDING): _TIMES_OUT,
    ("time out", State.DEAD): _("it takes longer than its timeout, and no attempts are left"),
    ("time out", State.CANCELED): _TIMES_OUT,
    ("discard", State.DEAD): _("the function raises Discard"),
    ("discard", State.CANCELED): _("the function raises Discard"),
    ("snooze", State.PENDING): _("the function raises Snooze"),
    ("snooze", State.CANCELED): _("the function raises Snooze"),
    ("interrupt", State.PENDING): _STOPS,
    ("interrupt", State.DEAD): _("its worker shuts down before the task has finished, and this has happened too often"),
    ("interrupt", State.CANCELED): _STOPS,
    ("hand back", State.PENDING): _("its worker returns it without starting it"),
    ("hand back", State.CANCELED): _("its worker returns it without starting it"),
    ("rescue", State.PENDING): _LOST,
    ("rescue", State.DEAD): _("its worker is lost, and this has happened too often"),
    ("rescue", State.CANCELED): _LOST,
    ("revive", State.PENDING): _("someone retries it"),
    ("expire", State.CANCELED): _("it expires before it starts"),
    ("hold", State.HELD): _("its function is paused, or gets a limit"),
    ("take", State.RUNNING): _("its limits allow it to start, and a worker claims it"),
    ("release", State.PENDING): _("it no longer has to wait for other tasks"),
    ("release", State.CANCELED): _("the outcome it is waiting for can no longer happen"),
    ("call off", State.CANCELED): _("the function raises Cancel"),
}
# A task with limits goes to HELD instead of PENDING, for the same causes.
CAUSES |= {
    (verb, target): CAUSES[verb, State.PENDING] for _source, verb, target in ARROWS if (verb, target) not in CAUSES
}
_UNLESS_IT_SUCCEEDS = _("someone cancels it, and it does not succeed before it stops")
#: Verbs that lead to DEAD if no attempt is left.
_ATTEMPT_USING_VERBS = ("fail", "time out", "rescue")


def next_states(task: Any) -> list[tuple[SafeString, list[Any]]]:
    """The possible next states as labels, each with its causes."""
    found: dict[State, list[Any]] = {}
    for arrow in ARROWS:
        if arrow.source == task.state and _matches_wait_conditions(arrow, task) and _is_possible(arrow, task):
            found.setdefault(arrow.target, []).append(CAUSES[arrow.verb, arrow.target])
    if task.state == State.RUNNING and not task.cancel_requested_at:
        found[State.CANCELED] = [_UNLESS_IT_SUCCEEDS, CAUSES["call off", State.CANCELED]]
    return [(state_badge(state), reasons) for state, reasons in found.items()]


def _matches_wait_conditions(arrow: Arrow, task: Any) -> bool:
    """Whether a transition applies to this task, given its limits, upstream tasks and expiry time."""
    match arrow.verb:
        case "expire":
            return bool(task.expires_at and not task.started_at)
        case "release":
            return bool(task.awaits) and (arrow.target == State.CANCELED or task.line is None)
        case "take":
            return task.line is not None
        case "hold":
            return True
    waits_as = State.PENDING if task.line is None and not task.awaits else State.HELD
    return arrow.target not in QUEUED or arrow.target == waits_as


def _is_possible(arrow: Arrow, task: Any) -> bool:
    """Is a transition possible for this row? After a cancel request, a run can only succeed or be canceled."""
    if arrow.source != State.RUNNING or arrow.target == State.COMPLETED:
        return True
    if task.cancel_requested_at:
        return arrow.target == State.CANCELED
    if arrow.verb == "rescue" and task.max_attempts > 1:
        return arrow.target != State.CANCELED  # a setting of the workers limits the number of lost runs
    if arrow.verb in _ATTEMPT_USING_VERBS:
        return arrow.target in ((State.DEAD,) if task.failures + 1 >= task.max_attempts else QUEUED)
    return arrow.target != State.CANCELED
