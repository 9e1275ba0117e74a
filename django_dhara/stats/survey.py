"""Shares the result of one complete scan of the waiting and running tasks, while such scans are slow.

Under an old snapshot, the indexes of those tasks keep an entry for every task that has run since. One process then
scans them now and then, and the others read only what the *survey* points to. `maintenance/surveyor.py` decides when.
"""

from __future__ import annotations

import json
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.models import WAITING

#: With fewer dead rows than this, a scan is quick, and no survey is made or used.
MIN_DEAD_ROWS = 50_000
#: Nor is a survey stored unless a snapshot is at least this many transactions old.
MIN_SNAPSHOT_AGE = 200
#: The maximum number of (queue, priority) combinations to scan. It also limits how many paused queues are read.
KNOWN_LANES = 10_000
#: A lane's position is at least this old, so that it covers tasks whose transactions have not committed yet.
LATE_SECONDS = 60
#: A survey does not cover the indexes of held, failed and expiring tasks. While there is one, frequent work that reads
#: them pauses for this multiple of its duration, but no longer than this.
UNCOVERED_RATIO, MAX_UNCOVERED_SECONDS = 100, 60.0
_SCAN_ID = UUID(int=0)

#: A recursive CTE that selects the first waiting task of each lane. Like a claim, it needs only one index lookup per
#: lane. If there are hundreds, most have few tasks, so each further lookup reads fifty tasks and finds several lanes.
#: The recursive part uses `backend <=`, because with `backend =` PostgreSQL would restart the index scan at every step.
#: This is raw SQL because the ORM has no WITH RECURSIVE.
LANES_CTE = f"""lane AS (
    (SELECT backend, queue, priority, run_at, id, true AS is_last, 1 AS step FROM dhara_task
     WHERE {WAITING} AND (%(backend)s::text IS NULL OR backend = %(backend)s)
     ORDER BY backend, queue, priority, run_at LIMIT 1)
    UNION ALL
    SELECT following.*, lane.step + 1 FROM lane CROSS JOIN LATERAL (
        SELECT *, lead(id) OVER (ORDER BY backend, queue, priority) IS NULL FROM (
            SELECT DISTINCT ON (backend, queue, priority) * FROM (
                SELECT backend, queue, priority, run_at, id FROM dhara_task
                WHERE {WAITING} AND (backend, queue, priority) > (lane.backend, lane.queue, lane.priority)
                  AND (%(backend)s::text IS NULL OR backend <= %(backend)s)
                ORDER BY backend, queue, priority, run_at LIMIT CASE WHEN lane.step < 200 THEN 1 ELSE 50 END) AS few
            ORDER BY backend, queue, priority, run_at) AS first) AS following
    WHERE lane.is_last
)"""
#: The latest position that anyone has reported for each lane, unless an earlier first task is still waiting.
_POSITIONS = """(
    SELECT backend, queue, priority,
           least(max(run_at), min((SELECT run_at FROM dhara_task WHERE id = lane.id AND state = 'PENDING'))) AS run_at
    FROM jsonb_to_recordset(%(lanes)s::jsonb)
         AS lane(backend text, queue text, priority int2, run_at timestamptz, id uuid)
    GROUP BY backend, queue, priority) AS known"""
#: Like `LANES_CTE`, but it reads only the lanes of a survey, each from its position.
SURVEYED_LANES_CTE = f"""lane AS (
    SELECT first.* FROM {_POSITIONS} CROSS JOIN LATERAL (
        SELECT backend, queue, priority, run_at, id FROM dhara_task
        WHERE {WAITING} AND (backend, queue, priority) = (known.backend, known.queue, known.priority)
          AND run_at >= known.run_at
        ORDER BY backend, queue, priority, run_at LIMIT 1) AS first
    WHERE %(backend)s::text IS NULL OR known.backend = %(backend)s
)"""


class Survey(NamedTuple):
    #: JSON with the positions in each lane before which the scan, or a worker's claim, found no waiting task.
    lanes: str
    #: The number of running tasks by worker, as the worker has last reported it, or else as the scan has found it.
    running: dict[UUID, int]
    #: The workers that had an expired lease.
    overdue: list[str]
    #: The seconds between two scans.
    pause: float


_IS_NEEDED = """/* dhara:has_dead_rows */
SELECT has_table_privilege('dhara_survey', 'SELECT')
       AND pg_stat_get_dead_tuples('dhara_task'::regclass) >= %(rows)s"""
#: Without a live worker, the survey is not kept up, and would hide a backlog in a new lane.
_READ = """/* dhara:read_survey */
SELECT id, value::text FROM dhara_survey
WHERE statement_timestamp() BETWEEN stored_at AND stored_at + make_interval(secs => valid_seconds)
  AND EXISTS (SELECT FROM dhara_worker WHERE stopped_at IS NULL
              AND heartbeat_at >= statement_timestamp() - make_interval(secs => lease_seconds))"""


