"""Passes a database connection from one run to the next, where Django would close it and open another one.

With Django's default `CONN_MAX_AGE = 0`, and in `async def` functions, each run gets a new connection. Opening it takes
several times as long as a typical task. So when a run ends, its session is reset and kept as a *spare* for a moment.
Django then takes the spare instead of connecting, and initializes it like a new connection.

Spares belong to the process, not to a thread. A function that does not use the database therefore holds none.
"""

from __future__ import annotations

import os
import select
import sys
import threading
from collections.abc import Callable, Sized
from dataclasses import dataclass
from time import monotonic
from typing import Any

import psycopg
from django.db.backends.postgresql.base import DatabaseWrapper
from psycopg import sql
from psycopg.adapt import AdaptersMap
from psycopg.pq import ExecStatus

from django_dhara.compat import signature
from django_dhara.database import abort, prepared
from django_dhara.database.connection_state import Purpose, state_of
from django_dhara.database.ownership import find_ownership
from django_dhara.database.session import probe_sharing
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.optimizations import expect, is_usable

#: A spare is closed if no run has taken it after this many seconds.
IDLE_SECONDS = 0.5
#: A connection is passed on for at most this many seconds after it was opened. This bounds how long it takes for
#: changes that only apply to new sessions, such as ALTER ROLE or a new address of the server, to take effect.
MAX_AGE_SECONDS = 10.0
#: If the server has not confirmed the reset after this many seconds, a new connection is opened instead.
RESET_SECONDS = 1.0

#: The steps of DISCARD ALL, which cannot be combined with other statements. Cached plans are kept, since they have no
#: visible effect. In older minor versions, resetting the session's user does not restore the user's default role.
_RESET = (
    b"CLOSE ALL; SET SESSION AUTHORIZATION DEFAULT; RESET ROLE; RESET ALL; DEALLOCATE ALL; UNLISTEN *; "
    b"SELECT pg_catalog.pg_advisory_unlock_all(); DISCARD TEMP; DISCARD SEQUENCES"
)
#: The attributes in which a psycopg connection keeps callbacks and unread notifications.
_CLIENT_STATE = ["_notice_handlers", "_notify_handlers"]
if psycopg.__version__ not in ("3.2.2", "3.2.3"):
    _CLIENT_STATE.append("_notifies_backlog")


@dataclass(slots=True, eq=False)
class ReusableSession:
    """A psycopg connection that may be passed on. It is either in use by one Django connection, or a spare."""

    raw: psycopg.Connection[Any]
    alias: str
    parameters: dict[str, Any]
    opened_at: float
    reset: bytes = _RESET
    #: The reference count of `raw` when only this object refers to it.
    references: int = 0
    idle_until: float = 0.0


#: The spares, oldest first.
_spares: list[ReusableSession] = []
_lock = threading.Lock()
#: The thread that closes idle spares. It runs only while there are spares.
_closer: threading.Thread | None = None
#: The databases whose sessions cannot be reset, for example because a pooler shares them with other clients.
_unsuitable_aliases: set[str] = set()
#: The classes of the connections that have passed `_connects_directly`.
_direct_backends: set[type] = set()
#: When this process last forked. The forked process shares the sockets that were open then, and may use or close them.
_forked_at = float("-inf")


def keep(connection: Any) -> None:
    """Close a Django connection, but keep its session as a spare if that is safe.

    The connection must not be in a transaction.
    """
    state = state_of(connection)
    session, state.reusable = state.reusable, None
    if session is None or session.raw is not connection.connection:
        if _connects_directly(connection):
            _direct_backends.add(type(connection))
            state.wrap(Purpose.SPARES, get_new_connection=_take_or_connect)
        connection.close()
        return
    connection.connection = None
    try:
        connection.close()  # backends such as that of django-tenants clear their own state here
    finally:
        if connection.errors_occurred or not _can_be_reset(session) or not _start_reset(session):
            session.raw.close()
        else:
            _add(session)


def keep_or_end(connection: Any) -> None:
    """Like `keep`, for a session that has changed. A backend with a pool must not get it back."""
    if not _connects_directly(connection):
        connection.connection.close()
    keep(connection)


def use_from_start(connection: Any) -> None:
    """Let a Django connection take a spare before its first `keep`, instead of opening a session beside the spares."""
    options = connection.settings_dict["OPTIONS"]
    if type(connection) in _direct_backends and not options.get("pool"):
        level = psycopg.IsolationLevel(options.get("isolation_level", psycopg.IsolationLevel.READ_COMMITTED))
        vars(connection).setdefault("isolation_level", level)  # Django sets this only when it opens a session itself
        state_of(connection).wrap(Purpose.SPARES, get_new_connection=_take_or_connect)


def close_all() -> None:
    _close_idle(float("inf"))


def _connects_directly(connection: Any) -> bool:
    """Whether the connection uses Django's own code to connect to PostgreSQL, without a pool."""
    backend = type(connection)
    return (
        isinstance(connection.connection, psycopg.Connection)
        and is_usable("reused connections", _probe, connection, connection.connection)
        and backend.get_new_connection is DatabaseWrapper.get_new_connection
        and backend._close is DatabaseWrapper._close  # type: ignore[attr-defined]  # noqa: SLF001
        and not connection.settings_dict["OPTIONS"].get("pool")
    )


def _probe(connection: Any, raw: psycopg.Connection[Any]) -> None:
    signature(DatabaseWrapper.get_new_connection).bind(connection, {})
    expect(connection, _close=Callable, errors_occurred=bool, timezone_name=str | None)
    expect(raw, _adapters=AdaptersMap | None, **dict.fromkeys(_CLIENT_STATE, Sized | None))


