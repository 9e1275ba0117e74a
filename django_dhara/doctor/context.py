"""The objects that are passed to the doctor's checks: one for each database, and one for each backend in it.

Each query runs in its own read-only transaction, with a statement timeout of two seconds and a lock timeout of half a
second, so that the doctor does not overload a server that is already struggling.

Waiting tasks and workers are read with the SQL of `stats/current.py`. Unlike the overview, the doctor reads only the
first task of each queue and priority instead of counting the tasks. A draining worker counts as alive, but not as
serving any queue.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any

import psycopg
from psycopg.rows import RowFactory, namedtuple_row, tuple_row

from django_dhara.backend import DharaBackend
from django_dhara.conf import Options
from django_dhara.database import schema
from django_dhara.database.session import Session
from django_dhara.operate import fleet
from django_dhara.stats import current, rules
from django_dhara.stats.survey import LANES_CTE

#: The `statement_timeout` and `lock_timeout` for each query, in milliseconds.
STATEMENT_MS, LOCK_MS = 2000, 500
#: Seconds after which the client gives up on a query, in case the server is unreachable.
DEADLINE_SECONDS = 5.0
#: The maximum number of rows that a query returns.
MAX_ROWS = 10_000

_SET_QUERY_LIMITS = f"""/* dhara:doctor */ SELECT set_config('statement_timeout', '{STATEMENT_MS}', true),
    set_config('lock_timeout', '{LOCK_MS}', true), set_config('transaction_read_only', 'on', true),
    set_config('jit', 'off', true)"""


@dataclass(frozen=True, slots=True, kw_only=True)
class Limits:
    """The thresholds of the checks. A value beyond its threshold is reported as a finding."""

    #: How long a transaction may hold a snapshot or locks. Such a transaction stops vacuum from removing dead rows.
    held_seconds: float = current.HELD_SECONDS
    #: How long a session may hold or wait for a table-level lock, which blocks all other sessions.
    table_lock_seconds: float = 5.0
    #: How long a ready task may wait. None means the same limit as in the overview: 60 seconds, or 15 seconds if no
    #: worker serves the queue.
    ready_seconds: float | None = None
    #: How long workers of different versions may run side by side. Deployments should finish within this time.
    deploy_seconds: float = 3600.0
    #: The maximum difference between this machine's clock and the database server's clock.
    skew_seconds: float = 2.0
    #: How many dead rows a table may have, as a multiple of the table's autovacuum threshold.
    overdue_vacuums: float = 5.0
    #: The size in bytes below which the index of ready tasks is never reported as too large.
    small_index_bytes: float = 8e6
    #: The maximum size of the index of ready tasks, in bytes per task. A newly built index uses about 100.
    entry_bytes: float = 1000.0
    #: The maximum transaction ID age of a table, which vacuum normally keeps low. At an age of 2.1 billion, the server
    #: stops accepting writes.
    xid_age: float = 5e8
    #: The maximum age of a snapshot held by a standby or a replication slot. It is measured in transactions, because
    #: PostgreSQL does not record when the snapshot was taken.
    xmin_age: float = current.HELD_TRANSACTIONS
    #: The fraction of the notification queue that may be used.
    notify_share: float = 0.1
    #: The fraction of the connections that may be used.
    connection_share: float = 0.9
    #: The maximum amount of WAL that a replication slot may retain.
    slot_bytes: float = 1e10
    #: The shortest acceptable statement_timeout or lock_timeout, in milliseconds.
    timeout_ms: float = 1000.0
    #: Dead tasks are reported only if at least this many died in the last hour.
    dead_count: int = 10
    #: Dead tasks are reported only if the last hour's count exceeds the hourly average of the previous 24 hours by more
    #: than this factor.
    dead_factor: float = 3.0
    #: How many days in advance to report the end of support for the server's version.
    end_of_life_days: int = 0


class DatabaseContext:
    """Gives checks access to one database and to the backends that store their tasks in it."""

    def __init__(self, database: str, backends: Sequence[DharaBackend], limits: Limits) -> None:
        self.database, self.backends, self.limits = database, backends, limits
        self.session = Session(database, "dhara doctor", deadline_seconds=DEADLINE_SECONDS)

    def rows(self, statement: str, **parameters: Any) -> list[Any]:
        """Run a query with time limits, and return its rows as named tuples.

        Raises:
            psycopg.Error: the query failed or took too long.
        """
        return self.execute(statement, parameters, namedtuple_row)

    def execute(self, statement: str, parameters: Mapping[str, Any], form: RowFactory[Any] = tuple_row) -> list[Any]:
        """Run a query as `rows()` does, but with the signature of the `Execute` protocol.

        `form` is the psycopg row factory.
        """
        raw = self.session.raw
        try:
            with raw.transaction():
                raw.execute(_SET_QUERY_LIMITS, prepare=False)
                with raw.cursor(row_factory=form) as cursor:
                    return cursor.execute(statement, parameters, prepare=False).fetchall()
        except psycopg.Error as error:
            if error.sqlstate is None:
                self.session.close()
            raise

    def row(self, statement: str, **parameters: Any) -> Any:
        """Run a query that returns one row."""
        [row] = self.rows(statement, **parameters)
        return row

    @cached_property
    def settings(self) -> dict[str, str]:
        """The PostgreSQL settings that a new session of the current role starts with, in their base units."""
        rows = self.rows("SELECT name, coalesce(reset_val, setting, '') AS value FROM pg_settings")
        return {row.name: row.value for row in rows}

    @cached_property
    def has_table(self) -> bool:
        return bool(self.row("SELECT to_regclass('dhara_task') IS NOT NULL AS found").found)

    @cached_property
    def unapplied(self) -> list[str]:
        """The names of unapplied migrations. If there are any, the tables may not match the models."""
        applied_names = set[str]()
        if self.row("SELECT to_regclass('django_migrations') IS NOT NULL AS found").found:
            applied_names = {row.name for row in self.rows("SELECT name FROM django_migrations WHERE app = 'dhara'")}
        return [name for name in schema.migration_names() if name not in applied_names]

    def backend_contexts(self) -> list[BackendContext]:
        """Return a context for each backend in this database."""
        return [BackendContext(self, backend) for backend in self.backends]


class BackendContext:
    """Gives checks access to one backend's waiting tasks and workers.

    The `case` argument is the `DatabaseContext` of the backend's database.
    """

    def __init__(self, case: DatabaseContext, backend: DharaBackend) -> None:
        self.db, self.alias, self.limits = case, backend.alias, case.limits
        self.options: Options = backend.settings

    def rows(self, statement: str, **parameters: Any) -> list[Any]:
        """Run a query like `DatabaseContext.rows`, with the backend's alias as the parameter `%(backend)s`."""
        return self.db.rows(statement, backend=self.alias, **parameters)

    @property
    def aggregates(self) -> str:
        """A FROM clause with the statistics of finished runs.

        It reads two tables, because `stats.rollup` merges the per-minute rows into 15-minute rows.
        """
        columns = "backend, function, interrupted, dead, failed, completed"
        return f"""(SELECT minute AS start, {columns} FROM dhara_minute
                    UNION ALL SELECT start, {columns} FROM dhara_quarter) AS aggregate"""

    @cached_property
    def lanes(self) -> list[Any]:
        """One row for each combination of queue and priority (a "lane") that has waiting tasks.

        The `seconds` column is the time since the first task became due. Tasks whose worker died are not included.
        """
        return self.rows(f"""WITH RECURSIVE {LANES_CTE}
            SELECT queue, priority, extract(epoch FROM statement_timestamp() - run_at)::float8 AS seconds
            FROM lane LIMIT {MAX_ROWS}""")

    @cached_property
    def ready_queues(self) -> dict[str, float]:
        """A mapping from each queue that has ready tasks to the number of seconds that its oldest task has waited."""
        waits: dict[str, float] = {}
        for row in self.lanes:
            if row.seconds > 0:
                waits[row.queue] = max(row.seconds, waits.get(row.queue, 0.0))
        return waits

    def late_queues(self, *, are_served: bool) -> dict[str, float]:
        """Return the unpaused queues whose oldest ready task has waited too long, mapped to the wait in seconds."""
        limit = self.limits.ready_seconds
        return {
            queue: seconds for queue, seconds in sorted(self.ready_queues.items())
            if queue not in self.paused and are_served == self.serves(queue)
            and (rules.queue_problem(seconds, is_served=are_served) if limit is None else seconds > limit)
        }  # fmt: skip

    def serves(self, queue: str) -> bool:
        """Return whether any worker claims tasks from this queue."""
        return any(fleet.serves_queue(queue, worker.queues, worker.exclude) for worker in self.claiming)

    @cached_property
    def paused(self) -> dict[str, float]:
        """A mapping from each paused queue to the number of seconds it has been paused."""
        rows = self.rows(f"""
            SELECT name, extract(epoch FROM statement_timestamp() - paused_at)::float8 AS seconds
            FROM ({current.PAUSED_QUEUES}) AS queue""")
        return {row.name: row.seconds for row in rows}

    @cached_property
    def workers(self) -> list[Any]:
        """The running and late workers, and those lost within the last hour.

        The column `silent` is the number of seconds since the worker's last heartbeat.
        """
        return self.rows(f"""
            SELECT id, name, host, version, lease_seconds, concurrency,
                   ARRAY(SELECT jsonb_array_elements_text(queues)) AS queues,
                   ARRAY(SELECT jsonb_array_elements_text(exclude_queues)) AS exclude,
                   extract(epoch FROM statement_timestamp() - heartbeat_at)::float8 AS silent,
                   extract(epoch FROM statement_timestamp() - started_at)::float8 AS age, status
            FROM ({current.REPORTED_WORKERS} LIMIT {MAX_ROWS}) AS worker""")

    @property
    def alive(self) -> list[Any]:
        return [worker for worker in self.workers if worker.status in ("alive", "draining")]

    @property
    def claiming(self) -> list[Any]:
        """The live workers that accept new tasks, i.e. those that are not draining."""
        return [worker for worker in self.alive if worker.status == "alive"]
