"""Resets Django's connections between two runs on one thread, so that nothing of a run affects the next one.

Django's own `close_old_connections()` does not undo an open transaction, disabled autocommit or a `SET search_path`,
and does not notice a dead socket. Language, time zone and context variables need no reset, because each run has a
context of its own (see `executors.py`). Only the decimal context needs one.
"""

from __future__ import annotations

import decimal
import re
import select
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import Context
from typing import Any

from django.core.cache import caches
from django.db import connections, reset_queries
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created
from psycopg import Connection as PsycopgConnection
from psycopg import Error as PsycopgError
from psycopg.pq import TransactionStatus
from psycopg.sql import Composable

from django_dhara.compat import task_backends
from django_dhara.run import commits, overdue, soft_timeout
from django_dhara.telemetry import log_lines

#: Statements that change or may change the session beyond the transaction. DO and CALL may run anything. `SET LOCAL`
#: does not count. A text may contain several statements, each after comments.
_ALTERS_SESSION = re.compile(
    r"(?:^|;)(?:\s|--[^\n]*\n|/\*.*?\*/)*"
    r"(?:set\s+(?!local\b)|reset\b|discard\b|listen\b|prepare\b|load\b|do\b|call\b|declare\b"
    r"|create\s+(?:or\s+replace\s+)?(?:(?:local|global)\s+)?temp)"
    r"|(?<!\binsert\s)(?<!\bmerge\s)\binto\s+(?:(?:local|global)\s+)?temp(?:orary)?\s|\bpg_temp\s*\."
    r"|\b(?:set_config|setseed|pg_(?:try_)?advisory_lock(?:_shared)?)\s*\(",
    re.IGNORECASE | re.DOTALL,
)


class _Threads(threading.local):
    """Has this thread ever opened a connection? If not, there is nothing to reset, which makes most functions
    cheaper."""

    connected = False


_threads = _Threads()
_watching = False


def watch() -> None:
    """Start to notice statements that change a session. Only for worker processes."""
    global _watching
    connection_created.connect(_watch_connection, dispatch_uid="django_dhara.run.isolation")
    _watching = True


def _watch_connection(connection: BaseDatabaseWrapper, **kwargs: Any) -> None:
    _threads.connected = True
    connection.dhara_altered = False  # type: ignore[attr-defined]
    connection.dhara_fresh = _visible_state(connection)  # type: ignore[attr-defined]
    if _notice not in connection.execute_wrappers:
        # Not at the end: the connection may open inside an `execute_wrapper()` block, which then removes the last one.
        connection.execute_wrappers.insert(0, _notice)
    commits.intercept(connection, "commit", overdue.guard_commit)


def _notice(execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: dict[str, Any]) -> Any:
    # str() of a statement composed by psycopg, as for the name of a tenant's schema, is not its SQL.
    text = sql if isinstance(sql, str) else sql.as_string(None) if isinstance(sql, Composable) else str(sql)
    if "SAVEPOINT" not in text:  # `atomic()` must be able to clean up
        overdue.raise_if_superseded()
        soft_timeout.raise_if_due()
    if _ALTERS_SESSION.search(text):
        context["connection"].dhara_altered = True
    return execute(sql, params, many, context)


def own_context(inherited: Context) -> Context:
    """The context that this thread copies for each run. It has caches of its own, as a thread of a web server does.

    Django keeps them in the context. So all threads would share those of the main thread or, with newer versions of
    asgiref, each run would make new ones, with new connections.
    """
    context = inherited.copy()
    for alias in caches:
        with suppress(Exception):  # the function that uses this cache gets the error
            context.run(caches.__setitem__, alias, context.run(caches.create_connection, alias))
    with suppress(Exception):
        context.run(task_backends.all)
    return context


def fresh_numbers() -> None:
    """Give this context a new decimal context. A copied context shares that of the original, so the precision that one
    function sets would round the sums of the next."""
    decimal.setcontext(decimal.Context())