def _can_be_reset(session: ReusableSession) -> bool:
    """Whether the session is young enough, and has no state in this process that a reset on the server would miss.

    A cursor that outlives its run, such as that of an unfinished `iterator()`, refers to the psycopg connection. When
    the cursor is closed later, it would send a statement into another run's transaction.
    """
    return (
        session.opened_at > max(monotonic() - MAX_AGE_SECONDS, _forked_at)
        and session.raw.prepare_threshold is None
        and prepared.forget(session.raw)
        and not any(getattr(session.raw, name) for name in _CLIENT_STATE)
        and sys.getrefcount(session.raw) == session.references
    )


def _start_reset(session: ReusableSession) -> bool:
    """Send the reset without waiting for the response, which is read by the run that takes the spare."""
    try:
        session.raw.pgconn.send_query(session.reset + (abort.KEEP_WATCHING if abort.is_watched(session.raw) else b""))
    except psycopg.Error:  # the connection is broken, so the next run opens a new one
        return False
    return True


def _take_or_connect(connection: Any, connect: Callable[[dict[str, Any]], Any], parameters: dict[str, Any]) -> Any:
    """Replace Django's `get_new_connection()`: return a spare if there is one, and otherwise connect."""
    if connection.alias in _unsuitable_aliases:
        return connect(parameters)
    session = _take(connection.alias, parameters)
    if session is not None and session.parameters != parameters:
        _finish_reset(session, RESET_SECONDS)
        session.raw.close()
        session = None
    if session is not None and _finish_reset(session, RESET_SECONDS):
        # Drop the adapters that were registered on the connection. psycopg has no public method for that.
        session.raw._adapters = AdaptersMap(parameters.get("context", psycopg).adapters)  # noqa: SLF001
    else:
        session = ReusableSession(connect(parameters), connection.alias, parameters, monotonic())
        if not _is_private(connection.alias, session.raw):
            _unsuitable_aliases.add(connection.alias)
            return session.raw
        if time_zone := connection.timezone_name:  # saves Django a query when it initializes the connection
            session.reset += sql.SQL("; SET TIME ZONE {}").format(time_zone).as_bytes(None)
        session.references = sys.getrefcount(session.raw)
    state_of(connection).reusable = session
    return session.raw


def _is_private(alias: str, raw: psycopg.Connection[Any]) -> bool:
    raw.autocommit = True  # Django sets this again
    try:
        return find_ownership(alias, raw, probe=lambda: probe_sharing(alias, raw)).is_private
    except (psycopg.ProgrammingError, psycopg.NotSupportedError):  # another server that speaks PostgreSQL's protocol
        return False
    except BaseException:
        raw.close()
        raise


def _finish_reset(session: ReusableSession, seconds: float) -> bool:
    """Wait for the response to the reset. Return whether the session can be used; if it cannot, close it."""
    is_reset = False
    try:
        is_reset = _read_reset_response(session, seconds)
    except (psycopg.Error, OSError):  # the server has closed the session, so the caller opens a new one
        return False
    finally:
        if not is_reset:
            session.raw.close()
    return is_reset


def _read_reset_response(session: ReusableSession, seconds: float) -> bool:
    pgconn, socket = session.raw.pgconn, select.poll()
    socket.register(pgconn.socket, select.POLLIN)
    pgconn.consume_input()
    while True:
        while pgconn.is_busy():
            if not socket.poll(seconds * 1000):
                return False
            pgconn.consume_input()
        if (result := pgconn.get_result()) is None:
            # Any further input is a leftover notification, or the message with which the server ends a session.
            return pgconn.notifies() is None and not socket.poll(0)
        if result.status == ExecStatus.FATAL_ERROR:
            reason = result.error_message.decode(errors="replace").strip()
            log_lines.RESET_FAILED.log_throttled(session.alias, database=session.alias, reason=reason)
            return False


def _take(alias: str, parameters: dict[str, Any]) -> ReusableSession | None:
    """Remove and return the newest matching spare, so that surplus spares become idle and are closed.

    If none matches, return the database's oldest spare, which the caller closes. Otherwise spares would pile up where
    each tenant has its own parameters.
    """
    with _lock:
        sessions = [session for session in _spares if session.alias == alias]
        if not sessions:
            return None
        chosen = next((session for session in reversed(sessions) if session.parameters == parameters), sessions[0])
        _spares.remove(chosen)
        return chosen


def _add(session: ReusableSession) -> None:
    global _closer
    with _lock:
        session.idle_until = monotonic() + IDLE_SECONDS
        _spares.append(session)
        if _closer is None:
            closer = threading.Thread(target=_close_when_idle, name="dhara-spares", daemon=True)
            closer.start()
            _closer = closer


def _close_when_idle() -> None:
    global _closer
    while True:
        with _lock:
            if not _spares:
                _closer = None
                return
            seconds = _spares[0].idle_until - monotonic()
        threading.Event().wait(seconds)
        _close_idle(monotonic())


def _close_idle(now: float) -> None:
    with _lock:
        idle_sessions = [session for session in _spares if session.idle_until <= now]
        del _spares[: len(idle_sessions)]
    deadline = monotonic() + RESET_SECONDS
    for session in idle_sessions:
        # With an unread response, the server would log that the connection was reset.
        if _finish_reset(session, max(deadline - monotonic(), 0.0)):
            session.raw.close()


#: In a forked process, the spares of the parent. They are neither used nor closed, because the parent still uses them.
_inherited: list[ReusableSession] = []


def _record_fork() -> None:
    global _forked_at
    _forked_at = monotonic()


def _after_fork() -> None:
    global _lock, _closer
    _lock, _closer = threading.Lock(), None
    _inherited.extend(_spares)
    _spares.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_parent=_record_fork, after_in_child=_after_fork)
