"""The states of a task, the transitions between them, and the outcomes of a run.

A task is PENDING until a worker claims it. Ready tasks, scheduled tasks and tasks that wait for a retry are all
PENDING, and differ only in `run_at`. A task is HELD instead while it waits for other tasks, and whenever it waits under
a limit. A task is RUNNING while a run holds its lease. COMPLETED, DEAD and CANCELED are final, except that an operator
can revive a DEAD or CANCELED task.

This module does not use the database. `lifecycle` makes each transition with one guarded UPDATE.
"""

from dataclasses import dataclass
from typing import NamedTuple

from django.db.models import TextChoices
from django.utils.translation import gettext_lazy as _


class State(TextChoices):
    """The state of a task."""

    PENDING = "PENDING", _("Pending")
    HELD = "HELD", _("Held")
    RUNNING = "RUNNING", _("Running")
    COMPLETED = "COMPLETED", _("Completed")
    DEAD = "DEAD", _("Dead")
    CANCELED = "CANCELED", _("Canceled")


QUEUED = (State.PENDING, State.HELD)
FINAL = (State.COMPLETED, State.DEAD, State.CANCELED)
REVIVABLE = (State.DEAD, State.CANCELED)

#: Reasons for which a task is CANCELED, as they are stored.
EXPIRED = "It expired before it could start."
REPLACED = "A newer call has replaced its arguments, and has already started."
NOT_NEEDED = "None of the tasks that it waited for is dead."
IN_CYCLE = "It is a part of a task that it waits for, directly or through others: they would wait for each other."
#: The reason of a DEAD task that was deleted or pruned, and whose row stays because another task still needs it.
DISCARDED = "It was discarded."
#: The prefixes of the warning and of the task's reason for a result that could not be stored. The cause follows.
STORED_AS_NULL, NOT_STORED = "stored as null: ", "Its result could not be stored: "


class Arrow(NamedTuple):
    """An allowed transition."""

    source: State
    verb: str
    target: State


#: All transitions. The table in docs/guarantees.md is generated from them.
ARROWS: tuple[Arrow, ...] = (
    Arrow(State.PENDING, "claim", State.RUNNING),
    Arrow(State.PENDING, "cancel", State.CANCELED),
    Arrow(State.PENDING, "expire", State.CANCELED),
    Arrow(State.PENDING, "hold", State.HELD),
    Arrow(State.HELD, "take", State.RUNNING),
    Arrow(State.HELD, "release", State.PENDING),
    Arrow(State.HELD, "release", State.CANCELED),
    Arrow(State.HELD, "cancel", State.CANCELED),
    Arrow(State.HELD, "expire", State.CANCELED),
    Arrow(State.RUNNING, "complete", State.COMPLETED),
    Arrow(State.RUNNING, "call off", State.CANCELED),
    Arrow(State.RUNNING, "fail", State.PENDING),
    Arrow(State.RUNNING, "fail", State.HELD),
    Arrow(State.RUNNING, "fail", State.DEAD),
    Arrow(State.RUNNING, "fail", State.CANCELED),
    Arrow(State.RUNNING, "time out", State.PENDING),
    Arrow(State.RUNNING, "time out", State.HELD),
    Arrow(State.RUNNING, "time out", State.DEAD),
    Arrow(State.RUNNING, "time out", State.CANCELED),
    Arrow(State.RUNNING, "discard", State.DEAD),
    Arrow(State.RUNNING, "discard", State.CANCELED),
    Arrow(State.RUNNING, "snooze", State.PENDING),
    Arrow(State.RUNNING, "snooze", State.HELD),
    Arrow(State.RUNNING, "snooze", State.CANCELED),
    Arrow(State.RUNNING, "interrupt", State.PENDING),
    Arrow(State.RUNNING, "interrupt", State.HELD),
    Arrow(State.RUNNING, "interrupt", State.DEAD),
    Arrow(State.RUNNING, "interrupt", State.CANCELED),
    Arrow(State.RUNNING, "hand back", State.PENDING),
    Arrow(State.RUNNING, "hand back", State.HELD),
    Arrow(State.RUNNING, "hand back", State.CANCELED),
    Arrow(State.RUNNING, "rescue", State.PENDING),
    Arrow(State.RUNNING, "rescue", State.HELD),
    Arrow(State.RUNNING, "rescue", State.DEAD),
    Arrow(State.RUNNING, "rescue", State.CANCELED),
    Arrow(State.DEAD, "revive", State.PENDING),
    Arrow(State.DEAD, "revive", State.HELD),
    Arrow(State.CANCELED, "revive", State.PENDING),
    Arrow(State.CANCELED, "revive", State.HELD),
)


@dataclass(frozen=True, slots=True)
class Error:
    """The parts of an exception that are stored: text without invalid characters, of limited length."""

    class_path: str
    message: str
    traceback: str
    fingerprint: str


@dataclass(frozen=True, slots=True)
class Completed:
    """The function returned. `result` is JSON text. `warning` says what was changed to store it, or is None."""

    result: str
    warning: str | None = None
    verb = "complete"

    @property
    def reason(self) -> str | None:
        """Why the result is missing. None if it was stored, even if it had to be changed."""
        if self.warning and self.warning.startswith(STORED_AS_NULL):
            return NOT_STORED + self.warning.removeprefix(STORED_AS_NULL)
        return None


@dataclass(frozen=True, slots=True)
class Failed:
    """The function raised. The task runs again after `delay` seconds if it has attempts left."""

    error: Error
    delay: float
    verb = "fail"


@dataclass(frozen=True, slots=True)
class TimedOut:
    """The run exceeded its timeout. It counts as a failure and is retried like one."""

    error: Error
    delay: float
    verb = "time out"


@dataclass(frozen=True, slots=True)
class Discarded:
    """The function raised `Discard`, or its backoff returned None: the task is DEAD, even if it has attempts left."""

    error: Error
    verb = "discard"


@dataclass(frozen=True, slots=True)
class Snoozed:
    """The function raised `Snooze`: the task is PENDING for `delay` seconds, and no attempt is used."""

    delay: float
    verb = "snooze"


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The worker stopped before the function ended: the task is PENDING again. It counts only for `MAX_INTERRUPTED`."""

    error: Error
    verb = "interrupt"


@dataclass(frozen=True, slots=True)
class HandedBack:
    """The worker claimed the task but did not start it, for example because it is stopping or lacks the function.

    The task is PENDING for `delay` seconds, and no attempt is counted.

    If `line` is set, the task becomes HELD with those limit keys instead. This happens if its function is paused, or
    has limits that were not applied when the task was claimed.
    """

    delay: float = 0.0
    line: str | None = None
    verb = "hand back"


@dataclass(frozen=True, slots=True)
class CalledOff:
    """The function raised `Cancel`, or the task had expired when it was claimed: it is CANCELED."""

    reason: str
    verb = "call off"


Outcome = Completed | Failed | TimedOut | Discarded | Snoozed | Interrupted | HandedBack | CalledOff
