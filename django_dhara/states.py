"""The states of a task, the transitions between them, and the outcomes of a run.

A task is PENDING until a worker claims it. Ready tasks, scheduled tasks and tasks waiting for a retry are all PENDING,
and differ only in `run_at`. A waiting task is HELD instead of PENDING if it is waiting for other tasks or is subject to
a limit. A task is RUNNING while a run holds its lease. COMPLETED, DEAD and CANCELED are final, except that an operator
can revive a DEAD or CANCELED task.

This module does not use the database. `lifecycle` makes each transition with one guarded UPDATE.
"""

from dataclasses import dataclass, field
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


class StepKind(TextChoices):
    """The kind of a step: the method of the context that has created it."""

    STEP = "STEP", _("Step")
    EACH = "EACH", _("Rows")
    SLEEP = "SLEEP", _("Sleep")
    MESSAGE = "MESSAGE", _("Message")
    CALL = "CALL", _("Call")


class StepState(TextChoices):
    """The state of a step. SENT means that a message or the end of the called tasks has not been seen by a run yet."""

    OPEN = "OPEN", _("Open")
    SENT = "SENT", _("Answered")
    DONE = "DONE", _("Done")
    TIMED_OUT = "TIMED_OUT", _("Timed out")
    FAILED = "FAILED", _("Failed")


QUEUED = (State.PENDING, State.HELD)
FINAL = (State.COMPLETED, State.DEAD, State.CANCELED)
REVIVABLE = (State.DEAD, State.CANCELED)

#: The texts that are stored in the `reason` column when a task is canceled automatically.
EXPIRED = "It expired before it could start."
REPLACED = "A newer call has replaced its arguments, and has already started."
NOT_NEEDED = "None of the tasks that it waited for is dead."
IN_CYCLE = "It is a part of a task that it waits for, directly or through others: they would wait for each other."
WITH_JOB = "It was canceled together with the job that it is a part of."
#: The `reason` of a DEAD task that was deleted or pruned, but whose row is kept because another task still needs it.
DISCARDED = "It was discarded."
#: The `reason` of a COMPLETED task whose return value, other than None, was erased.
ERASED = "Its result was erased, because the task has erase=True."
#: If a result cannot be stored, the warning and the task's `reason` start with these prefixes, followed by the cause.
STORED_AS_NULL, NOT_STORED = "stored as null: ", "Its result could not be stored: "


class Transition(NamedTuple):
    """An allowed change of state. `verb` is the name of the operation that causes it."""

    source: State
    verb: str
    target: State


#: All transitions. The table in docs/guarantees.md is generated from them.
TRANSITIONS: tuple[Transition, ...] = (
    Transition(State.PENDING, "claim", State.RUNNING),
    Transition(State.PENDING, "cancel", State.CANCELED),
    Transition(State.PENDING, "expire", State.CANCELED),
    Transition(State.PENDING, "hold", State.HELD),
    Transition(State.HELD, "take", State.RUNNING),
    Transition(State.HELD, "release", State.PENDING),
    Transition(State.HELD, "release", State.CANCELED),
    Transition(State.HELD, "cancel", State.CANCELED),
    Transition(State.HELD, "expire", State.CANCELED),
    Transition(State.HELD, "give up", State.DEAD),
    Transition(State.RUNNING, "complete", State.COMPLETED),
    Transition(State.RUNNING, "call off", State.CANCELED),
    Transition(State.RUNNING, "fail", State.PENDING),
    Transition(State.RUNNING, "fail", State.HELD),
    Transition(State.RUNNING, "fail", State.DEAD),
    Transition(State.RUNNING, "fail", State.CANCELED),
    Transition(State.RUNNING, "time out", State.PENDING),
    Transition(State.RUNNING, "time out", State.HELD),
    Transition(State.RUNNING, "time out", State.DEAD),
    Transition(State.RUNNING, "time out", State.CANCELED),
    Transition(State.RUNNING, "discard", State.DEAD),
    Transition(State.RUNNING, "discard", State.CANCELED),
    Transition(State.RUNNING, "snooze", State.PENDING),
    Transition(State.RUNNING, "snooze", State.HELD),
    Transition(State.RUNNING, "snooze", State.CANCELED),
    Transition(State.RUNNING, "interrupt", State.PENDING),
    Transition(State.RUNNING, "interrupt", State.HELD),
    Transition(State.RUNNING, "interrupt", State.DEAD),
    Transition(State.RUNNING, "interrupt", State.CANCELED),
    Transition(State.RUNNING, "hand back", State.PENDING),
    Transition(State.RUNNING, "hand back", State.HELD),
    Transition(State.RUNNING, "hand back", State.CANCELED),
    Transition(State.RUNNING, "rescue", State.PENDING),
    Transition(State.RUNNING, "rescue", State.HELD),
    Transition(State.RUNNING, "rescue", State.DEAD),
    Transition(State.RUNNING, "rescue", State.CANCELED),
    Transition(State.DEAD, "revive", State.PENDING),
    Transition(State.DEAD, "revive", State.HELD),
    Transition(State.CANCELED, "revive", State.PENDING),
    Transition(State.CANCELED, "revive", State.HELD),
)


