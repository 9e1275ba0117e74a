"""Decides what a site's user is told about a task. A `Report` has everything that leaves the server."""

from __future__ import annotations

from threading import Lock
from time import monotonic
from typing import Any, Literal, NamedTuple

from django.conf import settings
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext

from django_dhara.compat import TaskResultDoesNotExist, TaskResultStatus, task_backends
from django_dhara.flows.tally import LARGE, FlowTally, Members
from django_dhara.humanize import format_number
from django_dhara.progress.values import Reported, parse_value
from django_dhara.states import QUEUED, State

Status = Literal["waiting", "running", "succeeded", "partial", "failed", "canceled", "unknown", "expired", "invalid"]

_LABELS = {
    "waiting": gettext_lazy("Waiting to start"),
    "running": gettext_lazy("In progress"),
    "succeeded": gettext_lazy("Done"),
    "partial": gettext_lazy("Done, with errors"),
    "failed": gettext_lazy("Failed"),
    "canceled": gettext_lazy("Canceled"),
    "unknown": gettext_lazy("The progress is no longer available."),
    "expired": gettext_lazy("This link has expired."),
    "invalid": gettext_lazy("This link is not valid."),
}
#: The maximum length of a message.
MAX_MESSAGE_LENGTH = 200
#: The tally of a large batch is reused for this many times as long as it took to read. So each process spends at most
#: 5% of its time on one batch, however many browsers poll it.
REUSE_FACTOR = 20


class Report(NamedTuple):
    """The progress of a task or a batch."""

    status: Status
    #: A whole number from 0 to 100, or None if it is unknown.
    percent: int | None = None
    #: In a batch, `done` includes the members that have `failed`.
    done: float | None = None
    total: float | None = None
    failed: int = 0
    message: str = ""

    @property
    def finished(self) -> bool:
        return self.status not in ("waiting", "running")

    @property
    def label(self) -> str:
        """The status in the active language."""
        return str(_LABELS[self.status])

    @property
    def details(self) -> str:
        """The numbers in the active language, such as "40 of 100, 2 failed"."""
        if self.done is None or self.total is None:
            text = "" if self.percent is None else _("%(percent)s%%") % {"percent": self.percent}
        else:
            text = _("%(done)s of %(of)s") % {"done": format_number(self.done), "of": format_number(self.total)}
        failures = ngettext("%(count)s failed", "%(count)s failed", self.failed) % {"count": format_number(self.failed)}
        return ", ".join(filter(None, [text, failures if self.failed else ""]))

    def as_json(self) -> dict[str, Any]:
        return {**self._asdict(), "finished": self.finished, "label": self.label}


def build(tally: FlowTally, *, total: int, is_expected: bool, show_message: bool) -> Report:
    """Turn a tally into a report.

    Args:
        total: the number of members that the task is known to have had.
        is_expected: whether a missing task may still be committed.
    """
    if tally.state is None:
        return Report("waiting" if is_expected else "unknown")
    status, members, own = _status(tally), tally.members, parse_value(tally.progress)
    message = own.message.strip().partition("\n")[0][:MAX_MESSAGE_LENGTH] if show_message else ""
    total = max(total, count(members))
    does_own_work = tally.state == State.RUNNING or (tally.state in QUEUED and not members.unfinished)
    if members.is_partial:
        numbers = Reported()
    elif total and not (does_own_work and own.percent is not None):
        done = total - members.unfinished - (members.failed if status == "canceled" else 0)
        numbers = Reported(100 * done / total, done, total)
    else:
        # The last value that the function has reported may be from before its end.
        numbers = own._replace(done=own.total) if status == "succeeded" else own
    failed = max(numbers.failed, 0 if status == "canceled" else members.failed)
    status = "partial" if failed and status == "succeeded" else status
    percent = 100 if status in ("succeeded", "partial") else numbers.percent
    whole_percent = None if percent is None else int(round(percent, 6))
    return Report(status, whole_percent, numbers.done, numbers.total, failed, message)


def count(members: Members) -> int:
    return members.completed + members.failed + members.unfinished


def _status(tally: FlowTally) -> Status:
    members = tally.members
    if tally.state == State.CANCELED:
        return "canceled"
    if tally.state == State.DEAD or (members.is_stuck and tally.state in (State.HELD, State.COMPLETED)):
        return "failed"
    if tally.state == State.COMPLETED and not members.unfinished:
        return "partial" if members.failed else "succeeded"
    # A task that waits for a retry, or at a step, has started and so is still in progress.
    return "running" if tally.has_started or members.has_started or tally.state == State.COMPLETED else "waiting"


#: The tallies of large batches by backend and id, each with the monotonic time until which it is reused.
_cache: dict[tuple[str, str], tuple[float, FlowTally]] = {}
_lock = Lock()


def read_cached(alias: str, id_: str, transaction: str | None = None) -> FlowTally:
    """Return the tally of a task. For a large batch, this may be one that this process has read a moment ago."""
    key, started_at = (alias, id_), monotonic()
    with _lock:
        if key in _cache:
            reused_until, tally = _cache[key]
            if started_at < reused_until:
                return tally
            _cache[key] = (started_at + 1, tally)  # other threads need not count at the same time as this one
    tally = _read(alias, id_, transaction)
    now = monotonic()
    with _lock:
        for old_key in [other for other, (until, _tally) in _cache.items() if until < now - 60 or other == key]:
            del _cache[old_key]
        if (count(tally.members) > LARGE or tally.members.is_partial) and not tally.own_transaction:
            _cache[key] = (now + (now - started_at) * REUSE_FACTOR, tally)
    return tally


def _read(alias: str, id_: str, transaction: str | None) -> FlowTally:
    if alias not in settings.TASKS:  # the backend has been removed since the token was made
        return FlowTally(None)
    backend: Any = task_backends[alias]
    try:
        if hasattr(backend, "tally"):
            tally: FlowTally = backend.tally(id_, transaction)
            return tally
        state = state_of(backend.get_result(id_)) if backend.supports_get_result else None
    except TaskResultDoesNotExist:
        return FlowTally(None)
    return FlowTally(state, has_started=state == State.RUNNING)


def state_of(result: Any) -> str:
    """Return the state that corresponds to the status of a result from one of Django's own backends."""
    states = {
        TaskResultStatus.RUNNING: State.RUNNING,
        TaskResultStatus.SUCCESSFUL: State.COMPLETED,
        TaskResultStatus.FAILED: State.DEAD,
    }
    return states.get(result.status, State.PENDING)
