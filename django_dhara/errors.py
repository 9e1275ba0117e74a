"""The exceptions of django_dhara.

DharaError
├── PayloadError (ValueError)          arguments or a result that cannot be stored
│   ├── PayloadTypeError (TypeError)   ... because of a value's type
│   ├── PayloadTooLarge                ... because of its size
│   ├── InstanceMissing                a model instance in the arguments or the result has been deleted
│   └── ResultMissing                  accessing a return value that could not be stored
│       └── ResultErased               ... or that was erased
├── ArgumentsError (TypeError)         arguments that do not match the function's signature
├── IdempotencyConflict                the same idempotency key with other arguments
│   └── KeyCanceled                    the idempotency key of a CANCELED task
├── IsolationError                     a conflict while enqueuing, at an isolation level above READ COMMITTED
├── OtherTransaction                   an enqueue that a rollback on another database would not undo
├── ScheduleError (ValueError)         an invalid schedule, such as one with a misspelled cron line
├── ShardError (ValueError)            calls that belong to no shard, or to different shards
├── UnknownFunction (LookupError)      a path that does not exist in this process
├── LeaseLost                          a write by a run that has lost its lease
├── NoFreeConnection                   an `async def` function has waited too long for a database connection
├── NotCommitted                       waiting for a task inside the transaction that enqueued it
├── WaitTimeout (TimeoutError)         `wait()`, `context.receive()` or `context.run()` has timed out
├── TaskFailed                         the task that `wait()` or `context.run()` waited for is DEAD or CANCELED
├── Cancel                             raise it in a task to cancel it, and the tasks that depend on it
├── Discard                            raise it in a task to make it DEAD without a retry
│   └── StepError                      a step or a wait that is used wrongly
├── Retry                              raise it in a task to retry after a given delay
├── Snooze                             raise it in a task to run again later, without using an attempt
├── SoftTimeout                        raised in a function that has exceeded its `soft_timeout`
└── Recorded                           in the history, for runs that did not return or raise
    ├── WorkerLost                     the worker died or lost its lease
    ├── ChildDied                      the child process died
    ├── TaskTimeout (TimeoutError)     the run exceeded its timeout
    ├── TaskInterrupted                worker shutdowns interrupted the task too often
    └── TaskCanceled                   the task was canceled

Suspended (BaseException)              ends the run of a task that waits; do not catch it
"""

from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from django_dhara.durations import SMALLEST_TIMESTAMP, to_seconds

