"""Holds all that Dhara knows about one of Django's connections, and wraps that connection's methods.

A Django connection outlives its PostgreSQL *sessions*. `ConnectionState.condition()` describes the current session, and
`run/connections/isolation.py` decides from that whether another run may use it.
"""

from __future__ import annotations

import select
from collections.abc import Callable
from enum import Flag, IntEnum, auto
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING, Any, Protocol

import psycopg
from django.db.backends.postgresql.base import DatabaseWrapper
from psycopg.pq import TransactionStatus

if TYPE_CHECKING:
    from django_dhara.database.spare_connections import ReusableSession

#: Session settings that the server reports to the client whenever they change (search_path since PostgreSQL 18).
_REPORTED_SETTINGS = (
    b"TimeZone", b"DateStyle", b"IntervalStyle", b"client_encoding", b"application_name",
    b"default_transaction_read_only", b"standard_conforming_strings", b"session_authorization", b"is_superuser",
    b"search_path",  # must be the last; see `_have_settings_changed()`
)  # fmt: skip

_IDLE = int(TransactionStatus.IDLE)

#: When a connection to each database has last turned out to be lost or read-only. Older ones are probably no better.
_stale_before: dict[str, float] = {}


class Condition(Flag):
    """The ways in which a connection can differ from one that has just been opened."""

    AS_NEW = 0

    IN_ATOMIC_BLOCK = auto()
    #: The server is in a transaction, whether or not Django knows that.
    IN_TRANSACTION = auto()
    #: Autocommit is off, perhaps because the project's settings say so.
    NO_AUTOCOMMIT = auto()
    #: Autocommit differs from the project's settings.
    AUTOCOMMIT_CHANGED = auto()

    #: A statement has set the search path, and nothing else.
    HAS_PATH = auto()
    #: A statement may have changed the session in any other way.
    ALTERED = auto()
    #: A setting that the server reports, or one of psycopg, has changed.
    SETTINGS_CHANGED = auto()
    #: The session was opened before the worker began to watch, so its changes are unknown.
    UNWATCHED = auto()

    #: A statement has failed for a reason other than its data.
    FAILED = auto()
    #: A newer session to the same database has turned out to be lost or read-only.
    STALE = auto()
    #: The server has ended the session, but psycopg has not noticed yet.
    TERMINATED = auto()
    #: psycopg's connection is closed, but Django still has it.
    LOST = auto()
    #: The connection is closed or lost, or its database is not PostgreSQL.
    NO_SESSION = auto()

    #: Other threads may use the connection.
    SHARED = auto()


class Purpose(IntEnum):
    """The reasons for wrapping a connection's methods, from the innermost wrapper of a method to the outermost."""

    #: `get_connection_params()` tries the primary server first.
    FAILOVER = auto()
    #: `get_new_connection()` takes a spare session.
    SPARES = auto()
    #: `close()` and `close_if_unusable_or_obsolete()` return no changed session to Django's pool.
    POOL = auto()
    #: `ensure_connection()` notices that another run begins a query, and `chunked_cursor()` watches each fetch.
    ISOLATION = auto()
    #: `commit()` is refused after a cutoff. `rollback()` and `close()` wait for an abort, which must not meet a session
    #: that `POOL` has passed on. `run_and_clear_commit_hooks()` is exempt from a cutoff.
    CUTOFF = auto()
    #: `commit()` stores a checkpoint, before `CUTOFF` has the last word. `savepoint_rollback()` drops it.
    CHECKPOINTS = auto()
    #: `commit()` and the rollbacks raise if an interruption has broken the transaction, except after `set_rollback()`.
    INTERRUPTS = auto()


class UsageByRun(Protocol):
    """How a run uses a connection. `Usage` in `run/cutoff.py` implements this."""

    is_rolled_back: bool

    @property
    def is_cut_off(self) -> bool: ...


