"""One contender in one fresh database: its driver is run, and what happened is read from the database."""

from __future__ import annotations

import math
import os
import re
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import copy
from dataclasses import replace
from typing import Any, NamedTuple

import psycopg

from benchmarks.contender import Contender, Count
from benchmarks.environments import prepare
from benchmarks.measure import rare_pause
from benchmarks.process import DriverFailed, Process, parent_of
from benchmarks.server import Server
from benchmarks.usage import Usage

#: The tables into which drivers write their times.
_TABLES = """
    CREATE TABLE bench_call (seconds double precision);
    CREATE TABLE bench_sent (i integer, at double precision);
    CREATE TABLE bench_started (i integer, at double precision);
    CREATE TABLE bench_run (began double precision, ended double precision);
    CREATE TABLE bench_timed (name text, seconds double precision);
"""
_SETUP_SECONDS, _FILL_SECONDS = 120.0, 900.0
#: A queue that finishes no task for this long has failed.
_STALL_SECONDS = 75.0
#: Counting takes a tenth of one session's time at most, and is fine enough for the end of a drain.
_SHARE, _PAUSE_MIN_SECONDS, _PAUSE_MAX_SECONDS = 10, 0.005, 0.5

OnProgress = Callable[[float], None]


class Counters(NamedTuple):
    """The server's counters for this database, and the WAL of the whole server (including autovacuum's)."""

    statements: float
    commits: float
    wal: float
    full_pages: float
    wal_of_server: float


class Lane:
    """An installed contender, with a template of its database.

    Raises:
        NotInstalled, DriverFailed
    """

    def __init__(self, server: Server, contender: Contender) -> None:
        self.server, self.contender = server, contender
        self.command, self.variables = prepare(contender)
        self.template = self._name("template")
        self._made = 0
        server.create(self.template)
        with psycopg.connect(**self._parameters(self.template)) as connection:
            connection.execute(_TABLES)
        with ExitStack() as stack:
            Trial(self, self.template, "", stack).run("setup", seconds=_SETUP_SECONDS)
        server.freeze(self.template)

    @contextmanager
    def trial(self, workload: str, template: str = "") -> Iterator[Trial]:
        """A copy of the template, dropped at the end."""
        self._made += 1
        database = self._name(f"trial {self._made}")
        self.server.create(database, template or self.template)
        try:
            with ExitStack() as stack:
                self.server.checkpoint()
                yield Trial(self, database, workload, stack)
        finally:
            self.server.drop(database)

    def with_packages(self, packages: Sequence[str]) -> Lane:
        """This lane, with its driver in another environment that also has these packages.

        Raises:
            NotInstalled
        """
        lane, requirements = copy(self), (*self.contender.requirements, *packages)
        lane.command, lane.variables = prepare(replace(self.contender, requirements=requirements))
        return lane

    def further_template(self, name: str, statements: Sequence[str | tuple[object, ...]], workload: str = "") -> str:
        """Another template, created on first use by applying SQL and driver commands to the contender's template."""
        template = self._name(name)
        if template in self.server.made:
            return template
        self.server.create(template, self.template)
        with ExitStack() as half_made:
            half_made.callback(self.server.drop, template)
            with ExitStack() as stack:
                trial = Trial(self, template, workload, stack)
                for statement in statements:
                    trial.query(statement) if isinstance(statement, str) else trial.run(*statement)
            half_made.pop_all()
        self.server.freeze(template)
        return template

    def _name(self, what: str) -> str:
        return re.sub(r"\W", "_", f"bench_{os.getpid()}_{self.contender.name}_{what}")

    def _parameters(self, database: str) -> dict[str, Any]:
        return {"conninfo": self.server.dsn, "dbname": database}


