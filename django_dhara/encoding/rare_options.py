"""Options that few tasks have. They are stored in the metadata, so that other tasks pay for no column."""

from __future__ import annotations

import json
from typing import Any

from django_dhara.encoding.payload import OPTIONS_KEY

NAMES = ("max_lost", "soft_timeout")


def added(metadata: str | None, task: object) -> str | None:
    """The JSON text of a task's metadata, with these options if it has any."""
    options = {name: value for name in NAMES if (value := getattr(task, name, None)) is not None}
    if not options:
        return metadata
    return json.dumps({**json.loads(metadata or "{}"), OPTIONS_KEY: options}, ensure_ascii=False)


def read(metadata: str | None, name: str) -> float | None:
    """One of them from the JSON text of a row's metadata. None if it is not set, or is no positive number."""
    if not metadata or OPTIONS_KEY not in metadata:
        return None
    try:
        value: Any = json.loads(metadata)[OPTIONS_KEY][name]
        return float(value) if value > 0 else None
    except (ArithmeticError, LookupError, RecursionError, TypeError, ValueError):  # any program may write rows
        return None


def is_last_loss(row: str) -> str:
    """SQL: does another lost run make this task DEAD? It compares jsonb, since a cast could fail for all other rows."""
    return f"""coalesce(
        CASE WHEN {row}.metadata IS NOT NULL
             THEN to_jsonb({row}.lost + 1) >= {row}.metadata #> ARRAY['{OPTIONS_KEY}', 'max_lost'] END,
        {row}.max_attempts = 1 OR {row}.lost + 1 >= %(max_lost)s::int)"""
