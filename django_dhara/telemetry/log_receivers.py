"""Signal receivers that log task events to the logger `django_dhara`.

Workers log their own events to `django_dhara.worker`. docs/reference/log-events.md lists all events.

Successful runs are not logged here: at thousands of tasks a second, logging would cost more than running them. Nor are
the failures that `floods.py` has counted. With DEBUG, a failed run that will be retried has its traceback.

Django's own receiver of `task_finished` logs DEAD tasks at ERROR to `django.tasks`. A filter adds our event name and
fields to its records.
"""

from __future__ import annotations

import logging
import sys
from typing import Any

from django.conf import settings
from django.dispatch import Signal, receiver

from django_dhara import signals
from django_dhara.states import EXPIRED
from django_dhara.telemetry import floods, log_lines
from django_dhara.telemetry.log_events import Event, attribute_name, to_log_value
from django_dhara.telemetry.optimizations import is_usable

_logs_every_failure = False


@receiver(signals.attempt_failed)
def log_attempt_failed(sender: type, *, task_result: Any, error: Any, delay: float | None, **kwargs: Any) -> None:
    if _is_left_out():
        return
    then = "it will not run again" if delay is None else f"it will run again in {delay:.1f} s"
    shows_traceback = settings.DEBUG and delay is not None and not signals.is_failure_counted()
    fields = _failure_fields(task_result, error, delay)
    log_lines.RUN_FAILED.log(**fields, then=then, exc_info=sys.exception() if shows_traceback else None)


def log_task_failing(task_result: Any, error: Any, delay: float) -> None:
    floods.log_report(log_lines.TASK_FAILING, **_failure_fields(task_result, error, delay), exc_info=sys.exception())


def _failure_fields(task_result: Any, error: Any, delay: float | None) -> dict[str, Any]:
    return {
        **signals.current_log_fields.get(),
        "task_id": task_result.id,
        "function": task_result.task.module_path,
        "queue": task_result.task.queue_name,
        "attempt": task_result.attempts,
        "error_class": error.class_path,
        "error_message": error.message,
        "fingerprint": error.fingerprint,
        "delay": delay,
    }


def log_every_failure() -> None:
    """Log the failures of a flood too. In development, each run should be visible."""
    global _logs_every_failure
    _logs_every_failure = True


def _is_left_out() -> bool:
    return signals.is_failure_counted() and not _logs_every_failure


@receiver(signals.task_canceled)
def log_task_canceled(sender: type, *, task_result: Any, **kwargs: Any) -> None:
    fields = {"task_id": task_result.id, "function": task_result.task.module_path, "queue": task_result.task.queue_name}
    has_expired = getattr(task_result, "reason", None) == EXPIRED
    log_lines.TASK_CANCELED.log(**{**signals.current_log_fields.get(), **fields}, _has_expired=has_expired)


@receiver(signals.task_rescued)
def log_task_rescued(sender: type, *, task_id: str, function: str, queue: str, state: str, **kwargs: Any) -> None:
    log_lines.TASK_RESCUED.log(task_id=task_id, function=function, queue=queue, state=str(state), outcome="lost")


@receiver(signals.lease_lost)
def log_lease_lost(sender: type, *, task_id: str, function: str, queue: str, lease: int, **kwargs: Any) -> None:
    log_lines.LEASE_LOST.log(task_id=task_id, function=function, queue=queue, lease=lease)


#: Maps the name of each of Django's receivers to the event that it logs. A record from `log_task_finished` at level
#: ERROR is treated as TASK_DEAD instead.
_EVENTS = {
    "log_task_enqueued": log_lines.TASK_ENQUEUED,
    "log_task_started": log_lines.TASK_STARTED,
    "log_task_finished": log_lines.TASK_COMPLETED,
}


def _filter_record(record: logging.LogRecord) -> bool:
    """Add an event name and fields to the records of Django's own receivers, for tasks of any backend."""
    event = _EVENTS.get(record.funcName)
    if event is not None and isinstance(record.args, tuple) and len(record.args) == 3:
        _add_fields(record, log_lines.TASK_DEAD if record.levelno >= logging.ERROR else event, record.args)
    return not (record.levelno >= logging.ERROR and (signals.is_failure_expected() or _is_left_out()))


def _add_fields(record: logging.LogRecord, event: Event, args: tuple[Any, ...]) -> None:
    fields = {**signals.current_log_fields.get(), "task_id": args[0], "function": args[1]}
    record.dhara_event = event.name
    for name, value in fields.items():
        setattr(record, attribute_name(name), to_log_value(value))
    if record.exc_info == (None, None, None):  # the worker was lost; this would be printed as "NoneType: None"
        record.exc_info = None


def install() -> None:
    """Add the filter to the loggers of `django.tasks` and the django-tasks backport. Repeated calls have no effect."""
    for name in ("django.tasks", "django_tasks"):
        logging.getLogger(name).addFilter(_filter_record)
    signals.can_read_receivers = is_usable("skipped signals", _probe_receivers)


def _probe_receivers() -> None:
    signal = Signal()
    signal.connect(function := lambda **kwargs: None)
    if [reference() for _, reference, *_ in signal.receivers] != [function]:
        raise ValueError("Signal.receivers has another format")