class Trial:
    """A contender's database for one measurement.

    Args:
        stack: what is started here ends with it.
    """

    def __init__(self, lane: Lane, database: str, workload: str, stack: ExitStack) -> None:
        self._lane, self._stack, self.database = lane, stack, database
        self.variables = {**lane.variables, **lane.server.environment(database), "BENCH_WORKLOAD": workload}
        if lane.contender.needs_redis:
            from benchmarks.peers.redis import redis

            self.variables["BENCH_REDIS"] = stack.enter_context(redis())
        self._session: psycopg.Connection[Any] | None = None
        stack.callback(self._let_go)
        self._asked = 0

    # ------------------------------------------------------------------------------------------------ the driver

    def run(self, *words: object, seconds: float = _FILL_SECONDS) -> None:
        """Run the driver to its end."""
        with self.start(*words) as process:
            process.finish(seconds)

    def start(self, *words: object, **variables: str) -> Process:
        """Start the driver, with further environment variables; it is ended with the trial at the latest."""
        return Process(self._lane.command, [str(word) for word in words], self.variables | variables)

    @contextmanager
    def workers(self, count: int, slots: int, *flags: str) -> Iterator[list[Process]]:
        """Start worker processes, and stop them at the end of the block. With 0 slots, the driver chooses."""
        with ExitStack() as stack:
            workers = [stack.enter_context(self.start("worker", "--slots", slots, *flags)) for _ in range(count)]
            yield workers
            for worker in workers:
                worker.check()
                worker.stop()

    # ----------------------------------------------------------------------------------------------------- results

    def query(self, statement: str) -> list[tuple[Any, ...]]:
        """Ask the database, on a session of the suite's own."""
        if self._session is None:
            parameters = {"conninfo": self._lane.server.dsn, "dbname": self.database}
            self._session = self._stack.enter_context(psycopg.connect(**parameters, autocommit=True))
        self._asked += 1
        cursor = self._session.execute(statement)
        return cursor.fetchall() if cursor.description else []

    def number(self, statement: str) -> float:
        """Ask the database for one number."""
        return float(self.query(statement)[0][0])

    def disable_autovacuum(self) -> None:
        """Keep autovacuum away from the tables, since its ANALYZE would change a queue's plans at a random moment."""
        tables = (
            "SELECT relid::regclass::text FROM pg_stat_user_tables JOIN pg_class ON oid = relid WHERE relkind = 'r'"
        )
        for (name,) in self.query(tables):
            self.query(f"ALTER TABLE {name} SET (autovacuum_enabled = false)")

    def remaining(self) -> int:
        """Tasks that are not finished."""
        return self._count(self._lane.contender.remaining)

    def done(self) -> int | None:
        """Tasks that ended in success, if the contender keeps them."""
        return self._count(self._lane.contender.done) if self._lane.contender.done else None

    def _count(self, count: Count) -> int:
        return int(self.query(count)[0][0]) if isinstance(count, str) else int(count(self.variables))

    def drain(
        self,
        workers: Sequence[Process],
        on_progress: OnProgress,
        left: Callable[[], float] | None = None,
        *,
        rarely: bool = False,
    ) -> list[tuple[float, float]]:
        """Wait until no task remains, and return the progress as samples of (time, remaining).

        Args:
            on_progress: is called with the finished share, from 0 to 1.
            left: a function to call instead of `remaining`.
            rarely: only the beginning and the end are needed. Counting takes time from workers that fill all cores.

        Raises:
            DriverFailed: a worker ended, or does nothing.
        """
        samples: list[tuple[float, float]] = []
        moved = time.monotonic()
        while not samples or samples[-1][1] > 0:
            at = time.monotonic()
            now = float((left or self.remaining)())
            if not samples or now < min(samples[-1][1], samples[0][1]):
                moved = at
            samples.append((at, now))
            if at - moved > _STALL_SECONDS:
                raise workers[0].failure(f"{now:g} tasks are left, and none has ended for {_STALL_SECONDS:g} s")
            for worker in workers:
                worker.check()
            on_progress(1 - now / max(samples[0][1], 1))
            pause = min(max((time.monotonic() - at) * _SHARE, _PAUSE_MIN_SECONDS), _PAUSE_MAX_SECONDS)
            time.sleep(max(rare_pause(samples, pause), _PAUSE_MIN_SECONDS) if rarely else pause)
        return samples

    def await_ready(self, workers: Sequence[Process], on_progress: OnProgress) -> None:
        """Give the workers one task and wait until it is done."""
        self.run("fill", "noop", 1)
        self.drain(workers, on_progress)

    def counters(self) -> Counters:
        """The server's counters, without the suite's own queries. Only sessions that have ended are counted in full,
        so call this after the workers have exited."""
        self._let_go()
        [(statements, commits, *wal)] = self._lane.server.query(
            """
            SELECT coalesce(sum(calls), 0)::float8, pg_stat_get_db_xact_commit(database.oid)::float8,
                   coalesce(sum(statement.wal_bytes), 0)::float8, coalesce(sum(statement.wal_fpi), 0)::float8,
                   (SELECT wal_bytes FROM pg_stat_wal)::float8
            FROM pg_database AS database LEFT JOIN pg_stat_statements AS statement ON statement.dbid = database.oid
            WHERE database.datname = %s GROUP BY database.oid
            """,
            [self.database],
        )
        return Counters(statements - self._asked, commits - self._asked, *wal)

    def transactions(self) -> float:
        """The commits and rollbacks that the sessions of this database have reported.

        A session reports after a statement, at most once a second, and when it ends. A session that only listens
        therefore reports nothing until it ends.
        """
        self._let_go()
        statement = "SELECT xact_commit + xact_rollback FROM pg_stat_database WHERE datname = %s"
        return float(self._lane.server.query(statement, [self.database])[0][0])

    def await_disconnection(self) -> None:
        """Wait until all sessions of this database have ended. Call this after the drivers have exited.

        Raises:
            DriverFailed: a session remains.
        """
        self._let_go()
        deadline = time.monotonic() + _STALL_SECONDS
        while self._lane.server.query("SELECT pid FROM pg_stat_activity WHERE datname = %s", [self.database]):
            if time.monotonic() > deadline:
                raise DriverFailed(f"sessions are still connected after {_STALL_SECONDS:g} s")
            time.sleep(_PAUSE_MIN_SECONDS)

    def buffers(self, but: str) -> float:
        """The shared buffers that the statements of this database have touched, except for those LIKE `but`."""
        [(buffers,)] = self._lane.server.query(
            """
            SELECT coalesce(sum(shared_blks_hit + shared_blks_read), 0) FROM pg_stat_statements
            WHERE query NOT LIKE %s AND dbid = (SELECT oid FROM pg_database WHERE datname = %s)
            """,
            [but, self.database],
        )
        return float(buffers)

    def usage(self) -> dict[int, Usage]:
        """The totals of this database's statements by their ids, except for those on the suite's own tables."""
        rows = self._lane.server.query(
            """
            SELECT queryid, query, calls, total_exec_time, shared_blks_hit + shared_blks_read FROM pg_stat_statements
            WHERE toplevel AND query !~ 'bench_' AND dbid = (SELECT oid FROM pg_database WHERE datname = %s)
            """,
            [self.database],
        )
        return {key: Usage(*totals) for key, *totals in rows}

    def postmaster(self) -> int | None:
        """The id of the server's main process, if the suite has started the server."""
        return parent_of(int(self.number("SELECT pg_backend_pid()"))) if self._lane.server.data else None

    def mean_ms(self, pattern: str) -> float:
        """What the most frequent statement LIKE `pattern` took on average, by the server's own clock."""
        rows = self._lane.server.query(
            """
            SELECT mean_exec_time FROM pg_stat_statements
            WHERE query LIKE %s AND dbid = (SELECT oid FROM pg_database WHERE datname = %s)
            ORDER BY calls DESC LIMIT 1
            """,
            [pattern, self.database],
        )
        return float(rows[0][0]) if rows else math.nan

    def _let_go(self) -> None:
        if self._session is not None:
            self._session.close()
            self._session = None


def no_progress(share: float) -> None:
    """A progress callback that does nothing."""


__all__ = ["Counters", "DriverFailed", "Lane", "Trial", "no_progress"]