#: The prefix of the `error_fingerprint` of a dead task that is not a dead letter; see `lifecycle/resolve.py`.
RESOLVED = "resolved:"
#: The prefix for an error that the function is expected to raise, as Celery's `throws` or a breaker with `per`
#: declares.
EXPECTED = f"{RESOLVED}expected:"
#: The suffix of a task's `error_fingerprint` if its function has asked for the retry; see `Failed.is_requested`.
REQUESTED = ":requested"
#: In the stored message of a `Retry`, these words precede the class of the error that it wraps.
CAUSED_BY = "caused by"
#: The error of a message that the mail server wants to be sent again later.
MAIL_DEFERRED = "django_dhara.mail.delivery.MessageDeferred"


@dataclass(frozen=True, slots=True)
class Error:
    """The stored details of an exception. Each text is truncated and has its invalid characters replaced."""

    class_path: str
    message: str
    traceback: str
    fingerprint: str
    #: The aliases of the databases whose errors the exception is, or wraps. This is not stored.
    databases: frozenset[str] = field(default=frozenset(), compare=False, repr=False)
    #: The keys of the task's breakers for which the exception counts. This is not stored either.
    breakers: tuple[str, ...] = field(default=(), compare=False, repr=False)
    #: Whether a connection limit has caused the exception. This is not stored either.
    is_at_limit: bool = field(default=False, compare=False, repr=False)
    #: The class path of the error that a `Retry` wraps. It is stored only as a part of the message.
    retry_cause: str = field(default="", compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Completed:
    """The function returned. `result` is JSON text. `warning` is set if the value could not be stored."""

    result: str
    warning: str | None = None
    #: The type note of the result as JSON text, if plain JSON does not describe it fully.
    type_note: str | None = None
    verb = "complete"

    @property
    def reason(self) -> str | None:
        """The reason why the result is missing, or None if the result was stored."""
        return self.warning and NOT_STORED + self.warning.removeprefix(STORED_AS_NULL)


@dataclass(frozen=True, slots=True)
class Failed:
    """The function raised an exception. The task runs again after `delay` seconds if it has attempts left."""

    error: Error
    delay: float
    #: True if the run uses an attempt even on an unhealthy worker, because its function expects that.
    must_count: bool = field(default=False, compare=False, repr=False)
    #: True if the retry is deliberate, so that the failure is not reported.
    is_requested: bool = field(default=False, compare=False, repr=False)
    #: True for a breaker's probe that uses no attempt. Its task keeps its place in line.
    keeps_attempt: bool = field(default=False, compare=False, repr=False)
    verb = "fail"


@dataclass(frozen=True, slots=True)
class TimedOut:
    """The run exceeded its timeout. It counts as a failure and is retried like one."""

    error: Error
    delay: float
    keeps_attempt: bool = field(default=False, compare=False, repr=False)
    is_requested = False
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
    #: The name of the step at which the run ended, if it was not the function itself that raised `Snooze`.
    step: str | None = None
    #: True if the run has done work before that step, and stored it.
    has_progressed: bool = field(default=False, compare=False, repr=False)
    #: The task's new limit keys, if it now waits for a rate or no longer does. An empty string means none.
    limit_keys: str | None = field(default=None, repr=False)
    #: The keys of the task's breakers for which the function's own `Snooze` shows that the service works.
    passed_breakers: tuple[str, ...] = field(default=(), compare=False, repr=False)
    verb = "snooze"


@dataclass(frozen=True, slots=True)
class Interrupted:
    """The worker shut down before the function finished, or the function failed because the worker is unhealthy.

    The task is PENDING again. The run does not use up an attempt, but counts toward `MAX_INTERRUPTED` if `is_counted`.
    """

    error: Error
    is_counted: bool = field(default=True, repr=False)
    verb = "interrupt"


@dataclass(frozen=True, slots=True)
class Lost(Interrupted):
    """The child process that the run shared with other runs has died. This counts as if its worker had died."""

    verb = "rescue"


@dataclass(frozen=True, slots=True)
class HandedBack:
    """The worker claimed the task but did not start it, for example because it is stopping or lacks the function.

    The task is PENDING for `delay` seconds, and no attempt is counted.

    `line` holds the task's limit keys. If it is set, the task becomes HELD instead of PENDING. This happens if the
    function is paused, or has limits that were not applied when the task was claimed.
    """

    delay: float = 0.0
    line: str | None = None
    verb = "hand back"


@dataclass(frozen=True, slots=True)
class CalledOff:
    """The function raised `Cancel`, or the task had expired when it was claimed. The task becomes CANCELED."""

    reason: str
    verb = "call off"


Outcome = Completed | Failed | TimedOut | Discarded | Snoozed | Interrupted | HandedBack | CalledOff
