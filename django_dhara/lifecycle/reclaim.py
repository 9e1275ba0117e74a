"""Restores claims that were lost in a database crash, which can only happen if `DURABLE_CLAIMS` is off.

After such a crash the task is PENDING again although its function is still running, and the next claim reuses the same
lease number. The lease number alone then cannot identify the run, so settling a run also checks the worker's id.
"""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.claim import start_run_sql
from django_dhara.lifecycle.own_runs import lock_runs_sql

#: Restores lost claims, with two exceptions. A unique task is not restored, because a new call may have been
#: deduplicated against it in the meantime, and that caller expects the task to start only after the caller's commit. A
#: task that has been postponed is not restored either. In both cases the task's lease number is advanced past the old
#: run's number, so that the two runs can be distinguished even if the same worker claims the task again.
#:
#: If the task has been claimed again with this lease number and is already back in the queue, its row does not show
#: which worker ran it. The statement assumes that it was another worker.
_RECLAIM = f"""/* dhara:reclaim */
WITH own_run AS MATERIALIZED (SELECT * FROM unnest(%(id)s::uuid[], %(number)s::bigint[]) AS own_run(id, lease)),
unclaimed AS MATERIALIZED (SELECT id, lease - 1 AS lease, 'PENDING' AS state FROM own_run),
undone AS MATERIALIZED (SELECT id FROM {lock_runs_sql("unclaimed")}),
chosen AS MATERIALIZED (
    SELECT id FROM dhara_task AS task
    WHERE id = ANY (ARRAY(SELECT id FROM undone)) AND run_at <= statement_timestamp()
      AND NOT EXISTS (SELECT FROM dhara_unique WHERE task_id = task.id)
    FOR UPDATE SKIP LOCKED
),
skipped AS (UPDATE dhara_task SET lease = lease + 2 WHERE id = ANY (ARRAY(TABLE undone EXCEPT TABLE chosen))),
claimed AS ({start_run_sql(with_contents=False)})
SELECT own_run.id, own_run.lease FROM own_run
CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = own_run.id OFFSET 0) AS task
WHERE own_run.id NOT IN (SELECT id FROM chosen) AND task.worker_id IS DISTINCT FROM %(worker)s
"""


def reclaim(
    execute: Execute, worker: UUID, leases: Sequence[tuple[UUID, int]], *, lease_seconds: float, max_lost: int
) -> set[tuple[UUID, int]]:
    """Restore a worker's claims that were lost in a database crash. Return the runs that could not be restored."""
    parameters = {"id": array([id_ for id_, _ in leases]), "number": array([number for _, number in leases])}
    return set(execute(_RECLAIM, {**parameters, "worker": worker, "lease": lease_seconds, "max_lost": max_lost}))
