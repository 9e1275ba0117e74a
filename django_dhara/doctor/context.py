"""The objects that are passed to the doctor's checks: one for each database, and one for each backend in it.

Each query runs in its own read-only transaction, with a statement timeout of two seconds and a lock timeout of half a
second, so that the doctor does not overload a server that is already struggling.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime
from functools import cached_property
from typing import Any, TypeVar

import psycopg
from django.db import DatabaseError
from psycopg.rows import RowFactory, namedtuple_row, tuple_row

from django_dhara.backend import DharaBackend
from django_dhara.database import schema
from django_dhara.database.session import Busy, Session
from django_dhara.stats import current

#: The `statement_timeout` and `lock_timeout` for each query, in milliseconds.
STATEMENT_MS, LOCK_MS = 2000, 500
#: Seconds after which the client gives up on a query, in case the server is unreachable.
DEADLINE_SECONDS = 5.0

_COLUMNS = "backend, function, interrupted, dead, failed, completed"
#: A FROM clause with the statistics of finished runs. It reads two tables, because `stats.rollup` merges the per-minute
#: rows into 15-minute rows.
AGGREGATES = f"""(SELECT minute AS start, {_COLUMNS} FROM dhara_minute
                    UNION ALL SELECT start, {_COLUMNS} FROM dhara_quarter) AS aggregate"""
_Result = TypeVar("_Result")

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
    #: The maximum age of a snapshot whose start time is unknown, in transactions. Standbys, replication slots and
    #: hidden sessions hold such snapshots.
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
        #: The name and the error of each check that has failed, until they are reported.
        self.failures: list[tuple[str, str]] = []

    def attempt(self, name: str, read: Callable[[], _Result]) -> _Result | None:
        """Return the result of `read`. If one of its queries fails, add that to `failures` and return None.

        Raises:
            Disconnected: the connection to the server is lost.
        """
        self.session.open()
        try:
            return read()
        except (psycopg.Error, Busy, DatabaseError) as error:
            self.failures.append((name, " ".join(str(error).split())))
            return None

    def rows(self, statement: str, **parameters: Any) -> list[Any]:
        """Run a query with time limits, and return its rows as named tuples.

        Raises:
            psycopg.Error: the query failed or took too long.
        """
        return self.execute(statement, parameters, namedtuple_row)

    def execute(
        self,
        statement: str,
        parameters: Mapping[str, Any],
        form: RowFactory[Any] = tuple_row,
        settings: Mapping[str, str] | None = None,
    ) -> list[Any]:
        """Run a query as `rows()` does, but with the signature of the `Execute` protocol.

        `form` is the psycopg row factory, and `settings` are PostgreSQL settings for this query.
        """
        raw = self.session.raw
        try:
            with raw.transaction():
                raw.execute(_SET_QUERY_LIMITS, prepare=False)
                for setting in (settings or {}).items():
                    raw.execute("SELECT set_config(%s, %s, true)", setting, prepare=False)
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
    """Gives checks access to one backend's options and workers."""

    def __init__(self, db: DatabaseContext, backend: DharaBackend) -> None:
        self.db, self.alias, self.limits, self.options = db, backend.alias, db.limits, backend.settings

    def rows(self, statement: str, **parameters: Any) -> list[Any]:
        """Run a query like `DatabaseContext.rows`, with the backend's alias as the parameter `%(backend)s`."""
        return self.db.rows(statement, backend=self.alias, **parameters)

    @property
    def now(self) -> datetime:
        return current.read_time(self.db.execute)

    @cached_property
    def workers(self) -> list[current.WorkerInfo]:
        """The running and late workers, and those lost within the last hour. Their tasks are not counted."""
        return current.read_workers(self.db.execute, self.alias, {})

    @property
    def alive(self) -> list[current.WorkerInfo]:
        return [worker for worker in self.workers if worker.lives]
