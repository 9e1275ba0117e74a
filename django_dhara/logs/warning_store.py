"""Writes the warnings of tasks. `models/logs.py` explains where they are kept."""

from __future__ import annotations

import threading
from collections.abc import Mapping
from itertools import islice
from time import monotonic
from uuid import UUID

import psycopg

from django_dhara.database.session import Busy
from django_dhara.database.sql import UNSTORABLE_ERRORS, Execute, array
from django_dhara.logs.store import check_lock
from django_dhara.models.logs import IS_WARNING, WARNING_KIND, WARNING_MESSAGE
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_warnings import TaskWarning, max_kept, with_warning

#: The number of tasks in one statement, and the number whose warnings may wait for the database.
MAX_BATCH_TASKS, MAX_BACKLOG_TASKS = 200, 5000
RETRY_SECONDS = 1.0

#: `number` is the row to replace, or else the next free one. So repeating the statement adds nothing. The lease is not
#: checked, because the damage is real even if the run has lost its task. Rows that another transaction is deleting
#: or erasing are skipped.
_STORE = f"""/* dhara:store_warnings */
INSERT INTO dhara_log (task_id, lease, attempt, claimed_at, is_complete, has_failed, total, lines)
SELECT given.id, place.number, task.attempt, statement_timestamp(), true, false, 1,
       jsonb_build_array(jsonb_build_array(1, extract(epoch FROM statement_timestamp()), 'WARNING', kind, task.message))
FROM unnest(%(id)s::uuid[], %(kind)s::text[], %(message)s::text[], %(kept)s::int[]) AS given(id, kind, message, kept)
CROSS JOIN LATERAL (
    SELECT failures + lost + 1 AS attempt,
           CASE WHEN metadata #> '{{dhara.options,erased}}' = 'true' THEN '' ELSE given.message END AS message
    FROM dhara_task WHERE id = given.id OFFSET 0) AS task
CROSS JOIN LATERAL (
    SELECT coalesce(min(lease) FILTER (WHERE {WARNING_KIND} = kind AND {WARNING_MESSAGE} = task.message),
                    (array_agg(lease ORDER BY claimed_at) FILTER (WHERE {WARNING_KIND} = kind))[kept],
                    min(lease) - 1, -1) AS number
    FROM (SELECT * FROM dhara_log WHERE task_id = given.id OFFSET 0) AS own WHERE {IS_WARNING}) AS place
WHERE (SELECT true FROM dhara_log WHERE task_id = given.id AND lease = place.number) IS NULL
   OR (SELECT true FROM dhara_log WHERE task_id = given.id AND lease = place.number FOR NO KEY UPDATE SKIP LOCKED)
ON CONFLICT (task_id, lease) DO UPDATE
SET attempt = excluded.attempt, claimed_at = excluded.claimed_at, lines = excluded.lines
"""


def store_warnings(execute: Execute, warnings: Mapping[UUID, TaskWarning]) -> None:
    """Add one warning to each of these tasks, unless it has been deleted."""
    kinds, messages, _ = zip(*warnings.values(), strict=True)
    columns = {"id": list(warnings), "kind": kinds, "message": messages, "kept": [*map(max_kept, kinds)]}
    execute(_STORE, {name: array(values) for name, values in columns.items()})


class WarningWriter:
    """A worker's unwritten warnings. Any thread may call `add()`; the control loop writes them."""

    def __init__(self) -> None:
        self.pending: dict[UUID, tuple[TaskWarning, ...]] = {}
        self._lock = threading.RLock()
        self._write_at = 0.0

    def add(self, task: UUID, warning: TaskWarning) -> None:
        if len(self.pending) >= MAX_BACKLOG_TASKS:
            log_lines.WARNINGS_DROPPED.log_throttled("backlog", reason="too many are waiting for the database")
            return
        with self._lock:
            self.pending[task] = with_warning(self.pending.get(task, ()), warning)

    def write(self, execute: Execute) -> None:
        """Write the pending warnings. If the database refuses, they are kept, so that no outcome waits for them."""
        if not self.pending or monotonic() < self._write_at:
            return
        with self._lock:
            remaining = sum(map(len, self.pending.values()))  # a function that keeps adding must not hold the loop
        try:
            while remaining > 0 and self.pending:
                remaining -= self._write_batch(execute)
        except (Busy, psycopg.Error) as error:
            self._write_at = monotonic() + RETRY_SECONDS
            reason = error if isinstance(error, Busy) else type(error).__name__
            log_lines.SERVICE_WAITS.log_throttled("warnings", service="The writer of warnings", reason=reason)

    def finish(self, execute: Execute) -> None:
        self._write_at = 0.0
        self.write(execute)
        if self.pending:
            log_lines.WARNINGS_DROPPED.log(reason="the worker is stopping, and the database is busy")

    def _write_batch(self, execute: Execute) -> int:
        with self._lock:
            batch = {task: warnings[0] for task, warnings in islice(self.pending.items(), MAX_BATCH_TASKS)}
        try:
            check_lock(execute)
            store_warnings(execute, batch)
        except UNSTORABLE_ERRORS as error:  # its message may quote a warning
            log_lines.WARNINGS_DROPPED.log_throttled(type(error).__name__, reason=type(error).__name__)
        with self._lock:
            for task, written in batch.items():
                if rest := tuple(each for each in self.pending.pop(task) if each is not written):
                    self.pending[task] = rest
        return len(batch)
