"""The statements that a worker sends during a run: they record its start, renew its lease, and store its progress.

Each statement checks the lease number, and changes nothing if the run has lost its lease.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.lifecycle.own_runs import lock_runs_sql

#: In a task's first run, `started_at` equals `attempted_at`. That also holds if this statement is repeated because its
#: response was lost.
_IS_FIRST_RUN = "task.started_at IS NOT DISTINCT FROM task.attempted_at"
_IS_EXPIRED = f"(task.expires_at <= statement_timestamp() AND {_IS_FIRST_RUN}) IS TRUE"
_SECONDS_LEFT = f"""CASE WHEN task.expires_at IS NULL OR NOT {_IS_FIRST_RUN} THEN 'infinity'::float8
    ELSE (extract(epoch FROM task.expires_at) - extract(epoch FROM held.at))::float8 END"""
_START = f"""/* dhara:start */
WITH own_run AS MATERIALIZED (
    SELECT *, 'RUNNING' AS state FROM unnest(%(id)s::uuid[], %(lease)s::bigint[]) AS own_run(id, lease)
),
held AS MATERIALIZED (
    SELECT own_run.*, CASE WHEN NOT is_refused THEN statement_timestamp() END AS at
    FROM {lock_runs_sql("own_run", columns=f"id, cancel_requested_at IS NOT NULL OR {_IS_EXPIRED} AS is_refused")}
)
UPDATE dhara_task AS task
SET attempted_at = held.at,
    started_at = CASE WHEN {_IS_FIRST_RUN} THEN held.at ELSE coalesce(task.started_at, held.at) END
FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.lease = held.lease AND task.state = held.state
RETURNING task.id, task.lease, CASE WHEN held.at IS NULL THEN 0 ELSE {_SECONDS_LEFT} END
"""


def decide_starts(execute: Execute, leases: Sequence[tuple[UUID, int]]) -> dict[tuple[UUID, int], float]:
    """Record that the functions of these runs are about to be called.

    This is only needed if `Claim.must_record_start` is true. If such a run is lost before its start is recorded, it
    does not count as an attempt. A run is refused if its task was canceled or has expired since the claim.

    Returns:
        The number of seconds within which each run may start, which is 0 if it is refused. A run is left out if it has
        lost its lease, or if its row is locked.
    """
    parameters = {"id": [id_ for id_, _ in leases], "lease": [lease for _, lease in leases]}
    return {(id_, lease): seconds for id_, lease, seconds in execute(_START, parameters)}


class Renewal(NamedTuple):
    """The result of a renewal: which leases were renewed, which were refused, and whether the worker's row exists.

    A lease that appears in neither set has not been lost. There are two possible causes. Either another transaction had
    the row locked, and the lease will be renewed next time, or the task has already completed. In the second case, the
    unchanged lease number shows that this run completed the task, either through the COMMIT of an atomic function or
    through a `settle()` call whose response has not arrived yet.
    """

    renewed: set[tuple[UUID, int]]
    refused: set[tuple[UUID, int]]
    registered: bool


#: The worker's row is skipped if another transaction has it locked. The leases could expire while waiting for it.
_HEARTBEAT = """
    UPDATE dhara_worker SET heartbeat_at = statement_timestamp()
    WHERE id = (SELECT id FROM dhara_worker WHERE id = %(worker)s FOR NO KEY UPDATE SKIP LOCKED)
"""
#: The lease backup process runs this too. It is passed as text, as that process does not import this package.
RENEW = f"""/* dhara:renew */
WITH own_run AS MATERIALIZED (
    SELECT *, 'RUNNING' AS state FROM unnest(%(id)s::uuid[], %(lease)s::bigint[]) AS own_run(id, lease)
),
held AS MATERIALIZED (SELECT own_run.* FROM {lock_runs_sql("own_run")}),
renewed AS (
    UPDATE dhara_task AS task SET lease_until = statement_timestamp() + make_interval(secs => %(seconds)s)
    FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.lease = held.lease AND task.state = held.state
    RETURNING task.id, task.lease
),
beat AS ({_HEARTBEAT})
SELECT own_run.id, own_run.lease, (own_run.id, own_run.lease) IN (SELECT id, lease FROM renewed),
       coalesce(task.state IN ('RUNNING', 'COMPLETED'), false)
FROM own_run LEFT JOIN LATERAL (
    SELECT state FROM dhara_task AS task WHERE task.id = own_run.id AND task.lease = own_run.lease OFFSET 0
) AS task ON true
UNION ALL
SELECT NULL, NULL, EXISTS (SELECT FROM dhara_worker WHERE id = %(worker)s), NULL
"""


def renew(execute: Execute, worker: UUID, leases: Sequence[tuple[UUID, int]], *, lease_seconds: float) -> Renewal:
    """Extend the leases to `lease_seconds` from now, even if they have expired.

    A run has lost its lease only if the renewal is refused.
    """
    parameters = {
        "id": [id_ for id_, _ in leases],
        "lease": [lease for _, lease in leases],
        "seconds": lease_seconds,
        "worker": worker,
    }
    renewed, refused, registered = set(), set(), False
    for id_, lease, is_renewed, is_owned in execute(RENEW, parameters):
        if id_ is None:
            registered = is_renewed
        elif is_renewed:
            renewed.add((id_, lease))
        elif not is_owned:
            refused.add((id_, lease))
    return Renewal(renewed, refused, registered)


def write_heartbeat(execute: Execute, worker: UUID) -> None:
    """Write the worker's heartbeat. This touches no task, so it works even if the tasks are locked or slow to write."""
    execute(f"/* dhara:beat */ {_HEARTBEAT}", {"worker": worker})


class Report(NamedTuple):
    """The progress and the checkpoint of a run, as JSON text. None leaves the stored value unchanged."""

    id: UUID
    lease: int
    progress: str | None
    checkpoint: str | None


_REPORT = f"""/* dhara:report */
WITH report AS MATERIALIZED (
    SELECT *, 'RUNNING' AS state
    FROM unnest(%(id)s::uuid[], %(lease)s::bigint[], %(progress)s::text[]::jsonb[], %(checkpoint)s::text[]::jsonb[])
         AS report(id, lease, progress, checkpoint)
),
held AS MATERIALIZED (SELECT report.* FROM {lock_runs_sql("report")})
UPDATE dhara_task AS task
SET progress = coalesce(held.progress, task.progress), checkpoint = coalesce(held.checkpoint, task.checkpoint)
FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.lease = held.lease AND task.state = held.state
RETURNING task.id, task.lease
"""


def store_reports(execute: Execute, reports: Sequence[Report]) -> set[tuple[UUID, int]]:
    """Store the progress and checkpoints of running tasks. Return the runs whose report was stored."""
    parameters = {
        "id": [r.id for r in reports],
        "lease": [r.lease for r in reports],
        "progress": [r.progress for r in reports],
        "checkpoint": [r.checkpoint for r in reports],
    }
    return {(id_, lease) for id_, lease in execute(_REPORT, parameters)}


_OWNED = """/* dhara:owned */
SELECT id, lease FROM dhara_task WHERE state = 'RUNNING' AND worker_id = %(worker)s
"""


def get_owned_runs(execute: Execute, worker: UUID) -> set[tuple[UUID, int]]:
    """Return all runs that the database has assigned to the worker, including claims whose response never arrived."""
    return {(id_, lease) for id_, lease in execute(_OWNED, {"worker": worker})}
