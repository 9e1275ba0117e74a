"""Reports DEAD tasks and lasting failures to Sentry. With `DHARA["SENTRY_ATTEMPTS"]`, it also reports failed runs.

Events are grouped by function and error fingerprint, as in the admin and the log, so that a thousand tasks with the
same error appear as one issue. Arguments are sent only with `DHARA["SENTRY_ARGUMENTS"]`; see `arguments`.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import sentry_sdk
from sentry_sdk.scope import add_global_event_processor
from sentry_sdk.types import Event, Hint

from django_dhara import signals
from django_dhara.conf import project
from django_dhara.contrib.sentry import arguments, monitors, own_queue, reports, spans
from django_dhara.contrib.sentry.tracer import SentryTracer
from django_dhara.telemetry import tracing

_add_processor_once = cache(add_global_event_processor)


def install() -> None:
    """Start sending events. The project may initialize Sentry's client before or after this call."""
    tracing.tracers["sentry"] = SentryTracer()
    signals.worker_started.connect(spans.install_filters)
    signals.child_started.connect(spans.install_filters)
    signals.child_stopping.connect(_flush)
    if project.read_with_fallbacks().sentry_monitors:
        signals.task_dead.connect(monitors.report_end)
        signals.task_canceled.connect(monitors.report_end)
    signals.task_dead.connect(reports.report_dead)
    signals.task_failing.connect(reports.report_failing)
    if project.read_with_fallbacks().sentry_attempts:
        signals.attempt_failed.connect(reports.report_failed)
    _add_processor_once(filter_event)


def _flush(**kwargs: Any) -> None:
    """Send a child's last spans, for which its exit leaves too little time."""
    own_queue.flush()
    sentry_sdk.flush()


def filter_event(event: Event, hint: Hint) -> Event | None:
    """Filter every Sentry event in this process before it is sent. Returning None drops the event."""
    record = hint.get("log_record")
    if reports.is_reported_already(record):
        return None
    if arguments.may_send_arguments():
        return arguments.without_private_parts(event)
    if hasattr(record, "dhara_event"):  # it may have the traceback of a hook, which gets the arguments
        event = arguments.without_arguments(event, hint)
        event.pop("breadcrumbs", None)
    return arguments.without_payloads(event)