class ConnectionState:
    """The state of one Django connection. Get it with `state_of()`."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self._methods: dict[str, _WrappedMethod] = {}
        self._purposes: set[Purpose] = set()
        #: Which run uses the connection. It is None until a worker watches the connection.
        self.usage: UsageByRun | None = None
        #: The current session, if it may become a spare.
        self.reusable: ReusableSession | None = None
        #: Monotonic times at which the session was opened, and at which a run has last taken it over.
        self.opened_at = self.checked_at = 0.0
        self.has_failed = self.has_path = self.is_altered = False
        #: The latest statement that has changed the session.
        self.last_change = ""
        #: The number of open savepoints with which the test tools protect a test's transaction.
        self.test_savepoints = 0
        self._first_settings: tuple[Any, ...] | None = None
        #: Whether the session is meant to autocommit, and only Django's usual rules decide when it is closed.
        self._is_ordinary = False

    def wrap(self, purpose: Purpose, **wrappers: Callable[..., object]) -> None:
        """Have each named method call `wrapper(connection, method, *arguments)`, unless that was done before.

        The methods are replaced on the connection object, and are never restored. The order of their wrappers depends
        only on the purposes.
        """
        if purpose in self._purposes:
            return
        self._purposes.add(purpose)
        for name, wrapper in wrappers.items():
            if name not in self._methods:
                self._methods[name] = _WrappedMethod(getattr(self._connection, name))
                setattr(self._connection, name, self._methods[name])
            self._methods[name].add(purpose, partial(wrapper, self._connection))

    def record_new_session(self) -> None:
        self.has_failed = self.has_path = self.is_altered = False
        self.opened_at = self.checked_at = monotonic()
        self._first_settings = () if (raw := self.session) is None else _read_settings(raw)
        settings, check = self._connection.settings_dict, self._connection.close_if_unusable_or_obsolete
        has_usual_check = getattr(check, "__func__", None) is DatabaseWrapper.close_if_unusable_or_obsolete
        self._is_ordinary = bool(
            raw and has_usual_check and settings["AUTOCOMMIT"] and not settings["OPTIONS"].get("pool")
        )

    def can_stay(self, *, check_settings: bool = False) -> bool:
        """Whether `condition()` would find nothing wrong, and Django would keep the session.

        That is the usual case between two runs, and this answers it in a third of the time.
        """
        connection = self._connection
        return (
            self._is_ordinary
            and (raw := connection.connection) is not None
            and (connection.close_at is None or monotonic() < connection.close_at)
            and connection.autocommit
            and not (connection.in_atomic_block or connection.errors_occurred)
            and not (self.has_failed or self.has_path or self.is_altered or (_stale_before and self.is_stale))
            and raw.pgconn.transaction_status == _IDLE  # it is unknown if the session is closed
            and not (check_settings and _read_settings(raw) != self._first_settings)
            and not is_terminated(raw)
        )

    def mark_all_stale(self) -> None:
        """Record that all sessions of this process to the same database should be replaced."""
        _stale_before[self._connection.alias] = monotonic()

    @property
    def is_stale(self) -> bool:
        return self.opened_at < _stale_before.get(self._connection.alias, 0.0)

    @property
    def session(self) -> psycopg.Connection[Any] | None:
        """The underlying psycopg connection, or None if it is closed or the database is not PostgreSQL."""
        raw = self._connection.connection
        return raw if isinstance(raw, psycopg.Connection) and not raw.closed else None

    def condition(self, *, check_socket: bool = False, check_settings: bool = False) -> Condition:
        """Return the connection's condition, without a query.

        Args:
            check_socket: also detect `TERMINATED`. That matters before a session is used.
            check_settings: also detect `SETTINGS_CHANGED`. That matters afterward. Both checks take microseconds.
        """
        connection = self._connection
        found = self._session_condition(check_socket, check_settings)
        if connection.in_atomic_block:
            found |= Condition.IN_ATOMIC_BLOCK
        if not connection.autocommit:
            found |= Condition.NO_AUTOCOMMIT
        if connection.connection is not None and connection.autocommit != connection.settings_dict["AUTOCOMMIT"]:
            found |= Condition.AUTOCOMMIT_CHANGED
        if self.has_path:
            found |= Condition.HAS_PATH
        if self.is_altered:
            found |= Condition.ALTERED
        if self._first_settings is None:
            found |= Condition.UNWATCHED
        if connection.allow_thread_sharing:
            found |= Condition.SHARED
        return found

    def _session_condition(self, check_socket: bool, check_settings: bool) -> Condition:
        if (raw := self.session) is None:
            is_lost = isinstance(self._connection.connection, psycopg.Connection)
            return Condition.NO_SESSION | Condition.LOST if is_lost else Condition.NO_SESSION
        found = Condition.AS_NEW
        if raw.pgconn.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
            found |= Condition.IN_TRANSACTION
        if check_settings and self._have_settings_changed(raw):
            found |= Condition.SETTINGS_CHANGED
        if self.has_failed:
            found |= Condition.FAILED
        if self.is_stale:
            found |= Condition.STALE
        if check_socket and is_terminated(raw):
            found |= Condition.TERMINATED
        return found

    def _have_settings_changed(self, raw: psycopg.Connection[Any]) -> bool:
        compared = slice(-1 if self.has_path else None)
        return self._first_settings is not None and _read_settings(raw)[compared] != self._first_settings[compared]


def state_of(connection: Any) -> ConnectionState:
    try:
        state: ConnectionState = connection.dhara_state
    except AttributeError:
        state = connection.dhara_state = ConnectionState(connection)
    return state


def is_terminated(raw: psycopg.Connection[Any]) -> bool:
    """The server only writes to an idle session when terminating it, so a readable socket means that it has ended."""
    try:
        poll = select.poll()  # select() does not support descriptors above 1023
        poll.register(raw.fileno(), select.POLLIN)
        return bool(poll.poll(0))
    except (OSError, ValueError, psycopg.Error):
        return True


def _read_settings(raw: psycopg.Connection[Any]) -> tuple[Any, ...]:
    driver_settings = (raw.isolation_level, raw.read_only, raw.deferrable, raw.row_factory, raw.cursor_factory)
    return (*driver_settings, *map(raw.pgconn.parameter_status, _REPORTED_SETTINGS))


class _WrappedMethod:
    """A method with its wrappers. Other code may wrap this object too, so it stays in place when one is added."""

    def __init__(self, method: Callable[..., object]) -> None:
        self._method = self._outermost = method
        self._wrappers: dict[Purpose, Callable[..., object]] = {}

    def __call__(self, *args: Any, **kwargs: Any) -> object:
        return self._outermost(*args, **kwargs)

    def add(self, purpose: Purpose, wrapper: Callable[..., object]) -> None:
        self._wrappers[purpose], call = wrapper, self._method
        for each in sorted(self._wrappers):
            call = partial(self._wrappers[each], call)
        self._outermost = call
