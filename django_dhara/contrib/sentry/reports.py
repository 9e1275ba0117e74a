"""Builds the Sentry events for failed tasks."""

from __future__ import annotations

import sys
from copy import copy
from typing import Any

import sentry_sdk
from django.dispatch import receiver
from sentry_sdk.scope import Scope, use_isolation_scope

from django_dhara import signals
from django_dhara.conf import project
from django_dhara.contrib.sentry import arguments, own_queue
from django_dhara.encoding.typed import to_plain
from django_dhara.tasks.sensitive import hide_secrets
from django_dhara.telemetry import floods, log_events, log_lines, tracing


def is_reported_already(record: object) -> bool:
    """Return whether a log record is about a failure that this module reports itself."""
    name = getattr(record, "dhara_event", "")
    is_dead_task = name == log_lines.TASK_DEAD.name and hasattr(record, "dhara_outcome")
    others = (
        log_lines.TASKS_DEAD,
        log_lines.TASK_FAILING,
        log_lines.BREAKER_OPENED,
        log_lines.BREAKER_GAVE_UP,
        log_lines.CELERY_EAGER_FAILED,
    )
    return is_dead_task or any(name == event.name for event in others)


def report_dead(sender: type, *, task_result: Any, **kwargs: Any) -> None:
    """Report a DEAD task to Sentry. This is a receiver for `task_dead`."""
    if not (signals.is_failure_expected() or signals.is_failure_counted()):
        _send_event(task_result, "error")


def report_failing(sender: type, *, task_result: Any, **kwargs: Any) -> None:
    """Report a lasting failure to Sentry. This is a receiver for `task_failing`."""
    # Sentry drops an exception that it has got before, as it has from `report_failed`.
    _send_event(task_result, "error", with_exception=not project.read_with_fallbacks().sentry_attempts)


def report_failed(sender: type, *, task_result: Any, delay: float | None, **kwargs: Any) -> None:
    """Report a failed attempt to Sentry. The last attempt is skipped, because `report_dead` reports it."""
    if delay is not None and not signals.is_failure_counted():
        _send_event(task_result, "warning")


@receiver(floods.reported)
def report_count(sender: None, *, event: log_events.Event, fields: dict[str, Any], **kwargs: Any) -> None:
    """Report a number of failures. The count of a flood joins the issue of its first failures."""
    is_attempts = event is log_lines.RUNS_FAILED
    if is_attempts and not project.read_with_fallbacks().sentry_attempts:
        return
    values = {name: log_events.to_log_value(value) for name, value in fields.items()}
    with use_isolation_scope(_scope_without_breadcrumbs()), own_queue.new_scope() as scope:
        scope.set_context("dhara", values)
        scope.add_event_processor(arguments.without_arguments)
        if function := fields.get("function"):
            scope.set_transaction_name(function, source="task")
            scope.set_tags({"dhara.function": function, "dhara.error": fields["error_class"]})
            scope.fingerprint = ["django_dhara", function, fields["fingerprint"]]
        else:
            scope.fingerprint = ["django_dhara", event.name, values["limit"]]
        scope.capture_message(event.text % values, level="warning" if is_attempts else "error")


def report_error(error: Exception) -> None:
    """Report the error of a function that runs without a worker. Call this within `isolate()`."""
    with sentry_sdk.isolation_scope() as scope:
        scope.set_tag("dhara.error", f"{type(error).__module__}.{type(error).__qualname__}")
        if not arguments.may_send_arguments():
            scope.clear_breadcrumbs()
            scope.add_event_processor(arguments.without_arguments)
        sentry_sdk.capture_exception(error)


def _send_event(result: Any, level: str, *, with_exception: bool = True) -> None:
    if not sentry_sdk.get_client().is_active():
        return
    log_fields, function = signals.current_log_fields.get(), result.task.module_path
    last_error = result.errors[-1] if result.errors else None
    class_path = last_error.exception_class_path if last_error else "unknown"
    with (
        use_isolation_scope(tracing.error_scope.get() or _scope_without_breadcrumbs()),
        own_queue.new_scope() as scope,
    ):
        scope.set_level(level)  # type: ignore[arg-type]
        scope.set_transaction_name(function, source="task")
        scope.fingerprint = ["django_dhara", function, str(log_fields.get("fingerprint", class_path))]
        if breaker := log_fields.get("_breaker"):  # an outage must not join an issue that someone has archived
            scope.fingerprint = ["django_dhara", log_lines.BREAKER_OPENED.name, breaker]
            scope.set_tag("dhara.breaker", breaker)
        scope.set_tags(_build_tags(result, log_fields, class_path))
        include_arguments = arguments.may_send_arguments()
        scope.set_context("dhara", _build_context(result, log_fields, include_arguments=include_arguments))
        if not include_arguments:
            scope.add_event_processor(arguments.without_arguments)
        error = sys.exc_info()[1]
        if error is not None and with_exception:
            scope.capture_exception(error)
        else:
            scope.capture_message(f"{function}: {class_path}")


def _scope_without_breadcrumbs() -> Scope:
    """Return a copy of this thread's scope without its breadcrumbs, which have nothing to do with the task."""
    scope = copy(sentry_sdk.get_isolation_scope())
    scope.clear_breadcrumbs()
    return scope


def _build_tags(result: Any, log_fields: Any, class_path: str) -> dict[str, str]:
    return {
        "dhara.function": result.task.module_path,
        "dhara.queue": result.task.queue_name,
        "dhara.backend": result.backend,
        "dhara.outcome": str(log_fields.get("outcome", "lost")),
        "dhara.error": class_path,
    }


def _build_context(result: Any, log_fields: Any, *, include_arguments: bool) -> dict[str, Any]:
    context = {
        "task id": result.id,
        "attempt": result.attempts,
        "worker": str(log_fields.get("worker_id", "")),
        "enqueued at": str(result.enqueued_at),
        "run seconds": log_fields.get("duration"),
        # If the worker was lost or the task ran in a child process, only the stored traceback is available.
        "traceback": result.errors[-1].traceback if result.errors else "",
    }
    if include_arguments:
        context |= hide_secrets(result.task, {"args": to_plain(result.args), "kwargs": to_plain(result.kwargs)})
    return context