def before_run() -> None:
    """Drop connections of this thread that died while idle, so that the function's first query does not fail."""
    if _watching and not _threads.connected:
        return
    for connection in connections.all(initialized_only=True):
        with _discard_on_error(connection):
            if _is_dead(connection):
                _drop(connection)
            connection.close_if_unusable_or_obsolete()
    reset_queries()


def after_run(function: str) -> None:
    """Undo what the run of `function` left behind on this thread's connections, and log it if it is a mistake."""
    if _watching and not _threads.connected:
        return
    for connection in connections.all(initialized_only=True):
        with _discard_on_error(connection):
            left = _leftover(connection)
            if left:
                log_lines.CONNECTION_LEFT.log_throttled(
                    (function, left, connection.alias), function=function, what=left, database=connection.alias
                )
                _drop(connection)
            elif _is_altered(connection):
                _drop(connection)
            connection.close_if_unusable_or_obsolete()


def close_all() -> None:
    """Close this thread's connections."""
    for connection in connections.all(initialized_only=True):
        with _discard_on_error(connection):
            _drop(connection)


@contextmanager
def _discard_on_error(connection: BaseDatabaseWrapper) -> Iterator[None]:
    """Log errors of a connection and discard it. A function can leave it in a state in which it cannot be closed."""
    try:
        yield
    except Exception:  # functions and drivers can make closing raise anything
        log_lines.CONNECTION_STUCK.log_throttled(connection.alias, database=connection.alias, exc_info=True)
        connection.connection = None


def _leftover(connection: BaseDatabaseWrapper) -> str:
    if connection.in_atomic_block:
        return "an open atomic block"
    raw = _session(connection)
    if raw is not None and raw.info.transaction_status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):
        return "an open transaction"
    if connection.connection is None or getattr(connection.connection, "closed", False) is True:
        return ""
    return "" if connection.get_autocommit() == connection.settings_dict["AUTOCOMMIT"] else "autocommit switched off"


def _is_altered(connection: BaseDatabaseWrapper) -> bool:
    if _session(connection) is None or not hasattr(connection, "dhara_fresh"):
        return False
    return bool(connection.dhara_altered or _visible_state(connection) != connection.dhara_fresh)  # type: ignore[attr-defined]


#: Settings of the session that a server reports after each change; search_path since PostgreSQL 18.
_REPORTED = (
    b"search_path", b"TimeZone", b"DateStyle", b"IntervalStyle", b"client_encoding", b"application_name",
    b"default_transaction_read_only", b"standard_conforming_strings", b"session_authorization", b"is_superuser",
)  # fmt: skip


def _visible_state(connection: BaseDatabaseWrapper) -> tuple[Any, ...]:
    """The state of the session and of psycopg's connection that is known without asking the server."""
    raw = _session(connection)
    if raw is None:
        return ()
    own = (raw.isolation_level, raw.read_only, raw.deferrable, raw.row_factory, raw.cursor_factory)
    return (*own, *map(raw.pgconn.parameter_status, _REPORTED))


def _drop(connection: BaseDatabaseWrapper) -> None:
    """Close the connection whatever state Django believes it to be in. A pool gets it back closed."""
    connection.in_atomic_block = connection.needs_rollback = connection.closed_in_transaction = False
    connection.savepoint_ids.clear()
    connection.atomic_blocks.clear()
    connection.run_on_commit.clear()
    raw = _session(connection)
    if raw is not None:
        raw.close()
    connection.close()
    connection.connection = None


def _session(connection: BaseDatabaseWrapper) -> Any:
    """The open psycopg connection behind it; None if it is closed, or belongs to another kind of database."""
    raw = connection.connection
    return raw if isinstance(raw, PsycopgConnection) and not raw.closed else None


def _is_dead(connection: BaseDatabaseWrapper) -> bool:
    """Has the server closed the session? It sends nothing to an idle session until it ends it, so a readable socket is
    a dead one."""
    raw = _session(connection)
    if raw is None:
        return isinstance(connection.connection, PsycopgConnection)
    try:
        poll = select.poll()  # select() does not support descriptors above 1023
        poll.register(raw.fileno(), select.POLLIN)
        return bool(poll.poll(0))
    except (OSError, ValueError, PsycopgError):
        return True
