"""Deletes the steps of tasks that have been deleted or erased."""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.waits import has_table

#: The maximum number of steps that one statement deletes.
BATCH = 5000

_DELETE = f"""/* dhara:delete_steps */
WITH gone AS (
    DELETE FROM dhara_step WHERE ctid = ANY (ARRAY(
        SELECT step.* FROM unnest(%(id)s::uuid[]) AS given(id) CROSS JOIN LATERAL (
            SELECT ctid FROM dhara_step WHERE task_id = given.id FOR UPDATE SKIP LOCKED) AS step
        LIMIT {BATCH}))
    RETURNING 1
)
SELECT count(*) FROM gone
"""


def delete_steps(execute: Execute, ids: Sequence[UUID]) -> bool:
    """Delete one batch of these tasks' steps, and return whether more may remain. `OrphanedSteps` deletes the rest."""
    return bool(ids) and has_table(execute) and execute(_DELETE, {"id": array(ids)})[0][0] >= BATCH


#: Lists the next tasks that have steps, with one index lookup for each, and whether their steps are to be deleted.
_OWNERS = """/* dhara:step_owners */
WITH RECURSIVE owner(id) AS (
    (SELECT task_id FROM dhara_step WHERE task_id > %(after)s::uuid ORDER BY task_id LIMIT 1)
    UNION ALL
    SELECT (SELECT task_id FROM dhara_step WHERE task_id > owner.id ORDER BY task_id LIMIT 1)
    FROM owner WHERE id IS NOT NULL
)
SELECT id, coalesce((SELECT coalesce(metadata #> '{dhara.options,erased}' = 'true', false)
                     FROM dhara_task WHERE id = owner.id), true)
FROM owner WHERE id IS NOT NULL LIMIT %(limit)s
"""


class OrphanedSteps:
    """A pruning job for steps that have outlived their task.

    They remain if a task had very many steps, if a message arrived just as its task was deleted, or if an earlier
    release deleted the task. Each round of pruning checks one batch of tasks, and goes on only while it finds orphans.

    Args:
        batch: the number of tasks to check at once. It is returned if the job should be called again.
        is_thorough: check all tasks in each round.
    """

    def __init__(self, batch: int, *, is_thorough: bool = False) -> None:
        self._batch, self._is_thorough, self._after = batch, is_thorough, UUID(int=0)

    def __call__(self, execute: Execute) -> int:
        rows = execute(_OWNERS, {"after": self._after, "limit": self._batch}) if has_table(execute) else []
        orphans = [id_ for id_, is_orphan in rows if is_orphan]
        if delete_steps(execute, orphans):
            return self._batch
        has_more = len(rows) == self._batch
        self._after = rows[-1][0] if has_more else UUID(int=0)
        return self._batch if has_more and (orphans or self._is_thorough) else 0
