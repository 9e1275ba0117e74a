"""The statements that write the logs of runs. They lock no task, so they cannot hold up a claim or an outcome."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute, array

#: A task keeps this many logs of failed or lost runs, and as many of its other runs. They are counted separately, so
#: that a task that snoozes a thousand times does not lose the log of a failure.
MAX_RUNS = 10


class Entry(NamedTuple):
    """The values of one row of `RunLog`."""

    task_id: UUID
    lease: int
    attempt: int
    claimed_at: datetime
    is_complete: bool
    has_failed: bool
    #: A JSON list. Each item is a list of a line's number, which starts at 1, followed by the fields of `Line`.
    lines: str
    #: The number of lines that the run has written, including those that were left out.
    total: int


#: Fails at once if the table is locked, for example by VACUUM FULL. The write itself would wait for the lock, and the
#: worker could not settle any run in the meantime.
_CHECK_LOCK = "/* dhara:check_log_lock */ DO 'BEGIN LOCK TABLE dhara_log IN ROW EXCLUSIVE MODE NOWAIT; END'"

#: Each run has its own row, so a run that has lost its lease may still store its log. There is one exception: if a
#: crash of the server has undone a claim, the next run gets the same lease number. The conditions on `worker_id` and
#: `claimed_at` give the row to that later run. A task that is back in its queue has no `worker_id`. Rows that another
#: transaction is deleting are skipped.
_STORE = """/* dhara:store_logs */
WITH given AS MATERIALIZED (
    SELECT DISTINCT ON (task_id, lease) * FROM unnest(
        %(task_id)s::uuid[], %(lease)s::bigint[], %(attempt)s::int[], %(claimed_at)s::timestamptz[],
        %(is_complete)s::boolean[], %(has_failed)s::boolean[], %(lines)s::text[], %(total)s::bigint[]
    ) AS given(task_id, lease, attempt, claimed_at, is_complete, has_failed, lines, total)
    WHERE (SELECT (task.lease > given.lease
                   OR (task.lease = given.lease AND coalesce(task.worker_id = %(worker)s, true)))
                  AND task.metadata #> '{dhara.options,erased}' IS NULL
           FROM dhara_task AS task WHERE task.id = given.task_id)
    ORDER BY task_id, lease, claimed_at DESC
)
INSERT INTO dhara_log (task_id, lease, attempt, claimed_at, is_complete, has_failed, lines, total)
SELECT task_id, lease, attempt, claimed_at, is_complete, has_failed, lines::jsonb, total FROM given
WHERE (SELECT true FROM dhara_log WHERE task_id = given.task_id AND lease = given.lease) IS NULL
   OR (SELECT true FROM dhara_log WHERE task_id = given.task_id AND lease = given.lease FOR NO KEY UPDATE SKIP LOCKED)
ON CONFLICT (task_id, lease) DO UPDATE
SET attempt = excluded.attempt, claimed_at = excluded.claimed_at, is_complete = excluded.is_complete,
    has_failed = excluded.has_failed, lines = excluded.lines, total = excluded.total
WHERE dhara_log.claimed_at <= excluded.claimed_at
"""

_TRIM = f"""/* dhara:trim_logs */
DELETE FROM dhara_log WHERE ctid = ANY (ARRAY(
    SELECT ctid FROM dhara_log WHERE ctid = ANY (ARRAY(
        SELECT log.place FROM unnest(%(id)s::uuid[]) AS given(id) CROSS JOIN LATERAL (
            SELECT ctid AS place,
                   row_number() OVER (PARTITION BY has_failed OR NOT is_complete ORDER BY lease DESC) AS age
            FROM dhara_log WHERE task_id = given.id AND lease > 0) AS log
        WHERE log.age > {MAX_RUNS}))
    FOR UPDATE SKIP LOCKED))
"""


def store(execute: Execute, worker: UUID, entries: Sequence[Entry]) -> None:
    """Write these logs, except those of deleted and erased tasks, and delete the oldest logs of the same tasks."""
    check_lock(execute)
    columns = dict(zip(Entry._fields, map(array, zip(*entries, strict=True)), strict=True))
    execute(_STORE, {**columns, "worker": worker})
    if ids := {entry.task_id for entry in entries if entry.lease > MAX_RUNS}:
        execute(_TRIM, {"id": array(list(ids))})


def check_lock(execute: Execute) -> None:
    execute(_CHECK_LOCK, {})
