"""Claims that a crash of the server has undone, which is possible only without `DURABLE_CLAIMS`.

Such a task is PENDING again while its function runs, and the next claim gets the same number for its lease. That is why
a settle also compares the worker.
"""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.claim import start_of_run

#: A unique task is skipped: an enqueue may have met it meanwhile, and counts on a start after its own commit. So is one
#: that was put off. Their leases skip the number of the old run, since the same worker may claim them next.
#:
#: A task that waits again after a run with this number does not show whose run that was. It counts as another's.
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
claimed AS ({start_of_run(with_contents=False)})
SELECT mine.id, mine.lease FROM mine JOIN dhara_task AS task USING (id)
WHERE mine.id NOT IN (SELECT id FROM chosen) AND task.worker_id IS DISTINCT FROM %(worker)s
"""


def reclaim(
    execute: Execute, worker: UUID, leases: Sequence[tuple[UUID, int]], *, lease_seconds: float, max_lost: int
) -> set[tuple[UUID, int]]:
    """pending -> running: repeat a worker's claims that were undone. Returns the runs for which it is too late."""
    mine = {"id": array([id_ for id_, _ in leases]), "number": array([number for _, number in leases])}
    return set(execute(_RECLAIM, {**mine, "worker": worker, "lease": lease_seconds, "max_lost": max_lost}))
