"""A worker's dedicated PostgreSQL session. Task code never uses it, and each statement has a deadline.

It is a psycopg connection built from Django's connection parameters, so that custom database engines work. It uses
autocommit and prepared statements. The client enforces the deadline, because after a silent network failure no response
arrives, not even the server's own timeout error.
"""

from __future__ import annotations

import selectors
from collections.abc import Mapping, Sequence
from contextlib import closing
from functools import partial
from time import monotonic
from typing import Any

import psycopg
from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from psycopg.conninfo import conninfo_to_dict
from psycopg.types.datetime import TimestamptzLoader

from django_dhara.database import failover
from django_dhara.database.ownership import Ownership, find_ownership, proves_sharing, read_server_pid
from django_dhara.database.prepared import number_parameters
from django_dhara.database.sql import FrequentStatement
from django_dhara.telemetry import counters
from django_dhara.telemetry.log_events import one_line

#: The SQLSTATEs for a deadlock, a serialization failure, a lock timeout and a statement timeout. The statement had no
#: effect and can be retried.
TRY_AGAIN = frozenset({"40P01", "40001", "55P03", "57014"})
#: The SQLSTATEs for an unknown or duplicate prepared statement. These errors occur when a pooler switches to another
#: server session. After such an error, the session stops using prepared statements.
NOT_PREPARED = frozenset({"26000", "42P05"})
#: The SQLSTATE for a read-only server (a standby, or the old primary after a failover). After this error, the session
#: reconnects to find the primary.
READ_ONLY = "25006"
#: The server's statement timeout, as a fraction of the client's deadline. Because the server times out first, the
#: worker receives an error that confirms that a blocked statement had no effect. It also prevents a statement from
#: claiming tasks after the worker has stopped waiting for it.
SERVER_TIMEOUT_FRACTION = 0.8

_BACKEND_PID = "/* dhara:pooler */ SELECT pg_backend_pid()"
#: The function of PostgreSQL that warns of a commit that no standby has confirmed. Unlike the warning, its name is not
#: translated.
_WAITS_FOR_STANDBY = "SyncRepWaitForLSN"
#: The time limit for each statement on the second connection of a probe for shared sessions.
_PROBE_SECONDS = 1.0


#: A firewall may drop connections that are idle for a long time. With these settings, the OS detects that within a
#: minute.
_KEEPALIVES = {"keepalives": 1, "keepalives_idle": 30, "keepalives_interval": 10, "keepalives_count": 3}


class Disconnected(Exception):
    """The server cannot be reached. It is not known whether the statement was executed."""

    @property
    def is_shortage(self) -> bool:
        """Whether the server reported that it is out of disk space, memory or connections."""
        return (getattr(self.__cause__, "sqlstate", None) or "").startswith("53")

    @property
    def is_overdue(self) -> bool:
        """Whether the connection was open, but the server did not respond before the deadline."""
        return isinstance(self.__cause__, _DeadlineExceeded)

    @property
    def is_rejected_login(self) -> bool:
        """Whether the server asked for a password, and then refused the connection. A full server can do that too."""
        attempt = getattr(self.__cause__, "pgconn", None)
        return bool(attempt and (attempt.used_password or attempt.needs_password))

    @property
    def is_silence(self) -> bool:
        """Whether a statement or a connection attempt timed out, in which case a retry may also be slow."""
        return isinstance(self.__cause__, (_DeadlineExceeded, psycopg.errors.ConnectionTimeout))


#: How many seconds to wait before retrying a statement that failed with a transient error.
BUSY_SECONDS = 0.1


class Busy(Exception):
    """The statement failed with a transient error and had no effect."""

    @property
    def is_overdue(self) -> bool:
        """Whether the server canceled the statement because it took too long."""
        return isinstance(self.__cause__, psycopg.errors.QueryCanceled)


