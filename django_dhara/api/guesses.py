"""Keeps callers from finding a redacted argument by trial and error.

A request that reuses an idempotency key succeeds only if it has the same arguments, so each one tests a guess.
"""

from __future__ import annotations

from collections.abc import Sequence

from django_dhara.access import redaction
from django_dhara.api.problems import Problem
from django_dhara.database import sql
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.rare_options import with_option_sql
from django_dhara.tasks import Call, registry
from django_dhara.tasks.backends import backend_of

#: After this many conflicts, the API refuses a key whatever the arguments are.
MAX_CONFLICTS = 10

_CONFLICTS = f"coalesce((metadata #>> ARRAY['{OPTIONS_KEY}', 'conflicts'])::int, 0)"
_COUNT = f"""/* dhara:count_conflict */
UPDATE dhara_task SET metadata = {with_option_sql("metadata", "conflicts", f"{_CONFLICTS} + 1")} WHERE id = %(id)s"""
_EXHAUSTED = f"""/* dhara:exhausted_keys */
SELECT key FROM unnest(%(function)s::text[], %(key)s::text[]) AS given(function, key)
WHERE (SELECT {_CONFLICTS} FROM dhara_task WHERE function = given.function AND idempotency_key = key)
      >= {MAX_CONFLICTS}"""


def count_conflict(database: str, task: object) -> None:
    if redaction.is_redacting():
        sql.on(database)(_COUNT, {"id": task})


def refuse_exhausted_keys(calls: Sequence[Call], field: str) -> None:
    """Raise `Problem` if the key of a call has had too many conflicts. All calls must have the same backend."""
    keys = [
        (name, key)
        for call in calls
        if (key := getattr(call.task, "idempotency_key", None))
        for name in registry.names_of(call.task)
    ]
    if keys and redaction.is_redacting():
        parameters = {"function": [name for name, _ in keys], "key": [key for _, key in keys]}
        for (key,) in sql.on(backend_of(calls[0].task).settings.database)(_EXHAUSTED, parameters):
            detail = f"idempotency_key {key!r} is in use, and was sent with other arguments too often."
            raise Problem("idempotency-conflict", detail, field=field)
