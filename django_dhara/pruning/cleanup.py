"""Deletes the steps and the logs of tasks that have been deleted or erased."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.models.logs import IS_WARNING, WARNING_MESSAGE

#: The maximum number of rows that one statement deletes.
BATCH = 5000

_DELETE = f"""/* dhara:delete_{{noun}}s */
WITH gone AS (
    DELETE FROM dhara_{{noun}} WHERE ctid = ANY (ARRAY(
        SELECT own.* FROM unnest(%(id)s::uuid[]) AS given(id) CROSS JOIN LATERAL (
            SELECT ctid FROM dhara_{{noun}} WHERE task_id = given.id AND NOT {{is_kept}} FOR UPDATE SKIP LOCKED) AS own
        LIMIT {BATCH}))
    RETURNING 1
)
SELECT count(*) FROM gone
"""

#: Lists the next tasks that have rows, with one index lookup for each, and whether their rows are to be deleted.
_OWNERS = """/* dhara:{noun}_owners */
WITH RECURSIVE owner(id) AS (
    (SELECT task_id FROM dhara_{noun} WHERE task_id > %(after)s::uuid ORDER BY task_id LIMIT 1)
    UNION ALL
    SELECT (SELECT task_id FROM dhara_{noun} WHERE task_id > owner.id ORDER BY task_id LIMIT 1)
    FROM owner WHERE id IS NOT NULL
)
SELECT id, coalesce((SELECT coalesce(metadata #> '{{dhara.options,erased}}' = 'true', false)
                     FROM dhara_task WHERE id = owner.id), true)
FROM owner WHERE id IS NOT NULL LIMIT %(limit)s
"""


class TaskTable(NamedTuple):
    """The table `dhara_<noun>`, whose rows belong to tasks."""

    noun: str
    #: An SQL condition for the rows that stay when their task is erased.
    is_kept: str = "false"

    def delete(self, execute: Execute, ids: Sequence[UUID]) -> int:
        """Delete one batch of these tasks' rows, and return their number."""
        if not ids:
            return 0
        return int(execute(_DELETE.format(noun=self.noun, is_kept=self.is_kept), {"id": array(ids)})[0][0])


#: Erasing only empties a warning's message. If one arrives at that very moment and keeps its message, it is deleted.
_IS_KEPT_WARNING = f"""({IS_WARNING} AND (
    SELECT {WARNING_MESSAGE} = '' OR metadata #> '{{dhara.options,erased}}' = 'false'
    FROM dhara_task WHERE id = given.id) IS TRUE)"""
STEPS, LOGS = TaskTable("step"), TaskTable("log", _IS_KEPT_WARNING)


def delete_steps_and_logs(execute: Execute, ids: Sequence[UUID]) -> None:
    """Delete the logs of these tasks, and one batch of their steps. `Orphans` deletes the remaining steps."""
    STEPS.delete(execute, ids)
    while LOGS.delete(execute, ids) >= BATCH:
        pass


class Orphans:
    """A pruning job for steps or logs that have outlived their task.

    They remain if a task had very many steps, if a message or a log arrived just as its task was deleted, or if the
    task was deleted by hand. Each round of pruning checks one batch of tasks, and goes on only while it finds orphans.

    Args:
        batch: the number of tasks to check at once. It is returned if the job should be called again.
        is_thorough: check all tasks in each round.
    """

    def __init__(self, table: TaskTable, batch: int, *, is_thorough: bool = False) -> None:
        self._table, self._batch, self._is_thorough, self._after = table, batch, is_thorough, UUID(int=0)

    def __call__(self, execute: Execute) -> int:
        statement, parameters = _OWNERS.format(noun=self._table.noun), {"after": self._after, "limit": self._batch}
        rows = execute(statement, parameters)
        orphans = [id_ for id_, is_orphan in rows if is_orphan]
        if (deleted := self._table.delete(execute, orphans)) >= BATCH:
            return self._batch
        has_more = len(rows) == self._batch
        self._after = rows[-1][0] if has_more else UUID(int=0)
        return self._batch if has_more and (deleted or self._is_thorough) else 0