class Session:
    """A database connection that can be reopened after it is lost.

    Args:
        name: the session's application_name in `pg_stat_activity`.
        deadline_seconds: the time limit for each statement.
        dsn: a connection string to use instead of the settings in DATABASES.
    """

    def __init__(self, alias: str, name: str, *, deadline_seconds: float, dsn: str = "") -> None:
        self.alias = alias
        self.name = name
        self.deadline_seconds = deadline_seconds
        self.dsn = dsn
        #: Whether to use prepared statements. They need a private session.
        self.prepares = True
        self.ownership = Ownership.DIRECT
        self._connection: _Connection | None = None
        self._cursors: dict[str, psycopg.RawCursor[Any]] = {}
        #: The session's purpose, used as a metric label: the second word of a name such as "dhara worker 0198...".
        self._metric_label = (*name.split(), "")[1]

    @property
    def is_pooled(self) -> bool:
        """Whether the connection goes through a pooler or a proxy."""
        return self.ownership is not Ownership.DIRECT

    @property
    def is_private(self) -> bool:
        """Whether the session's settings may be changed and relied on."""
        return self.ownership.is_private

    def hurry(self) -> None:
        """Limit every statement, including the current one, to 2 seconds. Called when the worker is stopping."""
        self.deadline_seconds = min(self.deadline_seconds, 2.0)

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
            Disconnected: the connection failed. The message is psycopg's.
        """
        if self._connection is not None:
            return
        try:
            self._connection = _connect(self)
        except Disconnected:
            counters.DATABASE_ERRORS.add(self._metric_label, "connect")
            raise
        counters.CONNECTS.add(self._metric_label)

    def execute(self, statement: str, parameters: Mapping[str, Any] | None = None) -> Sequence[tuple[Any, ...]]:
        """Run one statement in its own transaction and return its rows.

        Raises:
            Disconnected: the connection was lost. The session is closed.
            Busy: a temporary failure; try again.
            psycopg.Error: any other error, such as data that the server refuses.
        """
        text, values = statement, None
        if parameters is not None:
            text, names = number_parameters(statement)
            values = [*map(parameters.__getitem__, names)]
        try:
            cursor = self._cursor(statement).execute(text, values, prepare=None if self.prepares else False)
            if self._connection is not None and self._connection.is_unconfirmed:
                raise psycopg.OperationalError("the commit was canceled before a synchronous standby had confirmed it")
            return [] if cursor.rownumber is None else cursor.fetchall()
        except psycopg.Error as error:
            if error.sqlstate in NOT_PREPARED:
                self.prepares = False
            if error.sqlstate in TRY_AGAIN | NOT_PREPARED:
                counters.DATABASE_ERRORS.add(self._metric_label, "busy")
                raise Busy(one_line(error)) from error
            if self.raw.closed or _is_server_side(error):  # a statement that exceeded its deadline also ends up here
                counters.DATABASE_ERRORS.add(self._metric_label, "lost")
                self.close()
                raise Disconnected(one_line(error)) from error
            counters.DATABASE_ERRORS.add(self._metric_label, "refused")
            raise

    def _cursor(self, statement: str) -> psycopg.RawCursor[Any]:
        cursor = self._cursors.get(statement) or psycopg.RawCursor(self.raw)
        if isinstance(statement, FrequentStatement):
            self._cursors[statement], cursor.format = cursor, psycopg.pq.Format.BINARY
        return cursor

    def identify_server(self) -> failover.Primary:
        """Return the address and the start time of the server."""
        [(started_at,)] = self.execute("/* dhara:server */ SELECT pg_postmaster_start_time()::text")
        return failover.Primary(self.raw.info.host, failover.address_of(self.raw), started_at)

    def shares_sessions(self, other: Session) -> bool:
        """Whether a probe proves that a pooler shares this session with other connections."""
        return not self.is_private and proves_sharing(
            lambda: self.execute(_BACKEND_PID)[0][0], lambda: other.execute(_BACKEND_PID)[0][0]
        )

    def close(self) -> None:
        """Close the connection without waiting for the server."""
        connection, self._connection = self._connection, None
        self._cursors.clear()
        if connection is not None:
            connection.close()


class _DeadlineExceeded(psycopg.OperationalError):
    """A statement exceeded its deadline."""


class _Connection(psycopg.Connection[Any]):
    session: Session
    #: True if the server has reported a commit as successful although a failover could still undo it.
    is_unconfirmed = False

    def wait(self, gen: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return super().wait(_enforce_deadline(self, gen), *args, **kwargs)
        except _DeadlineExceeded:
            # A primary that is cut off from its standbys accepts connections, but completes no commit.
            failover.try_last(self.info.host, failover.address_of(self)[1])
            raise

    def on_notice(self, notice: psycopg.errors.Diagnostic) -> None:
        self.is_unconfirmed |= notice.source_function == _WAITS_FOR_STANDBY


def _enforce_deadline(connection: _Connection, gen: Any) -> Any:
    """Wrap psycopg's generator to enforce the deadline. While it waits, psycopg resumes the generator every 0.1 s."""
    session, started_at = connection.session, monotonic()
    try:
        events = next(gen)
        while True:
            ready = yield events
            if monotonic() - started_at > session.deadline_seconds and not _is_ready(connection, events):
                raise _DeadlineExceeded(f"no response within {session.deadline_seconds:g} s")
            events = gen.send(ready)
    except StopIteration as end:
        return end.value


