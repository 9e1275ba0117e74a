"""A worker's own session with PostgreSQL. Functions never use it, and each statement has a deadline.

It is a psycopg connection built from Django's connection parameters, so that custom database engines work. It uses
autocommit and prepared statements. The deadline is enforced on this side: on a network that went silent no answer
arrives, not even that of the server's own timeout.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from time import monotonic
from typing import Any

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from psycopg.conninfo import conninfo_to_dict
from psycopg.types.datetime import TimestamptzLoader

from django_dhara.database.prepared import numbered
from django_dhara.database.sql import Frequent
from django_dhara.telemetry import counters

#: Deadlock, serialization failure, lock timeout, statement timeout: the statement did nothing and can be tried again.
TRY_AGAIN = frozenset({"40P01", "40001", "55P03", "57014"})
#: A prepared statement is unknown or exists already, because a pooler has switched the server session. Continue without
#: prepared statements.
NOT_PREPARED = frozenset({"26000", "42P05"})
#: The server is read-only (a standby, or the old primary after a failover): connect again to find the primary.
READ_ONLY = "25006"
#: The server cancels a statement after this share of the deadline. So a statement that waits for a lock is known to
#: have done nothing. It also cannot stay in the server and claim tasks later, when nobody reads its answer.
SERVER_SHARE = 0.8

_WHICH_SESSION = "/* dhara:pooler */ SELECT pg_backend_pid()"
#: How many times to check whether a pooler shares sessions.
POOLER_LOOKS = 10


#: A firewall may drop connections that are idle for long. With these settings the system notices that within a minute.
_KEEPALIVES = {"keepalives": 1, "keepalives_idle": 30, "keepalives_interval": 10, "keepalives_count": 3}


class Disconnected(Exception):
    """The server cannot be reached. It is not known whether the statement was executed."""

    @property
    def is_shortage(self) -> bool:
        """Did the server report a lack of disk, memory or connections?"""
        return (getattr(self.__cause__, "sqlstate", None) or "").startswith("53")

    @property
    def is_overdue(self) -> bool:
        """Was the connection open, but no answer came in time?"""
        return isinstance(self.__cause__, _Overdue)

    @property
    def is_silence(self) -> bool:
        """Did a statement or an attempt to connect time out? Another attempt may take as long again."""
        return isinstance(self.__cause__, (_Overdue, psycopg.errors.ConnectionTimeout))


#: Pause after a statement that failed for a temporary reason.
BUSY_SECONDS = 0.1


class Busy(Exception):
    """The statement failed for a temporary reason and did nothing."""

    @property
    def is_overdue(self) -> bool:
        """Did the server cancel it because it took too long?"""
        return isinstance(self.__cause__, psycopg.errors.QueryCanceled)


class Session:
    """One connection that can be opened again after it was lost.

    Args:
        alias: in DATABASES.
        name: its application_name in `pg_stat_activity`.
        deadline_seconds: for each statement.
        dsn: a connection string to use instead of the alias' parameters.
    """

    def __init__(self, alias: str, name: str, *, deadline_seconds: float, dsn: str = "") -> None:
        self.alias = alias
        self.name = name
        self.deadline_seconds = deadline_seconds
        self.dsn = dsn
        #: Use prepared statements? Off behind a pooler, which may give each transaction another server session.
        self.prepares = True
        #: Is there a pooler on the way? Then settings of the server session must not be changed or relied on.
        self.is_pooled = False
        self._connection: _Connection | None = None
        self._cursors: dict[str, psycopg.RawCursor[Any]] = {}
        #: Its purpose, for the metrics: the second word of names such as "dhara worker 0198...".
        self._what = (*name.split(), "")[1]

    def hurry(self) -> None:
        """The worker stops: limit every statement, even the current one, to 2 seconds from its start."""
        self.deadline_seconds = min(self.deadline_seconds, 2.0)

    def is_overdue(self, since: float) -> bool:
        """Has a statement that was sent at `since` exceeded its deadline?"""
        return monotonic() - since > self.deadline_seconds

    @property
    def is_open(self) -> bool:
        return self._connection is not None

    @property
    def raw(self) -> psycopg.Connection[Any]:
        """The psycopg connection. The session must be open."""
        if self._connection is None:
            raise Disconnected(f"{self.name} has no connection")
        return self._connection

    def open(self) -> None:
        """Connect to a server that accepts writes, unless the session is open.

        Raises:
            Disconnected: with psycopg's message.
        """
        if self._connection is not None:
            return
        try:
            connection = _connect(self)
        except Disconnected:
            counters.DATABASE_ERRORS.add(self._what, "connect")
            raise
        try:
            _prepare(connection)
        except (psycopg.Error, OSError) as error:
            connection.close()
            counters.DATABASE_ERRORS.add(self._what, "connect")
            raise Disconnected(_one_line(error)) from error
        self._connection = connection
        counters.CONNECTS.add(self._what)

    def execute(self, statement: str, parameters: Mapping[str, Any] | None = None) -> Sequence[tuple[Any, ...]]:
        """Run one statement in its own transaction and return its rows.

        Raises:
            Disconnected: the connection is lost, and closed on this side.
            Busy: a temporary failure; try again.
            psycopg.Error: any other error, such as data that the server refuses.
        """
        text, values = statement, None
        if parameters is not None:
            text, names = numbered(statement)
            values = [*map(parameters.__getitem__, names)]
        try:
            cursor = self._cursor(statement).execute(text, values, prepare=None if self.prepares else False)
            return [] if cursor.rownumber is None else cursor.fetchall()
        except psycopg.Error as error:
            if error.sqlstate in NOT_PREPARED:
                self.prepares = False
            if error.sqlstate in TRY_AGAIN | NOT_PREPARED:
                counters.DATABASE_ERRORS.add(self._what, "busy")
                raise Busy(_one_line(error)) from error
            if self.raw.closed or _is_server_side(error):  # this includes statements past their deadline
                counters.DATABASE_ERRORS.add(self._what, "lost")
                self.close()
                raise Disconnected(_one_line(error)) from error
            counters.DATABASE_ERRORS.add(self._what, "refused")
            raise

    def _cursor(self, statement: str) -> psycopg.RawCursor[Any]:
        cursor = self._cursors.get(statement) or psycopg.RawCursor(self.raw)
        if isinstance(statement, Frequent):
            self._cursors[statement], cursor.format = cursor, psycopg.pq.Format.BINARY
        return cursor

    def shares_sessions(self, other: Session) -> bool:
        """Does a pooler share server sessions between this session and others, one transaction at a time?

        The check uses no LISTEN or SET, which would stay behind in a session that others use. A pooler gives out the
        server session that was used last, which is the one that `other` has used, or a different one each time.
        """
        if not self.is_pooled:
            return False
        ours, theirs = set(), set()
        for _ in range(POOLER_LOOKS):
            ours |= set(self.execute(_WHICH_SESSION))
            theirs |= set(other.execute(_WHICH_SESSION))
        return len(ours) > 1 or bool(ours & theirs)

    def close(self) -> None:
        """Close the connection without waiting for the server."""
        connection, self._connection = self._connection, None
        self._cursors.clear()
        if connection is not None:
            connection.close()


class _Overdue(psycopg.OperationalError):
    """A statement exceeded its deadline."""


class _Connection(psycopg.Connection[Any]):
    session: Session

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        return super().wait(_limited(self.session, gen), *args, **kwargs)


def _limited(session: Session, gen: Any) -> Any:
    """Wrap psycopg's generator and end it at the deadline. psycopg resumes it every 0.1 s while nothing arrives."""
    since = monotonic()
    try:
        ready = yield next(gen)
        while True:
            if not ready and session.is_overdue(since):
                raise _Overdue(f"no answer within {session.deadline_seconds:g} s")
            ready = yield gen.send(ready)
    except StopIteration as end:
        return end.value


