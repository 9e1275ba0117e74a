"""Passes on the schema of tenant-schemas-celery where the library cannot.

The library gives each call the schema that is active when the call is sent. Celery sends a later step from the worker
that ran the step before it, and a retry or a replacement from inside `retry()` or `replace()`. Here, a later step is
enqueued in advance, with the schema of the call before it. It changes to another schema when it starts if that task, or
its retry or replacement, has ended there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextvars import copy_context
from typing import TYPE_CHECKING, Any

from django.db import DEFAULT_DB_ALIAS, connections

from django_dhara.contrib.celery import _lookup, _metadata, _notes

if TYPE_CHECKING:
    from django_dhara.contrib.celery._request import Context
    from django_dhara.run.context import Context as RunContext

#: The header in which the library stores the name of the schema.
HEADER = "_schema_name"


def get_schema(options: Mapping[str, Any]) -> str | None:
    """Return the schema that a call's options, or a stored request, name."""
    return (options.get("headers") or {}).get(HEADER)


def _get_stored_schema(metadata: Mapping[str, Any]) -> str | None:
    return get_schema(_metadata.get_section(metadata, _metadata.REQUEST))


def follow_previous_task(request: Context, metadata: Mapping[str, Any]) -> None:
    """Give a later step the schema in which the task before it has ended."""
    source = _metadata.get_section(metadata, _metadata.FLOW).get("schema_source")
    previous = _lookup.find_row(source) if source else None
    for task in [*_lookup.iter_successors(previous, skip_pruned=True)][-1:] if previous else ():
        if schema := _notes.get_note(task).get("schema") or _get_stored_schema(_metadata.get_metadata(task)):
            request.update({HEADER: schema}, headers={**(request.headers or {}), HEADER: schema})


def note_final_schema(context: RunContext, metadata: Mapping[str, Any]) -> None:
    """Tell the next task if this run has ended in another schema than it was enqueued with."""
    stored = _get_stored_schema(metadata)
    if stored and (active := getattr(connections[DEFAULT_DB_ALIAS], "schema_name", stored)) != stored:
        _notes.save_note(context, schema=active)


def capture_context() -> Callable[[Callable[[], Any]], Any]:
    """Return a function that calls another one with the tenant and the context variables that are active now."""
    context, tenant = copy_context(), getattr(connections[DEFAULT_DB_ALIAS], "tenant", None)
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
