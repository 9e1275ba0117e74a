"""Repeats claims that a server crash has undone, which can only happen without `DURABLE_CLAIMS`.

Such a task is PENDING again while its function runs, and the next claim gets the same number for its lease. That is why
settling a run also checks the worker's id.
"""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.claim import start_run_sql

#: Unique tasks are not reclaimed: an enqueue may have been deduplicated against the task meanwhile, and relies on it
#: starting after that enqueue commits. Tasks that were postponed are not reclaimed either. In both cases the lease
#: number skips that of the old run, because the same worker may claim the task next.
#:
#: If a task is waiting again after a run with this lease number, its row does not show which worker ran it. The run is
#: assumed to be another worker's.
_RECLAIM = f"""/* dhara:reclaim */
WITH mine AS MATERIALIZED (
    SELECT *, 'PENDING' AS state FROM unnest(%(id)s::uuid[], %(number)s::bigint[]) AS mine(id, lease)
),
undone AS MATERIALIZED (
    SELECT task.id FROM dhara_task AS task JOIN mine ON task.id = mine.id AND task.lease = mine.lease - 1
    WHERE task.state = mine.state FOR NO KEY UPDATE OF task SKIP LOCKED
),
chosen AS MATERIALIZED (
    SELECT id FROM dhara_task AS task
    WHERE id = ANY (ARRAY(SELECT id FROM undone)) AND run_at <= statement_timestamp()
      AND NOT EXISTS (SELECT FROM dhara_unique WHERE task_id = task.id)
    FOR UPDATE SKIP LOCKED
),
skipped AS (UPDATE dhara_task SET lease = lease + 2 WHERE id = ANY (ARRAY(TABLE undone EXCEPT TABLE chosen))),
claimed AS ({start_run_sql(with_contents=False)})
SELECT mine.id, mine.lease FROM mine JOIN dhara_task AS task USING (id)
WHERE mine.id NOT IN (SELECT id FROM chosen) AND task.worker_id IS DISTINCT FROM %(worker)s
"""


def reclaim(
    execute: Execute, worker: UUID, leases: Sequence[tuple[UUID, int]], *, lease_seconds: float, max_lost: int
) -> set[tuple[UUID, int]]:
    """Repeat a worker's claims that a crash has undone. Return the runs that could not be reclaimed."""
    mine = {"id": array([id_ for id_, _ in leases]), "number": array([number for _, number in leases])}
    return set(execute(_RECLAIM, {**mine, "worker": worker, "lease": lease_seconds, "max_lost": max_lost}))
