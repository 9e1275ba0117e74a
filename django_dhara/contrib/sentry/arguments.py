"""Removes task arguments from Sentry events and spans.

Arguments are sent only if the project opts in, because the SDK's defaults differ between major versions. To opt in, set
`SENTRY_ARGUMENTS`, or pass `send_default_pii=True` if the SDK supports it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import sentry_sdk
from sentry_sdk.types import Event, Hint

from django_dhara.conf import project
from django_dhara.encoding import private

#: The prefix of django_dhara's table names, used to recognize its SQL statements.
_TABLE_PREFIX = "dhara_"
#: The span attributes that never come from arguments, although an argument may happen to equal them.
_NEUTRAL_PREFIXES = ("sentry.", "messaging.", "dhara.", "code.", "thread.")


def may_send_arguments() -> bool:
    if project.read_with_fallbacks().sentry_arguments:
        return True
    options: Mapping[str, Any] = sentry_sdk.get_client().options
    categories = options.get("data_collection")
    is_disabled = isinstance(categories, Mapping) and not categories.get("queues", True)
    return options.get("send_default_pii") is True and not is_disabled


def without_arguments(event: Event, hint: Hint) -> Event:
    """Remove local variables and query parameters from an event, because they may contain the task's arguments."""
    for item in (*_get_event_items(event, "exception"), *_get_event_items(event, "threads")):
        for frame in (item.get("stacktrace") or {}).get("frames") or []:
            frame.pop("vars", None)
    for query in _get_queries(event):
        _drop_query_params(query)
    return event


def without_payloads(event: Event) -> Event:
    """Remove the parameters of django_dhara's SQL queries from an event, since they may contain task arguments."""
    for query in _get_queries(event):
        if _is_own_query(query):
            _drop_query_params(query)
    return event


def without_private_parts(event: Event) -> Event:
    """Remove query parameters that contain an email message, even if sending task arguments is allowed."""
    for query in _get_queries(event):
        if _is_own_query(query) and private.is_in(query.get("data")):
            _drop_query_params(query)
    return event


def mask_span_data(data: dict[str, Any], mask: Callable[[Any], Any]) -> None:
    """Mask what integrations have recorded in a span, such as a URL or a cache key."""
    data.update({name: mask(value) for name, value in data.items() if not name.startswith(_NEUTRAL_PREFIXES)})


def _get_queries(event: Event) -> list[dict[str, Any]]:
    """Return the items of an event that may describe a query."""
    return [*_get_event_items(event, "breadcrumbs"), *_get_event_items(event, "spans")]


def _is_own_query(query: dict[str, Any]) -> bool:
    return _TABLE_PREFIX in str(query.get("message") or query.get("description"))


def _get_event_items(event: Any, section_name: str) -> list[dict[str, Any]]:
    """Return the items in one section of an event. The SDK stores them as a list, or as a dict with `values`."""
    section = event.get(section_name) or []
    return list((section.get("values") or []) if isinstance(section, Mapping) else section)


def _drop_query_params(query: dict[str, Any]) -> None:
    if isinstance(data := query.get("data"), dict):
        data.pop("db.params", None)
