"""Traces enqueuing and running tasks, following OpenTelemetry's messaging conventions 1.44 (in development).

Enqueuing creates a PRODUCER span named `enqueue {queue}`, with the operation type `send`. Running a task creates a
CONSUMER span named `run {queue}`, with the operation type `process` and a link to the enqueue span.

Each run starts its own trace, because a task may run days after it was enqueued, and may run more than once. With
`DHARA["TRACE_RUNS_AS_CHILDREN"]` the run is a child of the enqueue span instead, in the same trace.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from opentelemetry import baggage, context, propagate, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind, Status, StatusCode
from opentelemetry.util.types import AttributeValue

from django_dhara import __version__
from django_dhara.states import Discarded, Failed, Outcome, TimedOut
from django_dhara.telemetry import tracing
from django_dhara.telemetry.tracing import Carrier, Enqueuing, TracedRun

SYSTEM = "django_dhara"
_ATTRIBUTE_PREFIX = f"messaging.{SYSTEM}"


class OtelTracer:
    """A tracer for `tracing.tracers`.

    Args:
        runs_are_children: whether a run's span is a child of the enqueue span. The two are always linked.
        provider: the tracer provider; None for the global one, which may be set later.
    """

    def __init__(self, *, runs_are_children: bool = False, provider: trace.TracerProvider | None = None) -> None:
        self._runs_are_children = runs_are_children
        self._tracer = trace.get_tracer("django_dhara", __version__, provider)

    def traces_enqueue(self) -> bool:
        return True

    @contextmanager
    def enqueuing(self, backend: str, rows: Sequence[Enqueuing]) -> Iterator[Carrier]:
        """Trace an enqueue operation. Tasks enqueued in bulk share one span, whose context is stored with each task."""
        queues, functions = {row.queue for row in rows}, {row.function for row in rows}
        attributes = _base_attributes("enqueue", "send", backend)
        if len(queues) == 1:
            attributes["messaging.destination.name"] = rows[0].queue
        if len(functions) == 1:
            attributes[f"{_ATTRIBUTE_PREFIX}.function"] = rows[0].function
        if len(rows) == 1:
            attributes["messaging.message.id"] = rows[0].id
        else:
            attributes["messaging.batch.message_count"] = len(rows)
        name = f"enqueue {rows[0].queue}" if len(queues) == 1 else "enqueue"
        with self._tracer.start_as_current_span(name, kind=SpanKind.PRODUCER, attributes=attributes) as span:
            try:
                carrier: dict[str, str] = {}
                propagate.inject(carrier)
                yield carrier
            except Exception as error:
                span.set_attribute("error.type", _error_class_path(error))
                raise  # the span records the exception when it ends

    @contextmanager
    def running(self, run: TracedRun) -> Iterator[Callable[[Outcome], None]]:
        """Trace one run. Its span is the active span while the task's function runs."""
        claim = run.claim
        enqueue_context = propagate.extract(tracing.read_carrier(claim.metadata), context=Context())
        enqueue_span = trace.get_current_span(enqueue_context).get_span_context()
        attributes: dict[str, AttributeValue] = _base_attributes("run", "process", run.alias) | {
            "messaging.destination.name": claim.queue,
            "messaging.message.id": str(claim.id),
            "messaging.client.id": str(run.worker),
            f"{_ATTRIBUTE_PREFIX}.function": claim.function,
            f"{_ATTRIBUTE_PREFIX}.attempt": claim.attempt,
        }
        with (
            _use_baggage(enqueue_context),
            self._tracer.start_as_current_span(
                f"run {claim.queue}",
                context=enqueue_context if self._runs_are_children else Context(),
                kind=SpanKind.CONSUMER,
                attributes=attributes,
                links=[Link(enqueue_span)] if enqueue_span.is_valid else [],
            ) as span,
        ):
            yield lambda outcome: _set_outcome(span, run, outcome)


@contextmanager
def _use_baggage(source: Context) -> Iterator[None]:
    """Make the baggage of `source` the current one. Starting a span takes only the parent span from its context."""
    current = baggage.clear()
    for name, value in baggage.get_all(source).items():
        current = baggage.set_baggage(name, value, current)
    token = context.attach(current)
    try:
        yield
    finally:
        context.detach(token)


def _base_attributes(operation: str, operation_type: str, backend: str) -> dict[str, AttributeValue]:
    return {
        "messaging.system": SYSTEM,
        "messaging.operation.name": operation,
        "messaging.operation.type": operation_type,
        f"{_ATTRIBUTE_PREFIX}.backend": backend,
    }


def _set_outcome(span: Span, run: TracedRun, outcome: Outcome) -> None:
    span.set_attribute(f"{_ATTRIBUTE_PREFIX}.outcome", outcome.verb)
    if not isinstance(outcome, Failed | TimedOut | Discarded):
        return
    span.set_attribute("error.type", outcome.error.class_path)
    span.set_attribute(f"{_ATTRIBUTE_PREFIX}.error.fingerprint", outcome.error.fingerprint)
    span.set_status(Status(StatusCode.ERROR, outcome.error.class_path))
    if run.exception is not None:
        _record_exception(span, run.exception)


def _record_exception(span: Span, error: BaseException) -> None:
    """Record a task's exception on the span. If `str()` fails on the exception, record its class name instead."""
    try:
        span.record_exception(error)
    except Exception:  # noqa: BLE001
        span.add_event("exception", {"exception.type": _error_class_path(error)})


def _error_class_path(error: Any) -> str:
    error_class = type(error)
    return f"{error_class.__module__}.{error_class.__qualname__}"
