"""Keeps callers from finding a redacted or erased argument by trial and error.

A request that reuses an idempotency key succeeds only if it has the same arguments, so each one tests a guess.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from django_dhara.access import redaction
from django_dhara.api import decision
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.database import sql
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.stored_options import IS_ERASED, with_option_sql
from django_dhara.tasks import Call, registry, scopes
from django_dhara.tasks.backends import backend_of

#: After this many conflicts, the API refuses a key whatever the arguments are.
MAX_CONFLICTS = 10

_CONFLICTS = f"coalesce((metadata #>> ARRAY['{OPTIONS_KEY}', 'conflicts'])::int, 0)"
_COUNT = f"""/* dhara:count_conflict */
UPDATE dhara_task SET metadata = {with_option_sql("metadata", "conflicts", f"{_CONFLICTS} + 1")}
WHERE id = %(id)s AND (%(is_redacted)s OR metadata -> '{OPTIONS_KEY}' -> '{IS_ERASED}' = 'true')"""
_OWNERS = f"""/* dhara:key_owners */
SELECT position, key, metadata, queue, conflicts
FROM unnest(%(position)s::int[], %(function)s::text[], %(key)s::text[]) AS given(position, function, key), LATERAL (
    SELECT metadata::text, queue, {_CONFLICTS} AS conflicts FROM dhara_task
    WHERE function = given.function AND idempotency_key = given.key OFFSET 0) AS task
ORDER BY position"""


def count_conflict(database: str, row: Any) -> None:
    is_redacted = redaction.redact_arguments(row.function, row.payload_text, row.layout).is_redacted
    sql.on(database)(_COUNT, {"id": row.id, "is_redacted": is_redacted})


def refuse_guesses(calls: Sequence[Call], caller: Caller, field: str) -> None:
    """Before arguments are compared, refuse a key that has had too many conflicts, or whose task is in another queue.

    Args:
        calls: calls with the same backend.
        field: the field of the key, with `{}` for the position of its call.
    """
    given = {position: key for position, call in enumerate(calls) if (key := getattr(call.task, "idempotency_key", ""))}
    hidden = {position for position in given if _has_hidden_arguments(calls[position])}
    if not (given and (caller.queues or hidden)):
        return
    options = backend_of(calls[0].task).settings
    scope_at = {position: scopes.caller_scope(calls[position].task, options) for position in given}
    keys = [
        (position, name, stored_key)
        for position, key in given.items()
        for name in registry.names_of(calls[position].task)
        for stored_key in scopes.stored_forms(key, scope_at[position])
    ]
    parameters = dict(zip(("position", "function", "key"), map(list, zip(*keys, strict=True)), strict=True))
    for position, stored_key, metadata, queue, conflicts in sql.on(options.database)(_OWNERS, parameters):
        if not scopes.is_in(scope_at[position], stored_key, metadata):
            continue
        decision.require(caller, queue, key_conflict_error(field.format(position)))
        if conflicts >= MAX_CONFLICTS and position in hidden:
            detail = "A task with this key exists, and the key was sent with other arguments too often."
            raise Problem("idempotency-conflict", detail, field=field.format(position))


def _has_hidden_arguments(call: Call) -> bool:
    is_erased = getattr(call.task, "erase", False)
    return is_erased or redaction.applies_to(call.task.module_path, repr((call.args, call.kwargs)))


def key_conflict_error(field: str) -> Problem:
    """Return the error for a call whose key belongs to a task that the caller may not access."""
    detail = "The task with this key is in a queue that this token cannot access, or has just been deleted."
    return Problem("idempotency-conflict", detail, field=field)
