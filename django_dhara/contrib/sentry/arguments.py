"""Removes task arguments from Sentry events.

Arguments are sent only if the project opts in, because the SDK's defaults differ between major versions. To opt in, set
`SENTRY_ARGUMENTS`, or pass `send_default_pii=True` if the SDK supports it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from sentry_sdk.types import Event, Hint

from django_dhara.conf import project
from django_dhara.encoding import private

#: The prefix of django_dhara's table names, used to recognize its SQL statements.
_TABLE_PREFIX = "dhara_"


def may_send_arguments(options: Mapping[str, Any]) -> bool:
    """Return whether the project allows sending task arguments. `options` are the Sentry client's options."""
    if project.read_with_fallbacks().sentry_arguments:
        return True
    categories = options.get("data_collection")
    is_disabled = isinstance(categories, Mapping) and not categories.get("queues", True)
    return options.get("send_default_pii") is True and not is_disabled


def without_arguments(event: Event, hint: Hint) -> Event:
    """Remove local variables and query parameters from an event, because they may contain the task's arguments."""
    for item in (*_get_event_items(event, "exception"), *_get_event_items(event, "threads")):
        for frame in (item.get("stacktrace") or {}).get("frames") or []:
            frame.pop("vars", None)
    for breadcrumb in _get_event_items(event, "breadcrumbs"):
        _drop_query_params(breadcrumb)
    return event


def without_payloads(event: Event) -> Event:
    """Remove the parameters of django_dhara's SQL queries from an event, since they may contain task arguments."""
    for breadcrumb in _get_event_items(event, "breadcrumbs"):
        if _TABLE_PREFIX in str(breadcrumb.get("message")):
            _drop_query_params(breadcrumb)
    return event


def without_private_parts(event: Event) -> Event:
    """Remove query parameters that contain an email message, even if sending task arguments is allowed."""
    for breadcrumb in _get_event_items(event, "breadcrumbs"):
        if _TABLE_PREFIX in str(breadcrumb.get("message")) and private.is_in(breadcrumb.get("data")):
            _drop_query_params(breadcrumb)
    return event


def _get_event_items(event: Any, section_name: str) -> list[dict[str, Any]]:
    """Return the items in one section of an event. The SDK stores them as a list, or as a dict with `values`."""
    section = event.get(section_name) or []
    return list((section.get("values") or []) if isinstance(section, Mapping) else section)


def _drop_query_params(breadcrumb: dict[str, Any]) -> None:
    if isinstance(data := breadcrumb.get("data"), dict):
        data.pop("db.params", None)