def _is_ready(connection: _Connection, events: int) -> bool:
    """Ask the socket itself. Before version 3.2.11, psycopg's C extension also reports it as ready after a timeout."""
    with getattr(selectors, "PollSelector", selectors.SelectSelector)() as selector:  # Windows has no poll()
        selector.register(connection.fileno(), events)
        return bool(selector.select(0))


def probe_sharing(alias: str, raw: psycopg.Connection[Any], dsn: str = "") -> bool:
    """Open a second connection, and return whether it proves that `raw` shares its session."""
    session = Session(alias, "dhara probe", deadline_seconds=_PROBE_SECONDS, dsn=dsn)
    try:
        with closing(_open_connection(session)) as other:
            return proves_sharing(partial(read_server_pid, raw), partial(read_server_pid, other))
    except (Disconnected, psycopg.OperationalError):
        if raw.pgconn.transaction_status != psycopg.pq.TransactionStatus.IDLE:
            raise  # the caller's own connection has failed
    # The pooler has no second session to spare. If it is that busy and shares sessions, ours will change.
    return proves_sharing(partial(read_server_pid, raw), lambda: 0)


def _open_connection(session: Session) -> _Connection:
    try:
        # A custom engine may fetch the password from a service that is unavailable.
        parameters: dict[str, Any] = connections[session.alias].get_connection_params()
    except ImproperlyConfigured:
        raise
    except Exception as error:  # the service's client library may raise any exception
        raise Disconnected(one_line(error)) from error
    parameters |= {"cursor_factory": psycopg.Cursor, "prepare_threshold": 5, "application_name": session.name}
    if session.dsn:
        parameters = {"conninfo": session.dsn, "application_name": session.name, "context": parameters["context"]}
    try:
        user_parameters = conninfo_to_dict(session.dsn) if session.dsn else parameters
        parameters |= _timeout_parameters(user_parameters, session.deadline_seconds)
        connection = _Connection.connect(autocommit=True, **failover.sort_hosts(parameters))
    except (psycopg.Error, OSError) as error:
        raise Disconnected(one_line(error)) from error
    connection.session = session
    return connection


def _connect(session: Session) -> _Connection:
    connection = _open_connection(session)
    connection.add_notice_handler(connection.on_notice)
    if not session.dsn:
        failover.watch(session.alias, connection)
    # Django's own timestamp loader is written in Python and would account for most of the time that a claim takes; see
    # `results.to_django_datetime`.
    connection.adapters.register_loader("timestamptz", TimestamptzLoader)
    try:
        _configure_session(connection)
    except (psycopg.Error, OSError) as error:
        connection.close()
        raise Disconnected(one_line(error)) from error
    return connection