def is_needed(execute: Execute) -> bool:
    """Return whether the task table has many dead rows, and this role may read the surveys."""
    return bool(execute(_IS_NEEDED, {"rows": MIN_DEAD_ROWS})[0][0])


def read(execute: Execute) -> Survey | None:
    """Return the current survey. Usually there is none, and the caller reads the whole index."""
    values = {id_: json.loads(value) for id_, value in execute(_READ, {})} if is_needed(execute) else {}
    if not (found := values.pop(_SCAN_ID, None)):
        return None
    running = {UUID(worker): count for worker, count in found["running"].items()}
    running |= {worker: report["running"] for worker, report in values.items()}
    lanes = [lane for report in (found, *values.values()) for lane in report["lanes"]]
    return Survey(json.dumps(lanes), running, found["overdue"], found["pause"])


def pause_after(seconds: float) -> float:
    """Return how long to pause after work that the survey does not cover, given the work's duration."""
    return min(seconds * UNCOVERED_RATIO, MAX_UNCOVERED_SECONDS)


#: A lane whose tasks start at once is empty at nearly every scan, so the lanes of recent tasks are included too.
_SCAN = f"""/* dhara:survey */
WITH RECURSIVE {LANES_CTE},
position AS (
    SELECT backend, queue, priority, least(min(run_at), statement_timestamp() - interval '{LATE_SECONDS} s') AS run_at,
           min(id::text) AS id
    FROM ((SELECT backend, queue, priority, run_at, id FROM lane LIMIT {KNOWN_LANES})
          UNION ALL SELECT backend, queue, priority, NULL, NULL FROM {_POSITIONS}
          UNION ALL (SELECT backend, queue, priority, NULL, NULL FROM dhara_task
                     WHERE state = 'COMPLETED' AND finished_at IS NOT NULL
                     ORDER BY finished_at DESC LIMIT 1000)) AS found
    GROUP BY backend, queue, priority ORDER BY 4 LIMIT {KNOWN_LANES}
),
worker AS (
    SELECT worker_id AS id, count(*) AS runs, min(lease_until) < statement_timestamp() AS is_overdue
    FROM dhara_task WHERE state = 'RUNNING' GROUP BY worker_id
)
SELECT jsonb_build_object(
    'lanes', (SELECT coalesce(jsonb_agg(position), '[]') FROM position),
    'running', (SELECT coalesce(jsonb_object_agg(id, runs), '{{}}') FROM worker),
    'overdue', ARRAY(SELECT id FROM worker WHERE is_overdue))::text,
    date_part('epoch', clock_timestamp() - statement_timestamp())
"""
_STORE = """/* dhara:store_survey */
INSERT INTO dhara_survey (id, value, stored_at, valid_seconds)
VALUES (%(id)s, %(value)s::jsonb, statement_timestamp(), %(seconds)s)
ON CONFLICT (id) DO UPDATE SET (value, stored_at, valid_seconds) = (excluded.value, excluded.stored_at, %(seconds)s)"""
_DELETE_OUTDATED = """/* dhara:prune_surveys */
DELETE FROM dhara_survey WHERE id = ANY (ARRAY(
    SELECT id FROM dhara_survey WHERE stored_at < statement_timestamp() - make_interval(secs => valid_seconds)
    FOR UPDATE SKIP LOCKED))"""


def scan(execute: Execute, previous: Survey | None) -> tuple[str, float]:
    """Read both indexes completely. Return the result for `store()`, and the seconds that the server has needed."""
    [(result, seconds)] = execute(_SCAN, {"backend": None, "lanes": previous.lanes if previous else "[]"})
    return result, seconds


_OLDEST_SNAPSHOT = """/* dhara:oldest_snapshot */
SELECT greatest((SELECT max(greatest(age(backend_xmin), age(backend_xid))) FROM pg_stat_activity),
                (SELECT max(age(transaction)) FROM pg_prepared_xacts),
                (SELECT max(age(xmin)) FROM pg_replication_slots), 0)"""


def has_old_snapshot(execute: Execute) -> bool:
    return bool(execute(_OLDEST_SNAPSHOT, {})[0][0] >= MIN_SNAPSHOT_AGE)


def store(execute: Execute, result: str, pause: float) -> None:
    """Store a scan's result until the next one is well overdue. With a pause of 0, withdraw the survey instead."""
    value = json.dumps(json.loads(result) | {"pause": pause})
    execute(_STORE, {"id": _SCAN_ID, "value": value, "seconds": 3.0 * pause})
    execute(_DELETE_OUTDATED, {})


def store_report(execute: Execute, worker: UUID, running: int, lanes: list[dict[str, object]], seconds: float) -> None:
    """Store how many tasks a worker has claimed, and its positions in the lanes. The report is used for `seconds`."""
    execute(_STORE, {"id": worker, "value": json.dumps({"running": running, "lanes": lanes}), "seconds": seconds})