def _connect(session: Session) -> _Connection:
    try:
        # A custom engine may request a password from a service that is away.
        parameters: dict[str, Any] = connections[session.alias].get_connection_params()
    except ImproperlyConfigured:
        raise
    except Exception as error:  # the service's client may raise anything
        raise Disconnected(_one_line(error)) from error
    parameters |= {"cursor_factory": psycopg.Cursor, "prepare_threshold": 5, "application_name": session.name}
    if session.dsn:
        parameters = {"conninfo": session.dsn, "application_name": session.name, "context": parameters["context"]}
    try:
        given = conninfo_to_dict(session.dsn) if session.dsn else parameters
        parameters |= _in_time(given, session.deadline_seconds)
        connection = _Connection.connect(autocommit=True, **parameters)
    except (psycopg.Error, OSError) as error:
        raise Disconnected(_one_line(error)) from error
    connection.session = session
    # Django's own loader is written in Python and would take most of the time of a claim; see `results.in_django_time`.
    connection.adapters.register_loader("timestamptz", TimestamptzLoader)
    return connection


def plain_parameters(alias: str, seconds: float) -> dict[str, str | int]:
    """The connection parameters of an alias that can be sent as JSON to a process without Django; none if they cannot
    be determined.

    Args:
        seconds: to connect.
    """
    try:
        given = connections[alias].get_connection_params()
    except Exception:  # noqa: BLE001 - a custom engine may raise anything, as above
        return {}
    return {name: value for name, value in {**given, **_in_time(given, seconds)}.items() if type(value) in (str, int)}


