"""Reports DEAD tasks and lasting failures to Sentry. With `DHARA["SENTRY_ATTEMPTS"]`, it reports every failed run.

Events are grouped by function and error fingerprint, as in the admin and the log, so that a thousand tasks with the
same error appear as one issue. Arguments are sent only with `DHARA["SENTRY_ARGUMENTS"]`; see `arguments`.

Each run has its own scope, so the user, tags and breadcrumbs that a function sets do not reach other tasks' events.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any
from weakref import ref

import sentry_sdk
from sentry_sdk.scope import Scope, add_global_event_processor
from sentry_sdk.types import Event, Hint

from django_dhara import signals
from django_dhara.conf import project
from django_dhara.contrib.sentry import arguments, reports
from django_dhara.telemetry import tracing

#: The `dispatch_uid` of the receivers, so that each is connected only once.
_UID = "django_dhara.contrib.sentry"


def install() -> None:
    """Start sending events. The project may initialize Sentry's client before or after this call."""
    tracing.isolate_with(_isolate_run)
    signals.task_dead.connect(reports.report_dead, dispatch_uid=_UID)
    signals.task_failing.connect(reports.report_failing, dispatch_uid=_UID)
    if project.read_with_fallbacks().sentry_attempts:
        signals.attempt_failed.connect(reports.report_failed, dispatch_uid=_UID)
    if filter_event not in _installed_processors:
        _installed_processors.append(filter_event)
        add_global_event_processor(filter_event)


_installed_processors: list[Any] = []


@contextmanager
def _isolate_run(run: tracing.TracedRun) -> Iterator[None]:
    with isolate(run.claim.function, {"task id": str(run.claim.id), "attempt": run.claim.attempt}) as scope:
        scope.add_event_processor(partial(_mask_event, ref(run)))  # the run refers to the scope, so avoid a cycle
        yield
    if run.exception is not None:
        if not arguments.may_send_arguments(sentry_sdk.get_client().options):
            scope.clear_breadcrumbs()  # they can quote the arguments, as in a log line or a Redis key
        run.error_scope = scope


def _mask_event(run: ref[tracing.TracedRun], event: Event, hint: Hint) -> Event:
    """Mask a run's secrets. Local variables are left out, since a short secret cannot be recognized among them."""
    if (current := run()) and current.secrets:
        event = current.secrets.mask_value(arguments.without_arguments(event, hint))
    return event


@contextmanager
def isolate(function: str, context: dict[str, Any]) -> Iterator[Scope]:
    """Give a call of a task function its own scope, whose events are named after the function."""
    with sentry_sdk.isolation_scope() as scope:
        scope.add_event_processor(partial(_name_event, function))
        scope.set_tag("dhara.function", function)
        scope.set_context("dhara", context)
        yield scope


def _name_event(function: str, event: Event, hint: Hint) -> Event:
    """Name an event after the task. Version 3 of the SDK would replace a scope's transaction name by a query."""
    if event.get("type") is None:  # and not, for example, a transaction that the function has started
        event["transaction"] = function
    return event


def filter_event(event: Event, hint: Hint) -> Event | None:
    """Filter every Sentry event in this process before it is sent. Returning None drops the event."""
    record = hint.get("log_record")
    if reports.is_reported_already(record):
        return None
    if arguments.may_send_arguments(sentry_sdk.get_client().options):
        return arguments.without_private_parts(event)
    if hasattr(record, "dhara_event"):  # it may have the traceback of a hook, which gets the arguments
        event = arguments.without_arguments(event, hint)
        event.pop("breadcrumbs", None)
    return arguments.without_payloads(event)
