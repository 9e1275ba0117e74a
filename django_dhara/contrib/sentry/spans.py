"""One interface for the SDK's two kinds of tracing.

Version 2 sends a transaction with all its spans, as an event. Version 3 streams each span by itself, which later
releases of version 2 can do too.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib import import_module
from typing import Any
from weakref import WeakValueDictionary

import sentry_sdk
from sentry_sdk import tracing_utils

from django_dhara.contrib.sentry import arguments

ORIGIN = "auto.queue.django_dhara"
PUBLISH, PROCESS = "queue.publish", "queue.process"
#: The attribute with which a run's scope marks its streamed spans.
_TASK_ID = "dhara.task_id"

#: The SDK, without the types of the installed version.
_sdk: Any = sentry_sdk
#: The function that masks the streamed spans of each running task, by task id. The run's scope keeps it alive.
_masks: WeakValueDictionary[str, Callable[[Any], Any]] = WeakValueDictionary()


def _get_streaming_api() -> Any:
    """Return the module that starts streamed spans, or None if the client sends transactions."""
    is_enabled = getattr(tracing_utils, "has_span_streaming_enabled", None)
    if not hasattr(sentry_sdk, "start_transaction") or (is_enabled and is_enabled(sentry_sdk.get_client().options)):
        return import_module("sentry_sdk.traces")
    return None


def is_in_trace() -> bool:
    """Return whether a request, a run or another root span is in progress, even one that was not sampled."""
    if api := _get_streaming_api():
        return api.get_current_span() is not None
    return getattr(_sdk.get_current_span(), "containing_transaction", None) is not None


def get_trace_context() -> dict[str, Any]:
    """Return the context that links an event to the current span."""
    source = None if _get_streaming_api() else _sdk.get_current_span()
    return dict((source or _sdk.get_current_scope()).get_trace_context())


@contextmanager
def publish(name: str, data: dict[str, Any]) -> Iterator[None]:
    if not (api := _get_streaming_api()):
        with _sdk.start_span(op=PUBLISH, name=name, origin=ORIGIN) as span:
            _set_data(span, data)
            yield
    elif _is_djangos_publish(span := api.get_current_span()):
        span.set_attributes(data)
        yield
    else:
        with api.start_span(name=name, attributes={"sentry.op": PUBLISH, "sentry.origin": ORIGIN, **data}):
            yield


def _is_djangos_publish(span: Any) -> bool:
    """Return whether the SDK's integration for Django has started this span, as it does for `Task.enqueue()`."""
    attributes = span.get_attributes()
    return attributes.get("sentry.op") == PUBLISH and "messaging.system" not in attributes


@contextmanager
def process(name: str, data: dict[str, Any], headers: Mapping[str, str]) -> Iterator[Callable[[bool], None]]:
    """Start a root span, in a new trace if there are no headers. Yields a function to call with whether it failed."""
    if api := _get_streaming_api():
        api.continue_trace(headers) if headers else api.new_trace()
        attributes = {"sentry.op": PROCESS, "sentry.origin": ORIGIN, "sentry.segment.name.source": "task", **data}
        with api.start_span(name=name, attributes=attributes, parent_span=None) as span:
            yield lambda has_failed: setattr(span, "status", "error" if has_failed else "ok")
    else:
        sentry_sdk.get_isolation_scope().set_new_propagation_context()
        transaction = _sdk.continue_trace(headers, op=PROCESS, name=name, source="task", origin=ORIGIN)
        _set_data(transaction, data)
        with _sdk.start_transaction(transaction):
            yield lambda has_failed: transaction.set_status("internal_error" if has_failed else "ok")


def _set_data(span: Any, data: dict[str, Any]) -> None:
    for name, value in data.items():
        span.set_data(name, value)


def mask_streamed(scope: Any, task_id: str, mask: Callable[[Any], Any]) -> None:
    """Apply `mask` to the streamed spans of a scope, which event processors do not see."""
    if _get_streaming_api():
        install_filters()  # the project may have replaced its client since the worker started
        _masks[task_id] = mask
        scope.set_attribute(_TASK_ID, task_id)


def install_filters(**kwargs: Any) -> None:
    """Add our filters for streamed spans to the client's options, since the SDK has no other place for them."""
    client = sentry_sdk.get_client()
    options: Any = client.options
    if client.is_active() and _get_streaming_api() and not isinstance(options.get("before_send_span"), _SpanFilter):
        own = options.get("before_send_span") or options["_experiments"].get("before_send_span")
        options["before_send_span"] = _SpanFilter(own)
        options["ignore_spans"] = [*(options.get("ignore_spans") or ()), {"attributes": {"sentry.op": _LoneQuery()}}]


class _SpanFilter:
    """Masks a run's span, and then calls the project's own `before_send_span`."""

    def __init__(self, following: Callable[[Any, Any], Any] | None) -> None:
        self._following = following

    def __call__(self, span: dict[str, Any], hint: Any) -> Any:
        attributes = span["attributes"]
        if mask := _masks.get(attributes.get(_TASK_ID)):
            arguments.mask_span_data(attributes, mask)
            if not span["is_segment"]:
                span["name"] = mask(span["name"])
        if self._following:
            try:
                return self._following(span, hint) or span
            except Exception:  # noqa: BLE001 - the SDK would send the span without its masks
                sentry_sdk.utils.capture_internal_exception(sys.exc_info())
        return span


class _LoneQuery:  # noqa: PLW1641 - it is only compared
    """Equals the operation of a query outside any trace, which the SDK would send as a trace of its own."""

    def __eq__(self, operation: object) -> bool:
        return operation == "db" and not is_in_trace()
