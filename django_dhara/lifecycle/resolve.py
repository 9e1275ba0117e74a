"""Marks a dead task as *resolved* once a copy of it has completed, so that it no longer counts as a problem.

The mark is a prefix of the task's `error_fingerprint`. That column is in the index of dead tasks, so counting the
unresolved ones still needs no table rows. The mark outlasts the copy, and is removed if the task is retried.

A worker sets the mark right after it has settled a copy. It may crash in between, and table formats 1 to 3 have no
marks, so the mark is also set before a copy is deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.link_sql import NOT_COMPLETED
from django_dhara.database.sql import Execute, array
from django_dhara.models.tasks import IS_UNRESOLVED
from django_dhara.states import RESOLVED

#: The start of the idempotency key of a copy, and of a task that was run by hand.
COPY_OF, BY_HAND = "copy of ", "by hand "
#: SQL condition: the row `task` is a copy of its parent, from "Retry as new" or "Edit and run again".
IS_COPY = f"(task.parent_id IS NOT NULL AND left(task.idempotency_key, {len(COPY_OF)}) IN ('{COPY_OF}', '{BY_HAND}'))"

#: Keeps the statement short if an original has called very many tasks. The others stay among the dead letters.
_MAX_RESOLVED = 20_000
#: SQL condition: the owner of the row `link` still waits for its upstream task.
_WAITS = """(kind = 'PART' OR kind = 'CALL' AND argument IS NOT NULL
    OR (SELECT state = 'HELD' AND awaits IS NOT NULL FROM dhara_task WHERE id = link.owner_id))"""
#: `original` also follows copies of copies. `replaced` adds the tasks that they have called. It leaves out subtasks,
#: because the copy may have found no reason to add those again. A task remains a problem if it has died since it was
#: copied, or if another task still waits for it.
_RESOLVE = f"""/* dhara:resolve */
WITH RECURSIVE original(id, copied_at) AS (
    SELECT parent_id, enqueued_at FROM dhara_task AS task
    WHERE id = ANY (%(id)s::uuid[]) AND state || '' = 'COMPLETED' AND {IS_COPY}
    UNION
    SELECT parent.* FROM original CROSS JOIN LATERAL (
        SELECT parent_id, enqueued_at FROM dhara_task AS task WHERE id = original.id AND {IS_COPY} OFFSET 0) AS parent
),
replaced(id, copied_at) AS (
    SELECT * FROM original
    WHERE (SELECT state IN ('DEAD', 'CANCELED') AND finished_at <= copied_at FROM dhara_task WHERE id = original.id)
      AND NOT EXISTS (SELECT FROM dhara_link AS link WHERE upstream_id = original.id AND {_WAITS} OFFSET 0)
    UNION
    SELECT part.upstream_id, copied_at FROM replaced CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link
        WHERE {NOT_COMPLETED} AND owner_id = replaced.id AND kind = 'CALL' OFFSET 0) AS part
    WHERE (SELECT state IN ('DEAD', 'CANCELED') FROM dhara_task WHERE id = part.upstream_id) AND NOT EXISTS (
        SELECT FROM dhara_link AS link
        WHERE upstream_id = part.upstream_id AND owner_id <> replaced.id AND {_WAITS} OFFSET 0)
)
UPDATE dhara_task SET error_fingerprint = concat('{RESOLVED}', error_fingerprint) WHERE id = ANY (ARRAY(
    SELECT dead.id FROM (SELECT * FROM replaced LIMIT {_MAX_RESOLVED}) AS replaced CROSS JOIN LATERAL (
        SELECT id FROM dhara_task
        WHERE id = replaced.id AND coalesce(state = 'DEAD' AND finished_at <= copied_at, false) AND {IS_UNRESOLVED}
        FOR NO KEY UPDATE SKIP LOCKED) AS dead))
RETURNING id
"""


def resolve_originals(execute: Execute, ids: Sequence[UUID] | str) -> None:
    """For each of these tasks that is a completed copy, mark its dead originals and their called tasks as resolved."""
    if ids:
        execute(_RESOLVE, {"id": ids if isinstance(ids, str) else array(ids)})
