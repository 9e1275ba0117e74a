"""The signals that django_dhara sends, in addition to Django's `task_enqueued`, `task_started` and `task_finished`.

The sender is the backend's class. Receivers get the keyword arguments listed here. Signals are sent with `send_robust`:
if a receiver raises, the exception is logged and does not affect the task. Workers send a signal after the database
has accepted the change. They send it from a separate thread, never from the control loop.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from types import MappingProxyType
from typing import Any
from uuid import UUID
from weakref import ReferenceType

from django.conf import settings
from django.dispatch import Signal
from django.utils.log import RequireDebugFalse, RequireDebugTrue

from django_dhara.states import EXPECTED

#: Sent when the transaction that enqueued a task has committed. Django's `task_enqueued` is sent before the commit.
#: Arguments: `task_result`.
task_committed = Signal()
#: Sent when a run has failed or timed out. Arguments: `task_result`, `error`, `delay` (seconds until the retry, or None
#: if the task is DEAD). `sys.exc_info()` returns the exception, if there is one.
attempt_failed = Signal()
#: Sent when a failed task will be retried after `delay` seconds. Arguments: `task_result`, `delay`.
task_retried = Signal()
#: Sent for one of the runs that fail with a [lasting error](monitoring.md#lasting-failures), although its task will be
#: retried. It has the same arguments and exception as `attempt_failed`.
task_failing = Signal()
#: Sent when a task becomes DEAD. Arguments: `task_result`. `sys.exc_info()` returns the exception of its last run, if
#: there is one. Django's `task_finished` is sent too, but connecting to it costs more, because it is also sent for
#: every COMPLETED task.
task_dead = Signal()
#: Sent when a task becomes CANCELED. Arguments: `task_result`.
task_canceled = Signal()
#: Sent when a task whose lease had expired is rescued. Arguments: `task_id`, `function`, `queue`, `state` (the task's
#: new state).
task_rescued = Signal()
#: Sent when the database rejects a write by a run that has lost its lease. Arguments: `task_id`, `function`, `queue`,
#: `lease`.
lease_lost = Signal()
#: Sent by one worker when a key of a [breaker](../topics/limits.md#breakers) has opened or closed. Arguments: `name`,
#: `key` (the value of `per` as text, or None), `is_open`, `error_class`, `backend` (its alias).
breaker_changed = Signal()
#: Sent by a worker each minute and when it stops. Arguments: `worker` (its name), `settled` and `failed` (the numbers
#: of runs since the previous summary).
summed_up = Signal()
#: Sent when a worker starts. It claims no tasks until the receivers have returned. Arguments: `worker` (its name),
#: `processes` (0 if it uses threads).
worker_started = Signal()
#: Sent when a worker has stopped claiming tasks and is waiting for its running functions. Arguments: `worker`,
#: `processes`.
worker_stopping = Signal()
#: Sent when a stopping worker has saved the outcome of its last run. The worker exits after the receivers have
#: returned, or when its time for stopping is over. Arguments: `worker`, `processes`.
worker_stopped = Signal()
#: Sent by one worker when problems on the overview have begun or ended, with the sender None. Arguments: `began` and
#: `ended` (lists of [incidents](../howto/alerts.md#your-own-receiver)), `database` (its alias), `is_test`. If a
#: receiver raises, the signal is sent again later.
attention_changed = Signal()
#: Sent in a child process before its first run, with the sender None.
child_started = Signal()
#: Sent in a child process that exits cleanly, with the sender None. The receivers have ten seconds to finish, or
#: less if the worker's time for stopping is over.
child_stopping = Signal()


#: Modules whose receivers only write to the log, and the names of their loggers.
_LOGGERS = {
    "django.tasks.signals": "django.tasks",
    "django_tasks.signals": "django_tasks",
    "django_dhara.telemetry.log_receivers": "django_dhara",
}


def has_active_receivers(signal: Signal, level: int) -> bool:
    """Whether sending the signal would have any effect.

    If not, callers skip building the TaskResult, which can cost more than the run itself.

    Args:
        level: the level at which the signal is logged. A receiver that only writes to the log is considered active only
            if a handler accepts this level.
    """
    for target in _get_receiver_loggers(signal):  # noqa: SIM110 - runs for every task: a generator would double the cost
        if target is None or _would_log(target, level):
            return True
    return False


def _would_log(logger: logging.Logger, level: int) -> bool:
    """Whether any handler would write a record at this level.

    `isEnabledFor` is not enough: Django's logger is enabled for INFO, but its only handler for that level is the
    console, which is off unless DEBUG is set.
    """
    if not logger.isEnabledFor(level):
        return False
    current: logging.Logger | None = logger
    is_handled = False
    while current is not None:
        for handler in current.handlers:
            is_handled = True
            if handler.level <= level and not (handler.filters and _is_handler_disabled(handler)):
                return True
        current = current.parent if current.propagate else None
    return not is_handled and level >= logging.WARNING  # Python's `logging.lastResort`


def _is_handler_disabled(handler: logging.Handler) -> bool:
    blocking_filter = RequireDebugFalse if settings.DEBUG else RequireDebugTrue
    return any(isinstance(log_filter, blocking_filter) for log_filter in handler.filters)


def calls_user_code(signal: Signal) -> bool:
    """Whether any receiver does more than write to the log. Such a receiver may use the database."""
    return None in _get_receiver_loggers(signal)


#: A cache for `_get_receiver_loggers`. For each signal, it holds the receivers that were last seen and their loggers.
_loggers: dict[Signal, tuple[list[Any], list[logging.Logger | None]]] = {}
#: Whether `Signal.receivers` has the expected format. If not, every signal counts as having a receiver of the project.
can_read_receivers = True


def _get_receiver_loggers(signal: Signal) -> list[logging.Logger | None]:
    """Return the logger that each receiver writes to, or None for a receiver that is user code."""
    if not can_read_receivers:
        return [None]
    cached = _loggers.get(signal)
    if cached is None or cached[0] != signal.receivers:
        receivers = list(signal.receivers)
        cached = _loggers[signal] = receivers, list(_find_loggers(receivers))
    return cached[1]


def _find_loggers(receivers: list[Any]) -> Iterator[logging.Logger | None]:
    for _, receiver, *_ in receivers:
        function = receiver() if isinstance(receiver, ReferenceType) else receiver
        if function is not None:
            name = _LOGGERS.get(getattr(function, "__module__", ""))
            yield None if name is None else logging.getLogger(name)


#: The task whose function is running in this context. It becomes the parent of the tasks that the function enqueues.
current_task: ContextVar[UUID | None] = ContextVar("dhara_current_task", default=None)
#: The alias of the backend that stores the running task.
current_alias: ContextVar[str] = ContextVar("dhara_current_alias", default="")
#: The log fields of the run for which a signal is currently being sent.
current_log_fields: ContextVar[Mapping[str, Any]] = ContextVar("dhara_facts", default=MappingProxyType({}))


def is_failure_expected() -> bool:
    """Whether a signal is being sent for a run that has ended with an expected error, which is not reported."""
    return str(current_log_fields.get().get("fingerprint")).startswith(EXPECTED)


def is_failure_counted() -> bool:
    """Whether a signal is being sent for a failure that is part of a flood, and so is not reported by itself."""
    return bool(current_log_fields.get().get("_is_counted"))


def call_while_handling(error: BaseException, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> None:
    """Call a function in an `except` block, so that it can log the error as the current exception."""
    traceback = error.__traceback__
    try:
        raise error
    except type(error):
        BaseException.with_traceback(error, traceback)  # leave out this frame, even if the error is frozen
        function(*args, **kwargs)


def send_signal(signal: Signal, sender: type | None, **kwargs: Any) -> None:
    """Send a signal. Django logs any exception that a receiver raises to the logger `django.dispatch`."""
    try:
        signal.send_robust(sender, **kwargs)
    except AttributeError:  # Django's message needs the receiver's `__qualname__`, which a `partial` does not have
        logging.getLogger("django.dispatch").exception("A receiver has failed, and the later ones were not called")
