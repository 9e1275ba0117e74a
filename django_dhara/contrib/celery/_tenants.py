"""Passes on the schema of tenant-schemas-celery where the library cannot.

The library gives each call the schema that is active when the call is sent. Celery sends a later step from the worker
that ran the step before it, and a replacement from inside `replace()`. Here, both are enqueued at another moment.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import copy_context
from functools import partial
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections

#: The header in which the library stores the name of the schema.
HEADER = "_schema_name"


def options_for(schema: str | None, own_options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that make a call run in this schema, unless its own options name another."""
    return {"headers": {HEADER: schema, **(own_options.get("headers") or {})}} if schema else {}


def bind_context(function: Callable[[], Any]) -> Callable[[], Any]:
    """Return a function that calls this one with the tenant and the context variables that are active now."""
    if (tenant := getattr(connections[DEFAULT_DB_ALIAS], "tenant", None)) is not None:
        function = partial(_call_as, tenant, function)
    return partial(copy_context().run, function)


def _call_as(tenant: object, function: Callable[[], Any]) -> Any:
    connection: Any = connections[DEFAULT_DB_ALIAS]
    previous = connection.tenant
    connection.set_tenant(tenant)
    try:
        return function()
    finally:
        connection.set_tenant(previous)
