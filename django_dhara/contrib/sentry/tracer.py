"""Traces enqueuing and running tasks, following Sentry's conventions for queues.

Each run has its own scope, so the user, tags and breadcrumbs that a function sets do not reach other tasks' events.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import cached_property, partial
from typing import Any
from weakref import ref

import sentry_sdk
from sentry_sdk.scope import Scope
from sentry_sdk.types import Event, Hint

from django_dhara.contrib.sentry import arguments, monitors, spans
from django_dhara.encoding.masking import Secrets
from django_dhara.states import Completed, Discarded, Failed, Outcome, TimedOut
from django_dhara.tasks.sensitive import all_as_secrets
from django_dhara.telemetry import tracing
from django_dhara.telemetry.tracing import Carrier, Enqueuing, TracedRun

SYSTEM = "django_dhara"
#: The key in the carrier for each of Sentry's headers. OpenTelemetry uses the headers' own names.
_KEYS = {"sentry-trace": "sentry.trace", "baggage": "sentry.baggage"}


class SentryTracer:
    """A tracer for `tracing.tracers`."""

    def traces_enqueue(self) -> bool:
        """Outside a trace, all tasks would get the trace id of their process, and be sampled together."""
        return spans.is_in_trace()

    @contextmanager
    def enqueuing(self, backend: str, rows: Sequence[Enqueuing]) -> Iterator[Carrier]:
        functions = {row.function for row in rows}
        with spans.publish(functions.pop() if len(functions) == 1 else "enqueue_many", _describe_rows(rows)):
            headers = {"sentry-trace": sentry_sdk.get_traceparent(), "baggage": sentry_sdk.get_baggage()}
            yield {_KEYS[name]: value for name, value in headers.items() if value}

    @contextmanager
    def running(self, run: TracedRun) -> Iterator[Callable[[Outcome], None]]:
        claim, carrier = run.claim, tracing.read_carrier(run.claim.metadata)
        headers = {name: carrier[key] for name, key in _KEYS.items() if key in carrier}
        with isolate(claim.function, {"task id": str(claim.id), "attempt": claim.attempt}) as scope:
            mask = _RunMask(run)
            scope.add_event_processor(mask.mask_event)
            spans.mask_streamed(scope, str(claim.id), mask)
            with spans.process(claim.function, _describe_run(run), headers) as set_failed:
                if claim.attempt == 1 and not claim.snoozed:
                    monitors.report_run(run, "in_progress")
                yield partial(_record_outcome, run, set_failed)
                trace_context = None if run.exception is None else spans.get_trace_context()
            if trace_context is not None:  # the exception is reported after the span has ended
                scope.set_context("trace", trace_context)
                run.error_scope = scope


def _describe_rows(rows: Sequence[Enqueuing]) -> dict[str, Any]:
    data: dict[str, Any] = {"messaging.system": SYSTEM}
    if len({row.queue for row in rows}) == 1:
        data["messaging.destination.name"] = rows[0].queue
    if len(rows) > 1:
        return data | {"messaging.batch.message_count": len(rows)}
    return data | {"messaging.message.id": rows[0].id, "messaging.message.body.size": len(rows[0].encoded.text)}


def _describe_run(run: TracedRun) -> dict[str, Any]:
    claim = run.claim
    return {
        "messaging.system": SYSTEM,
        "messaging.destination.name": claim.queue,
        "messaging.message.id": str(claim.id),
        "messaging.message.body.size": len(claim.payload or ""),
        "messaging.message.retry.count": claim.attempt - 1,
        "messaging.message.receive.latency": claim.waited * 1000,
    }


def _record_outcome(run: TracedRun, set_failed: Callable[[bool], None], outcome: Outcome) -> None:
    set_failed(run.abandoned or isinstance(outcome, Failed | TimedOut | Discarded))
    if isinstance(outcome, Completed) and not run.abandoned:
        monitors.report_run(run, "ok")


class _RunMask:
    """Masks a run's secrets in its events and spans. In spans, it also masks arguments that may not be sent."""

    def __init__(self, run: TracedRun) -> None:
        self._run = ref(run)  # the run refers to the scope, so avoid a cycle

    def __call__(self, value: Any) -> Any:
        run = self._run()
        return self._arguments.mask_value(run.secrets.mask_value(value) if run else value)

    @cached_property
    def _arguments(self) -> Secrets:
        run = self._run()
        return all_as_secrets(run.claim.payload) if run and not arguments.may_send_arguments() else Secrets()

    def mask_event(self, event: Event, hint: Hint) -> Event:
        """Local variables are left out, since a short secret cannot be recognized among them."""
        recorded: Any = event.get("spans", ())
        for span in recorded:
            span["description"] = self(span.get("description"))
            arguments.mask_span_data(span.get("data", {}), self)
        if (run := self._run()) and run.secrets:
            event = run.secrets.mask_value(arguments.without_arguments(event, hint))
        return event


@contextmanager
def isolate(function: str, context: dict[str, Any]) -> Iterator[Scope]:
    """Give a call of a task function its own scope, whose events are named after the function."""
    with sentry_sdk.isolation_scope() as scope:
        scope.add_event_processor(partial(_prepare_event, function))
        scope.set_tag("dhara.function", function)
        scope.set_context("dhara", context)
        yield scope


def _prepare_event(function: str, event: Event, hint: Hint) -> Event:
    if event.get("type") is None:  # and not, for example, a transaction that the function has started
        event["transaction"] = function
    if arguments.may_send_arguments():
        return event
    event.pop("breadcrumbs", None)  # they can quote the arguments, as in a log line or a Redis key
    return arguments.without_arguments(event, hint)
