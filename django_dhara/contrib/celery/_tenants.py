"""Passes on the schema of tenant-schemas-celery where the library cannot.

The library gives each call the schema that is active when the call is sent. Celery sends a later step from the worker
that ran the step before it. Here, a later step is enqueued in advance, with the schema of the call before it. A run
that ends in another schema therefore writes that schema to the steps that wait for it, and they pass it on in turn.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextvars import copy_context
from dataclasses import replace
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, connections

from django_dhara.contrib.celery import _graph, _lookup, _metadata
from django_dhara.contrib.celery._metadata import FLOW, REQUEST

if TYPE_CHECKING:
    from django_dhara.contrib.celery._request import Context

#: The header in which the library stores the name of the schema.
HEADER = "_schema_name"


def get_schema(options: Mapping[str, Any]) -> str | None:
    """Return the schema that a call's options, or a stored request, name."""
    return (options.get("headers") or {}).get(HEADER)


def get_active_schema() -> str | None:
    return getattr(connections[DEFAULT_DB_ALIAS], "schema_name", None)


def pass_on(request: Context, schema: str | None) -> None:
    """Give this schema to the tasks that wait for the run, except those that were called with a schema of their own."""
    context = request.dhara
    assert context is not None
    stored = get_schema(_metadata.get_section(context.metadata, REQUEST))
    may_differ = context.lease > 1 or _metadata.get_section(context.metadata, FLOW).get("passes_schema")
    if not (schema and stored and (schema != stored or may_differ)):
        return
    followers = _graph.find_followers(context.task_result.id, request.id, ("body", *_metadata.FOLLOWERS))
    for id_, metadata in followers.items():
        if metadata[FLOW].get("inherits_schema") and get_schema(metadata[REQUEST]) != schema:
            attributes = metadata[REQUEST] | {"headers": metadata[REQUEST]["headers"] | {HEADER: schema}}
            _store_metadata(id_, metadata | {REQUEST: attributes, FLOW: metadata[FLOW] | {"passes_schema": True}})


def _store_metadata(task: UUID, metadata: dict[str, Any]) -> None:
    if _lookup.uses_database():
        _lookup.task_queryset().filter(id=task, attempted_at=None).update(metadata=metadata)
    else:
        entry = _lookup.memory_store().find(task)
        entry.claim = replace(entry.claim, metadata=json.dumps(metadata))


def capture_context() -> Callable[[Callable[[], Any]], Any]:
    """Return a function that calls another one with the tenant and the context variables that are active now.

    Celery sends a retry or a replacement from inside `retry()` or `replace()`. Here, it is sent when the run ends.
    """
    connection: Any = connections[DEFAULT_DB_ALIAS]
    context, tenant = copy_context(), connection.tenant if hasattr(connection, "set_tenant") else None
    return lambda function: context.run(_call_as, tenant, function)


def _call_as(tenant: object, function: Callable[[], Any]) -> Any:
    if tenant is None:
        return function()
    connection: Any = connections[DEFAULT_DB_ALIAS]
    previous = connection.tenant
    connection.set_tenant(tenant)
    try:
        return function()
    finally:
        connection.set_tenant(previous)