def _in_time(given: Mapping[str, Any], seconds: float) -> dict[str, Any]:
    """Parameters to add to the connection parameters `given`.

    All hosts are tried within about `seconds`, with at least 2 seconds each. Of several hosts one that accepts writes
    is chosen.
    """
    hosts = str(given.get("host") or given.get("hostaddr") or "").count(",") + 1
    most, own = max(2, int(seconds / hosts)), str(given.get("connect_timeout") or 0)
    added: dict[str, Any] = {name: value for name, value in _KEEPALIVES.items() if name not in given}
    if own.isdecimal():  # else psycopg reports what is wrong with it
        added["connect_timeout"] = min(int(own) or most, most)
    if hosts > 1 and not given.get("target_session_attrs"):
        added["target_session_attrs"] = "read-write"
    return added


def _prepare(connection: _Connection) -> None:
    """Check that the server accepts writes, and set the session up."""
    session = connection.session
    if role := connections[session.alias].settings_dict.get("OPTIONS", {}).get("assume_role"):
        connection.execute(psycopg.sql.SQL("SET ROLE {}").format(psycopg.sql.Identifier(role)))
    [(recovering, isolation, pid)] = connection.execute(
        "SELECT pg_is_in_recovery(), current_setting('default_transaction_isolation'), pg_backend_pid()"
    ).fetchall()
    if recovering:
        raise psycopg.OperationalError("the server is a read-only standby")
    session.is_pooled = pid != connection.info.backend_pid  # a pooler reports a number of its own
    if session.is_pooled:
        # A pooler would pass our settings on to other clients. If its sessions use an isolation level above READ
        # COMMITTED, more statements have to be tried again.
        session.prepares = False
        return
    if isolation != "read committed":
        connection.execute("SET default_transaction_isolation = 'read committed'")
    limit = str(max(int(session.deadline_seconds * SERVER_SHARE * 1000), 1))
    # The best plan of our statements does not depend on their values. Planning a claim takes as long as claiming 50
    # tasks. A plan that was made while a table was small must not read all of it when it has grown.
    connection.execute(
        "SELECT set_config('statement_timeout', %s, false), "
        "set_config('plan_cache_mode', 'force_generic_plan', false), set_config('jit', 'off', false), "
        "set_config('enable_seqscan', 'off', false), set_config('max_parallel_workers_per_gather', '0', false)",
        [limit],
    )


def _is_server_side(error: psycopg.Error) -> bool:
    """Did the server cause the error, not the statement? SQLSTATE 57P: shutdown, 53: resources, 08: connection, 25006:
    read-only.

    An error without a code was raised on this side: an operational one because of a lost connection, any other because
    of our data.
    """
    if error.sqlstate is None:
        return isinstance(error, (psycopg.OperationalError, psycopg.InterfaceError))
    return error.sqlstate[:3] == "57P" or error.sqlstate[:2] in ("08", "53") or error.sqlstate == READ_ONLY


def _one_line(error: BaseException) -> str:
    return " ".join(str(error).split()) or type(error).__name__