__all__ = [
    "ArgumentsError",
    "Cancel",
    "ChildDied",
    "DharaError",
    "Discard",
    "IdempotencyConflict",
    "InstanceMissing",
    "IsolationError",
    "KeyCanceled",
    "LeaseLost",
    "NoFreeConnection",
    "NotCommitted",
    "OtherTransaction",
    "PayloadError",
    "PayloadTooLarge",
    "PayloadTypeError",
    "Recorded",
    "ResultErased",
    "ResultMissing",
    "Retry",
    "ScheduleError",
    "ShardError",
    "Snooze",
    "SoftTimeout",
    "StepError",
    "Suspended",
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
    """The arguments or the result cannot be stored. The message includes the path to the value."""


class PayloadTypeError(PayloadError, TypeError):
    """A value has a type that cannot be stored, or a class that the annotation does not mention."""


class PayloadTooLarge(PayloadError):
    """The arguments exceed `MAX_PAYLOAD_BYTES`, or the result exceeds `MAX_RESULT_BYTES`."""


class InstanceMissing(PayloadError):
    """A model instance in a task's arguments or result no longer exists. A missing argument makes the task DEAD."""


class ResultMissing(PayloadError):
    """The task is COMPLETED, but its return value could not be stored. The message explains why."""


class ResultErased(ResultMissing):
    """The task is COMPLETED, but its return value was erased, because the task has `erase=True`."""


class ArgumentsError(DharaError, TypeError):
    """The arguments do not match the function's signature. Nothing was enqueued."""


class IdempotencyConflict(DharaError, ValueError):
    """A task for the same function already uses this idempotency key with different arguments. Nothing was enqueued.

    Arguments are compared as they are written: `enqueue(7)` and `enqueue(order_id=7)` differ.

    Args:
        message: the error message, which names the key and the task or call that uses it.
        task_id: the task that has the key; None if another call in the same bulk enqueue has it.
        function, key: the function's path and the key.
        position: the index of that other call; None if an existing task has the key.
    """

    def __init__(
        self, message: str, *, task_id: Any = None, function: str = "", key: str = "", position: int | None = None
    ) -> None:
        super().__init__(message)
        self.task_id, self.function, self.key, self.position = task_id, function, key, position


class KeyCanceled(IdempotencyConflict):
    """The task that has this idempotency key is CANCELED. Nothing was enqueued, and the transaction is still usable.

    Use another key, or call `revive(error.task_id)`.
    """


class IsolationError(DharaError):
    """Enqueuing in a REPEATABLE READ or SERIALIZABLE transaction conflicted with a concurrent transaction.

    PostgreSQL reports a serialization failure and aborts the transaction. Run the whole transaction again.
    """


class OtherTransaction(DharaError):
    """A transaction on another database has written, and the queue's database has none open. Nothing was enqueued."""


class ScheduleError(DharaError, ValueError):
    """A schedule is invalid. The message shows the invalid value and what was expected."""


class ShardError(DharaError, ValueError):
    """A call cannot be assigned to a shard, or calls that must commit together belong to different shards."""


class UnknownFunction(DharaError, LookupError):
    """The module or the name in a function's path does not exist in this process."""


class LeaseLost(DharaError):
    """A write was rejected because the run has lost its lease: its task was rescued, revived or canceled."""


class NoFreeConnection(DharaError):
    """None of a worker's `ASYNC_CONNECTIONS` became free within `ASYNC_CONNECTION_WAIT_SECONDS`."""


class NotCommitted(DharaError):
    """`wait()` was called before the task was committed, so no worker can see it and the wait would never end."""


class WaitTimeout(DharaError, TimeoutError):
    """The timeout of `wait()`, `context.receive()` or `context.run()` has passed. No task is canceled."""


class TaskFailed(DharaError):
    """The task that `wait()` or `context.run()` was waiting for is DEAD or CANCELED. The message says why."""


class Cancel(DharaError):
    """Raise this in a task that has nothing to do, to cancel it.

    The task becomes CANCELED, with the exception's message as its reason. Tasks that depend on its success are canceled
    too. This does not count as a failure.
    """


class Discard(DharaError):
    """Raise this in a task that can never succeed. The task becomes DEAD immediately, even if it has attempts left."""


class StepError(Discard):
    """A step or a wait is used wrongly. The task becomes DEAD even if you catch this. It keeps its steps."""


class Suspended(BaseException):
    """Ends the run of a task that has to wait. It is not an `Exception`, so that `except Exception` lets it pass.

    Args:
        delay: the seconds until the next run, unless the task is woken earlier.
        step: the name of the step at which the run ends.
    """

    def __init__(self, delay: float = 0.0, step: str = "") -> None:
        super().__init__(f"the task continues at {step!r} in a later run" if step else "the task continues later")
        self.delay, self.step = delay, step


class _DelayError(DharaError):
    def __init__(self, delay: float | timedelta = 0, message: str = "") -> None:
        value: object = delay  # may also be a string, such as the value of a Retry-After header
        self.delay = float(value) if isinstance(value, str | bytes) else to_seconds(value)
        if not 0 <= self.delay < (float("inf") if isinstance(delay, timedelta) else SMALLEST_TIMESTAMP):
            raise ValueError(f"{type(self).__name__} requires a delay of zero or more seconds from now, not {delay!r}")
        super().__init__(message or f"again in {self.delay:g} s")


class Snooze(_DelayError):
    """Raise this in a task that is not ready yet. It runs again after `delay` seconds, without using an attempt."""


#: The default of `Retry`'s delay, which is recognized by its identity.
_BACKOFF: Any = object()


class Retry(_DelayError):
    """Raise this in a task to fail the run and retry after `after` seconds. Without `after`, the backoff applies."""

    has_delay = True

    def __init__(self, after: float | timedelta = _BACKOFF, message: str = "") -> None:
        if after is _BACKOFF:
            self.has_delay, after, message = False, 0, message or "the function asked for a retry"
        super().__init__(after, message)


class SoftTimeout(DharaError):
    """Raised in a function that has exceeded its `soft_timeout`. Catch it to save the work so far."""

    def __str__(self) -> str:
        return super().__str__() or "the function has exceeded its soft timeout"


class Recorded(DharaError):
    """An error that is recorded in the history of a run whose function neither returned nor raised."""


class WorkerLost(Recorded):
    """The worker died, or was disconnected from the database until its lease expired."""


class ChildDied(Recorded):
    """The child process crashed, was terminated by the task function, or was killed because memory ran out."""


class TaskTimeout(Recorded, TimeoutError):
    """The run exceeded its timeout. The traceback, if there is one, shows where the function was at that time.

    The function itself gets CancelledError. The queries that a coroutine has started raise this exception.
    """


class TaskInterrupted(Recorded):
    """Worker shutdowns have interrupted the task `MAX_INTERRUPTED` times, or once if it may not start again."""


class TaskCanceled(Recorded):
    """The task was canceled. This is recorded if a function returns after it has seen the cancellation."""


def exception_chain(
    error: BaseException | None, stop_at: type[BaseException] | tuple[()] = ()
) -> Iterator[BaseException]:
    """Yield an exception with its causes, contexts and members. This runs none of their code, which might raise.

    Args:
        stop_at: the exceptions behind one of this class are left out.
    """
    errors, seen = [error], set()
    while errors:
        if (error := errors.pop()) is not None and id(error) not in seen:
            seen.add(id(error))
            yield error
            if not issubclass(type(error), stop_at):
                errors += [vars(BaseException)[name].__get__(error) for name in ("__context__", "__cause__")]
            if issubclass(type(error), BaseExceptionGroup):
                errors += vars(BaseExceptionGroup)["exceptions"].__get__(error)


def add_note(error: BaseException, note: str) -> None:
    """Like `error.add_note()`, which fails for a frozen dataclass."""
    if isinstance(notes := vars(error).setdefault("__notes__", []), list) and note not in notes:
        notes.append(note)
