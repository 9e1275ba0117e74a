"""Runs a short statement on a Django connection without creating a cursor.

For a statement such as the one that completes an atomic task, the cursor would take most of the time in Python.
"""

from __future__ import annotations

import selectors
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Any, TypeVar

import psycopg
from psycopg.pq import ExecStatus, TransactionStatus

from django_dhara.database.prepared import number_parameters
from django_dhara.telemetry.optimizations import expect, is_usable

Wrapper = TypeVar("Wrapper", bound=Callable[..., Any])
#: For a single socket, this is faster than the default selector. Windows has no poll().
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)

#: A list, because a project's wrappers may not be hashable.
_bypassed: list[Callable[..., Any]] = []


class DirectStatement(str):
    """A statement that `sql.run` may send without a cursor. It must return only text columns that are not NULL."""

    __slots__ = ()


def may_bypass(wrapper: Wrapper) -> Wrapper:
    """Declare that an execute wrapper does not need to see direct statements."""
    _bypassed.append(wrapper)
    return wrapper


def run(connection: Any, statement: str, parameters: Mapping[str, Any]) -> list[tuple[str, ...]] | None:
    """Run the statement with its parameters as text. Return None, without running it, if it needs a cursor."""
    raw = connection.connection
    is_possible = isinstance(raw, psycopg.Connection) and is_usable("direct statements", _probe, connection, raw)
    if not is_possible or _needs_cursor(connection, raw):
        return None
    (text, names), encoding = number_parameters(statement), raw.info.encoding
    values = [None if (value := parameters[name]) is None else str(value).encode(encoding) for name in names]
    with connection.wrap_database_errors, raw.lock:
        if not connection.autocommit and raw.pgconn.transaction_status == TransactionStatus.IDLE:
            return None  # another thread has just rolled back, so the statement would commit by itself; see `abort.py`
        result = raw.pgconn.exec_params(text.encode(encoding), values)
        if result.status != ExecStatus.TUPLES_OK:
            if raw.closed:  # libpq reports a lost connection as a result without an error code
                raise psycopg.OperationalError(result.error_message.decode(encoding, "replace"))
            raise psycopg.errors.error_from_result(result, encoding)
    columns = range(result.nfields)
    return [
        tuple((result.get_value(row, column) or b"").decode(encoding) for column in columns)
        for row in range(result.ntuples)
    ]


def peek(connection: Any, statement: str, seconds: float) -> str | None:
    """Return a query's first value. Return None if it has none or fails, or if the connection is not open and idle.

    Raises:
        TimeoutError: the server has not responded in time. The connection is closed, and Django opens another one.
    """
    raw, value = connection.connection, None
    is_open = isinstance(raw, psycopg.Connection) and connection.autocommit
    if not is_open or raw.pgconn.transaction_status != TransactionStatus.IDLE:
        return None
    try:
        with suppress(psycopg.OperationalError), raw.lock, _Selector() as selector:
            selector.register(raw.pgconn.socket, selectors.EVENT_READ)
            raw.pgconn.send_query(statement.encode())
            while raw.pgconn.transaction_status == TransactionStatus.ACTIVE:
                if raw.pgconn.is_busy() and not selector.select(seconds):
                    raise TimeoutError(f"no response within {seconds:g} s")
                raw.pgconn.consume_input()
                while not raw.pgconn.is_busy() and (result := raw.pgconn.get_result()):
                    value = result.get_value(0, 0) if result.ntuples else value
    finally:
        if raw.pgconn.transaction_status == TransactionStatus.ACTIVE:
            connection.close()
    return value.decode() if value else None


def _probe(connection: Any, raw: psycopg.Connection[Any]) -> None:
    expect(connection, queries_logged=object, execute_wrappers=list, _cursor=Callable)
    expect(raw, lock=AbstractContextManager)
    expect(psycopg.errors.error_from_result(raw.pgconn.make_empty_result(ExecStatus.FATAL_ERROR), "ascii"), args=tuple)


def _needs_cursor(connection: Any, raw: psycopg.Connection[Any]) -> bool:
    """Whether anything observes the connection's queries, or a cursor would do more than send the statement.

    For example, psycopg begins a transaction only with its first query, and Django rejects queries in a broken one.
    Backends such as that of django-tenants select the schema when they create a cursor.
    """
    expected_status = TransactionStatus.IDLE if connection.autocommit else TransactionStatus.INTRANS
    return bool(
        raw.pgconn.transaction_status != expected_status
        or raw.pgconn.pipeline_status
        or connection.needs_rollback
        or connection.queries_logged
        or not all(wrapper in _bypassed for wrapper in connection.execute_wrappers)
        or not _has_plain_cursors(connection)
    )


def may_prepare(connection: Any) -> bool:
    """Whether a direct statement may be prepared.

    If `CONN_MAX_AGE` is 0, that would keep the session from becoming a spare. It also skips the backend's `_cursor()`.
    """
    return connection.settings_dict["CONN_MAX_AGE"] != 0 and _has_plain_cursors(connection)


def _has_plain_cursors(connection: Any) -> bool:
    return getattr(getattr(connection, "_cursor", None), "__qualname__", "") == "BaseDatabaseWrapper._cursor"
