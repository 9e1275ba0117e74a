"""Passes on the schema of tenant-schemas-celery where the library cannot.

The library gives each call the schema that is active when the call is sent. Celery sends a later step from the worker
that ran the step before it. Here, a later step is enqueued in advance, with the schema of the call before it. A run
that ends in another schema therefore writes that schema to the steps that wait for it, and they pass it on in turn.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Mapping
from contextvars import copy_context
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.core.exceptions import ObjectDoesNotExist
from django.db import DEFAULT_DB_ALIAS, connections

from django_dhara.contrib.celery import _graph, _lookup, _metadata, _notes
from django_dhara.contrib.celery._metadata import FLOW, REQUEST

if TYPE_CHECKING:
    from django_dhara.contrib.celery._request import Context

#: The header in which the library stores the name of the schema.
HEADER = "_schema_name"
ALL_ROLES = ("body", *_metadata.FOLLOWERS)


def get_schema(options: Mapping[str, Any]) -> str | None:
    """Return the schema that a call's options, or a stored request, name."""
    return (options.get("headers") or {}).get(HEADER)


def get_active_schema() -> str | None:
    return getattr(connections[DEFAULT_DB_ALIAS], "schema_name", None)


def pass_on(request: Context, schema: str | None, roles: Collection[str] = ALL_ROLES) -> None:
    """Give this schema to the tasks that wait for the run, except those that were called with a schema of their own."""
    context = request.dhara
    assert context is not None
    stored = get_schema(_metadata.get_section(context.metadata, REQUEST))
    # The later tasks can also have another schema if an earlier task has changed this one's, or from an earlier run.
    was_changed = context.lease > 1 or _metadata.get_section(context.metadata, FLOW).get("schema_changed")
    has_followers = request.group or any(map(request.get, _metadata.FOLLOWERS))
    if not (schema and stored and has_followers and (schema != stored or was_changed)) or _notes.get_run(context).lost:
        return
    connection = connections[_lookup.get_backend().settings.database]
    if connection.connection is not None and not connection.in_atomic_block and not connection.is_usable():
        connection.close()  # it has broken while the function was running
    with _lookup.get_backend().atomic():
        _change_followers(context.task_result.id, request.id, roles, schema)


def _change_followers(task: str, celery_id: str, roles: Collection[str], schema: str) -> None:
    for id_, metadata in _graph.find_followers(task, celery_id, roles).items():
        attributes, flow = metadata[REQUEST], metadata[FLOW]
        if flow.get("inherits_schema") and get_schema(attributes) != schema:
            headers = attributes["headers"] | {HEADER: schema}
            changes = {REQUEST: attributes | {"headers": headers}, FLOW: flow | {"schema_changed": True}}
            _store_metadata(id_, metadata | changes)
            if flow.get("errbacks"):  # a run that is killed cannot pass its schema on
                _change_followers(str(id_), attributes.get("id", str(id_)), ["errbacks"], schema)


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


def call_in_schema_of(task: Any, metadata: Mapping[str, Any], function: Callable[[], Any]) -> Any:
    """Call a function in the schema of a stored task, whichever schema is active now."""
    schema = get_schema(_metadata.get_section(metadata, REQUEST))
    if schema in (None, get_active_schema()) or not hasattr(task, "get_tenant_for_schema"):
        return function()
    try:
        tenant = task.get_tenant_for_schema(schema)
    except ObjectDoesNotExist:  # the public schema need not have a row
        tenant = SimpleNamespace(schema_name=schema)
    return _call_as(tenant, function)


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
