"""Passes on the schema of tenant-schemas-celery where the library cannot.

The library gives each call the schema that is active when the call is sent. Celery sends a later step from the worker
that ran the step before it, and a replacement from inside `replace()`. Here, both are enqueued at another moment.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from django.db import connection

#: The header in which the library stores the name of the schema.
HEADER = "_schema_name"


def get_active_schema(task: object) -> str | None:
    return getattr(connection, "schema_name", None) if hasattr(task, "tenant_databases") else None


def options_for(schema: str | None, own_options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that make a call run in this schema, unless its own options name another."""
    return {"headers": {HEADER: schema, **(own_options.get("headers") or {})}} if schema else {}