def serializable_parameters(alias: str, seconds: float) -> dict[str, str | int]:
    """Return the JSON-serializable connection parameters of an alias, for a process that runs without Django.

    The result is empty if the parameters cannot be determined.

    Args:
        seconds: the connection timeout.
    """
    try:
        user_parameters = connections[alias].get_connection_params()
    except Exception:  # noqa: BLE001 - a custom database engine may raise any exception
        return {}
    return {
        name: value
        for name, value in {**user_parameters, **_timeout_parameters(user_parameters, seconds)}.items()
        if type(value) in (str, int)
    }


def _timeout_parameters(configured: Mapping[str, Any], seconds: float) -> dict[str, Any]:
    """Return the timeout, keepalive and failover parameters to add to the connection parameters `configured`.

    All hosts are tried within about `seconds`, but each gets at least 2 seconds. If there are several hosts, one that
    accepts writes is chosen.
    """
    hosts = str(configured.get("host") or configured.get("hostaddr") or "").count(",") + 1
    max_timeout, configured_timeout = max(2, int(seconds / hosts)), str(configured.get("connect_timeout") or 0)
    extra_parameters: dict[str, Any] = {name: value for name, value in _KEEPALIVES.items() if name not in configured}
    if configured_timeout.isdecimal():  # if the value is invalid, leave it for psycopg to report
        extra_parameters["connect_timeout"] = min(int(configured_timeout) or max_timeout, max_timeout)
    if hosts > 1 and not configured.get("target_session_attrs"):
        extra_parameters["target_session_attrs"] = "read-write"
    return extra_parameters


def _configure_session(connection: _Connection) -> None:
    """Check that the server accepts writes, and configure the session."""
    session = connection.session
    if role := connections[session.alias].settings_dict.get("OPTIONS", {}).get("assume_role"):
        connection.execute(psycopg.sql.SQL("SET ROLE {}").format(psycopg.sql.Identifier(role)))
    [(is_standby, isolation, pid)] = connection.execute(
        "SELECT pg_is_in_recovery(), current_setting('default_transaction_isolation'), pg_backend_pid()"
    ).fetchall()
    if is_standby:
        raise psycopg.OperationalError("the server is a read-only standby")
    failover.try_first(connection.info.host, failover.address_of(connection)[1])
    probe = partial(probe_sharing, session.alias, connection, session.dsn)
    session.ownership = find_ownership(session.alias, connection, server_pid=pid, probe=probe)
    if not session.is_private:
        # Leave the settings unchanged, because a pooler would leak them to other clients. If the pooler's sessions use
        # an isolation level stricter than READ COMMITTED, statements will need more retries.
        session.prepares = False
        return
    if isolation != "read committed":
        connection.execute("SET default_transaction_isolation = 'read committed'")
    limit = str(max(int(session.deadline_seconds * SERVER_TIMEOUT_FRACTION * 1000), 1))
    # Use generic plans: the best plan for our statements does not depend on their parameters, and planning a claim
    # takes as long as claiming 50 tasks. Disable sequential scans, so that a plan made for a small table stays fast
    # when the table grows.
    connection.execute(
        "SELECT set_config('statement_timeout', %s, false), "
        "set_config('plan_cache_mode', 'force_generic_plan', false), set_config('jit', 'off', false), "
        "set_config('enable_seqscan', 'off', false), set_config('max_parallel_workers_per_gather', '0', false)",
        [limit],
    )


def _is_server_side(error: psycopg.Error) -> bool:
    """Whether the error was caused by the server or the connection, rather than by the statement.

    The SQLSTATEs are 57P (shutdown), 53 (insufficient resources), 08 (connection) and 25006 (read-only). An error
    without a SQLSTATE comes from the client: an operational error means that the connection was lost, and any other
    error means that the data is invalid.
    """
    if error.sqlstate is None:
        return isinstance(error, (psycopg.OperationalError, psycopg.InterfaceError))
    return error.sqlstate[:3] == "57P" or error.sqlstate[:2] in ("08", "53") or error.sqlstate == READ_ONLY
