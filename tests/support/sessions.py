"""Real sessions for tests of races: each has a connection and a thread of its own.

A session can be paused inside a statement, after its snapshot is taken and before it locks a row (`holds`). Its
statements can also be rewritten (`planted`), which is how the tests prove that they would notice a missing guard.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from time import monotonic, sleep

import psycopg
from django.db import connections, transaction

from django_dhara.database import sql
from tests.support.polling import TIMEOUT, WaitExpired

#: The advisory lock that a paused statement waits for.
GATE = 7_077


def planted(statement, changes):
    """The text of a statement with a bug in it."""
    for old, new in changes:
        statement = statement.replace(old, new)
    return statement


def held(statement):
    """Rewrite a statement so that it waits for `GATE` after taking its snapshot and before locking a row."""
    pause = f"WHERE (SELECT pg_advisory_xact_lock_shared({GATE}) IS NOT NULL) AND "
    return re.sub(r"WHERE ", pause, statement, count=1)


class Session:
    """One psycopg connection, as a worker has it: server-side parameters, autocommit until `begin()`."""

    def __init__(self):
        parameters = connections["default"].get_connection_params()
        for name in ("cursor_factory", "context"):
            parameters.pop(name, None)
        self.connection = psycopg.connect(**parameters, autocommit=True)
        self.pid = self.connection.info.backend_pid
        #: (old, new) replacements that are applied to every statement, to simulate a bug.
        self.planted = ()
        #: Whether statements wait for `GATE` after taking their snapshot.
        self.holds = False
        self._thread = ThreadPoolExecutor(1)

    def execute(self, statement, parameters):
        statement = planted(statement, self.planted)
        if self.holds and "/* dhara:" in statement and "/* dhara:owned */" not in statement:
            statement = held(statement)
        return self.connection.execute(statement, parameters).fetchall()

    @contextmanager
    def gate(self):
        """Hold `GATE` during the block, which pauses the statements of sessions that have `holds` set."""
        self.connection.execute("SELECT pg_advisory_lock(%s)", [GATE])
        try:
            yield
        finally:
            self.connection.execute("SELECT pg_advisory_unlock(%s)", [GATE])

    def begin(self):
        self.connection.execute("BEGIN")

    def end(self, how="COMMIT"):
        self.connection.execute(how)

    def start(self, function, *arguments):
        """Call `function(execute, *arguments)` in this session's thread."""
        return self._thread.submit(function, self.execute, *arguments)

    def cancel(self):
        """Cancel the current statement, and stop the thread."""
        self.connection.cancel_safe()
        self._thread.shutdown()

    def close(self):
        self.connection.close()


class Caller:
    """A thread with Django connections of its own, as a web process has them."""

    def __init__(self, alias="default"):
        self._thread = ThreadPoolExecutor(1)
        self._alias = alias
        self.pid = self.start(self._connect).result()

    def _connect(self):
        connections[self._alias].ensure_connection()
        return connections[self._alias].connection.info.backend_pid

    def start(self, function, *arguments, **named):
        """Call `function` in this thread."""
        return self._thread.submit(function, *arguments, **named)

    def close(self):
        """Close the thread's connections once its current call has finished."""
        self.start(connections.close_all)
        self._thread.shutdown()


class Operator:
    """Simulates a web process with the interface of a `Session`. It uses Django's connection in its own thread."""

    def __init__(self):
        self.planted = ()
        #: As in `Session`. An enqueue whose key already exists also pauses before it reads the existing task.
        self.holds = False
        self._caller = Caller()
        self.pid = self._caller.pid
        self._caller.start(lambda: connections["default"].execute_wrappers.append(self._send)).result()
        self._atomic = None

    def _send(self, execute, statement, parameters, many, context):
        statement = planted(statement, self.planted)
        if self.holds and "/* dhara:" in statement:
            statement = held(statement)
        elif self.holds and statement.startswith("SELECT"):
            context["connection"].connection.execute(f"SELECT pg_advisory_xact_lock_shared({GATE})")
        return execute(statement, parameters, many, context)

    def begin(self):
        self._atomic = transaction.atomic()
        self._caller.start(self._atomic.__enter__).result()

    def end(self, how="COMMIT"):
        self._caller.start(transaction.set_rollback, how == "ROLLBACK").result()
        self._caller.start(self._atomic.__exit__, None, None, None).result()

    def start(self, function, *arguments):
        return self._caller.start(function, sql.on("default"), *arguments)

    def close(self):
        self._caller.close()


#: Autovacuum does not count. It locks a table for a moment to shrink it.
_IS_BLOCKED = """SELECT pg_stat_clear_snapshot(), EXISTS (
    SELECT FROM unnest(pg_blocking_pids(%s)) AS blocker, pg_stat_get_activity(blocker)
    WHERE backend_type = 'client backend')"""


def wait(future, session, watcher):
    """Wait until the call has finished (True) or is blocked by a lock (False)."""
    deadline = monotonic() + TIMEOUT
    while monotonic() < deadline:
        if future.done():
            return True
        [[_, blocked]] = watcher.connection.execute(_IS_BLOCKED, [session.pid]).fetchall()
        if blocked:
            return False
        sleep(0.001)
    raise WaitExpired(f"waited {TIMEOUT} s for a call to end or to block")


def at_once(session, watcher, function, *arguments):
    """Return the result of a call, and assert that it did not wait for a lock."""
    future = session.start(function, *arguments)
    assert wait(future, session, watcher), f"{function} waits for a lock"
    return future.result()
