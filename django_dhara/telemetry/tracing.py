"""The hook through which tracers, such as `contrib.otel` and `contrib.sentry`, follow tasks from enqueue to run.

If no tracer is set, the only overhead is checking one variable.

The trace context is stored in the task's metadata under a reserved key. It is not part of the payload, so it does not
affect idempotency keys.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol
from uuid import UUID

from django_dhara.encoding.payload import OWN_KEYS, TRACE_KEY
from django_dhara.states import Outcome
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.encoding.masking import Secrets
    from django_dhara.encoding.payload import Encoded

#: The trace context that links a run to the code that enqueued it, as headers such as `traceparent`.
Carrier = Mapping[str, str]


class Enqueuing(Protocol):
    """A task that is about to be inserted, with the attributes that a tracer needs."""

    id: str
    function: str
    encoded: Encoded
    metadata: str | None

    @property
    def queue(self) -> str: ...


class ClaimedTask(Protocol):
    """A task that is about to run, with the attributes that a tracer needs."""

    id: UUID
    function: str
    queue: str
    payload: str
    metadata: str | None
    snoozed: int
    waited: float

    @property
    def attempt(self) -> int: ...


class TracedRun(Protocol):
    """A run, as a tracer or an error tracker sees it."""

    alias: str
    worker: UUID
    #: The exception that the function has raised.
    exception: BaseException | None
    #: An error tracker may leave its scope here, for the receivers of the run's signals.
    error_scope: Any

    @property
    def claim(self) -> ClaimedTask: ...
    @property
    def secrets(self) -> Secrets: ...
    @property
    def abandoned(self) -> bool: ...


class Tracer(Protocol):
    """The interface for tracing tasks from the time they are enqueued until their run ends."""

    def traces_enqueue(self) -> bool:
        """Return whether `enqueuing()` should wrap an enqueue that happens now. If not, the fast path is used."""

    def enqueuing(self, backend: str, rows: Sequence[Enqueuing]) -> AbstractContextManager[Carrier]:
        """Return a context manager that wraps enqueuing and yields the trace context to store with each task."""

    def running(self, run: TracedRun) -> AbstractContextManager[Callable[[Outcome], None]]:
        """Return a context manager that wraps the run and yields a callback for reporting its outcome.

        It is entered on the thread, or in the asyncio task, that calls the function.
        """


#: The active tracers by name. They are set while Django loads its apps.
tracers: dict[str, Tracer] = {}
#: The `error_scope` of the run for which a signal is currently being sent.
error_scope: ContextVar[Any] = ContextVar("dhara_error_scope", default=None)


def find_enqueue_tracers() -> list[Tracer]:
    return [tracer for tracer in tracers.values() if tracer.traces_enqueue()]


@contextmanager
def trace_enqueue(backend: str, rows: Sequence[Enqueuing]) -> Iterator[None]:
    """Wrap an enqueue with the tracers, and add their trace contexts to the rows."""
    with ExitStack() as spans:
        carrier: dict[str, str] = {}
        for tracer in find_enqueue_tracers():
            carrier |= spans.enter_context(tracer.enqueuing(backend, rows))
        for row in rows:
            row.metadata = with_carrier(row.metadata, carrier)
        yield


@contextmanager
def trace_run(run: TracedRun) -> Iterator[Callable[[Outcome], None]]:
    """Wrap a run with the tracers. Their exceptions are logged, and do not affect the run."""
    spans = ExitStack()
    recorders = [_call_safely(spans.enter_context, tracer.running(run)) for tracer in tracers.values()]

    def record_outcome(outcome: Outcome) -> None:
        for record in filter(None, recorders):
            _call_safely(record, outcome)

    try:
        yield record_outcome
    finally:
        _call_safely(spans.close)


def _call_safely(call: Callable[..., Any], *args: Any) -> Any:
    try:
        return call(*args)
    except Exception:  # noqa: BLE001
        log_lines.TRACER_FAILED.log_throttled("", exc_info=True)


def with_carrier(metadata: str | None, carrier: Carrier) -> str | None:
    """Add the trace context to a task's metadata, which is passed and returned as JSON text."""
    if not carrier:
        return metadata
    trace = f"{json.dumps(TRACE_KEY)}: {json.dumps(dict(carrier))}"
    other_items = (metadata or "{}").removeprefix("{").removesuffix("}")
    return f"{{{trace}{', ' if other_items.strip() else ''}{other_items}}}"


def read_carrier(metadata: str | None) -> dict[str, str]:
    """Return the trace context from a task's metadata, or {} if it is missing or malformed."""
    decoded_metadata: Any = json.loads(metadata or "null")
    carrier = decoded_metadata.get(TRACE_KEY) if isinstance(decoded_metadata, dict) else None
    if not isinstance(carrier, dict):
        return {}
    return {str(name): value for name, value in carrier.items() if isinstance(value, str)}


def without_carrier(metadata: Any) -> Any:
    """Return the metadata that the caller set, without the reserved keys that django_dhara has added."""
    if not isinstance(metadata, dict) or OWN_KEYS.keys().isdisjoint(metadata):
        return metadata
    return {name: value for name, value in metadata.items() if name not in OWN_KEYS} or None
