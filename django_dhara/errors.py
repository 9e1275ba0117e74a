"""The exceptions of django_dhara.

DharaError
├── PayloadError (ValueError)          arguments or a result that cannot be stored as JSON
│   ├── PayloadTypeError (TypeError)   ... because of a value's type
│   ├── PayloadTooLarge                ... because of its size
│   └── ResultMissing                  a read of a result that could not be stored
├── ArgumentsError (TypeError)         arguments that do not match the function's signature
├── IdempotencyConflict                the same idempotency key with other arguments
├── IsolationError                     a conflict of keyed enqueues above READ COMMITTED
├── ScheduleError (ValueError)         an invalid schedule, such as one with a misspelled cron line
├── UnknownFunction (LookupError)      a path that does not exist in this process
├── LeaseLost                          a write by a run that has lost its task
├── NotCommitted                       a wait for a task inside the transaction that has enqueued it
├── WaitTimeout (TimeoutError)         a task has not ended within the timeout of `wait()`
├── TaskFailed                         the task of a `wait()` is DEAD or CANCELED
├── Cancel                             raise it in a task to cancel it, and the tasks that depend on it
├── Discard                            raise it in a task to make it DEAD without a retry
├── Retry                              raise it in a task to retry after a given delay
├── Snooze                             raise it in a task to run again later, without using an attempt
├── SoftTimeout                        raised in a function that has exceeded its `soft_timeout`
└── Recorded                           in the history, for runs that did not return or raise
    ├── WorkerLost                     the worker died or lost its lease
    ├── ChildDied                      the child process died
    ├── TaskTimeout (TimeoutError)     the run exceeded its timeout
    ├── TaskInterrupted                stopping workers interrupted the task too often
    └── TaskCanceled                   the task was canceled
"""

from datetime import timedelta
from typing import Any

from django_dhara.durations import to_seconds

__all__ = [
    "ArgumentsError",
    "Cancel",
    "ChildDied",
    "DharaError",
    "Discard",
    "IdempotencyConflict",
    "IsolationError",
    "LeaseLost",
    "NotCommitted",
    "PayloadError",
    "PayloadTooLarge",
    "PayloadTypeError",
    "Recorded",
    "ResultMissing",
    "Retry",
    "ScheduleError",
    "Snooze",
    "SoftTimeout",
    "TaskCanceled",
    "TaskFailed",
    "TaskInterrupted",
    "TaskTimeout",
    "UnknownFunction",
    "WaitTimeout",
    "WorkerLost",
]


class DharaError(Exception):
    """The base class of all exceptions of django_dhara."""


class PayloadError(DharaError, ValueError):
    """JSON or PostgreSQL's jsonb cannot hold the arguments or the result; the message names the path of the value."""


class PayloadTypeError(PayloadError, TypeError):
    """JSON has no equivalent for the type of a value."""


class PayloadTooLarge(PayloadError):
    """The arguments exceed `MAX_PAYLOAD_BYTES`, or the result exceeds `MAX_RESULT_BYTES`."""


class ResultMissing(PayloadError):
    """The task is COMPLETED, but what its function returned could not be stored. The message names the cause."""


class ArgumentsError(DharaError, TypeError):
    """The arguments do not match the function's signature. Nothing was enqueued."""


class IdempotencyConflict(DharaError, ValueError):
    """A task of the same function has this idempotency key, but different arguments. Nothing was enqueued.

    Arguments are compared as they are written: `enqueue(7)` and `enqueue(order_id=7)` differ.

    Args:
        message: names the key and the task or the call that has it.
        task_id: the task that has the key; None if another call in the same bulk enqueue has it.
        function, key: the function's path and the key.
        position: the index of that other call; None if an existing task has the key.
    """

    def __init__(
        self, message: str, *, task_id: Any = None, function: str = "", key: str = "", position: int | None = None
    ) -> None:
        super().__init__(message)
        self.task_id, self.function, self.key, self.position = task_id, function, key, position


class IsolationError(DharaError):
    """An enqueue in a REPEATABLE READ or SERIALIZABLE transaction conflicts with a concurrent one.

    PostgreSQL reports a serialization failure and aborts the transaction. Run the whole transaction again.
    """


class ScheduleError(DharaError, ValueError):
    """A schedule is not valid. The message names the value and what it must be."""


class UnknownFunction(DharaError, LookupError):
    """The module or the name in a function's path does not exist in this process."""


class LeaseLost(DharaError):
    """The run no longer owns its task, which was rescued, revived or canceled. Its write is refused."""


class NotCommitted(DharaError):
    """`wait()` was called before the task was committed, so no worker can see it and the wait would never end."""


class WaitTimeout(DharaError, TimeoutError):
    """The task has not ended within the timeout of `wait()`. This does not cancel it."""


class TaskFailed(DharaError):
    """The task that `wait()` was waiting for is DEAD or CANCELED. Its result has the `errors` and the `reason`."""


class Cancel(DharaError):
    """Raise it in a task that has nothing to do. The task is CANCELED with the message as its reason, and so are the
    tasks that depend on its success. This does not count as a failure."""


class Discard(DharaError):
    """Raise it in a task that can never succeed: the task is DEAD at once, even if it has attempts left."""


class _Later(DharaError):
    def __init__(self, delay: float | timedelta = 0, message: str = "") -> None:
        value: object = delay  # may also be a string, such as the value of a Retry-After header
        self.delay = float(value) if isinstance(value, str | bytes) else to_seconds(value)
        if not 0 <= self.delay < float("inf"):
            raise ValueError(f"{type(self).__name__} needs a delay of zero or more seconds, not {delay!r}")
        super().__init__(message or f"again in {self.delay:g} s")


class Snooze(_Later):
    """Raise it in a task that is not ready yet: it runs again after `delay` seconds, without using an attempt."""


class Retry(_Later):
    """Raise it in a task to fail the run and retry after `after` seconds, instead of the delay from `backoff`."""

    def __init__(self, after: float | timedelta = 0, message: str = "") -> None:
        super().__init__(after, message)


class SoftTimeout(DharaError):
    """Raised in a function that has exceeded its `soft_timeout`. Catch it to save the work so far."""

    def __str__(self) -> str:
        return super().__str__() or "the function has exceeded its soft timeout"


class Recorded(DharaError):
    """An error that is recorded in the history of a run whose function neither returned nor raised."""


class WorkerLost(Recorded):
    """The worker died, or had no connection for longer than its lease."""


class ChildDied(Recorded):
    """The child process died: it crashed, the function ended it, or the kernel killed it for lack of memory."""


class TaskTimeout(Recorded, TimeoutError):
    """The run exceeded its timeout. The traceback, if there is one, shows where the function was at that time.

    If the task will be retried and the function is still running on a thread, its next query raises this exception.
    """


class TaskInterrupted(Recorded):
    """Stopping workers interrupted the task's runs more often than `MAX_INTERRUPTED` allows."""


class TaskCanceled(Recorded):
    """The task was canceled. Raise it when `context.canceled` is true to end the task as CANCELED."""
