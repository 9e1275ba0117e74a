"""Runs hand-written statements on Django's connections, and formats their parameters."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, TypeVar, cast
from uuid import UUID

import psycopg
from django.db import DatabaseError, connections
from psycopg import sql

from django_dhara.database import direct, prepared
from django_dhara.database.setup_errors import explain_setup_errors

#: Runs one statement with named parameters and returns its rows.
Execute = Callable[[str, Mapping[str, Any]], Sequence[tuple[Any, ...]]]


class FrequentStatement(str):
    """A statement that workers run frequently. The session caches its cursor and fetches its rows in binary format."""

    __slots__ = ()


def array(values: Sequence[object]) -> str:
    """Return a PostgreSQL array literal. The statement must cast the parameter to the right array type.

    Given a list, psycopg would look up the type of each element and convert each one separately. That would be the most
    expensive part of settling a batch of runs.

    Args:
        values: None, strings, numbers, UUIDs, datetimes or bytes.
    """
    types = set(map(type, values))
    if types <= {type(None)}:  # most columns are all NULL, or have one type that needs no escaping
        return "{" + ",".join(["NULL"] * len(values)) + "}"
    if types == {UUID}:  # faster than calling str() on each UUID
        return "{" + b"".join([id_.int.to_bytes(16) for id_ in cast("Sequence[UUID]", values)]).hex(",", 16) + "}"
    if types <= {int, float, bool}:
        return "{" + ",".join(map(str, values)) + "}"
    if types == {str}:
        texts = '","'.join(cast("Sequence[str]", values))
        if "\\" not in texts and texts.count('"') == 2 * len(values) - 2:
            return '{"' + texts + '"}'
    return "{" + ",".join([_format_array_element(value) for value in values]) + "}"


def _format_array_element(value: object) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, (int, float)):
        return str(value)
    text_ = "\\x" + value.hex() if isinstance(value, bytes) else str(value)
    return '"' + text_.replace("\\", "\\\\").replace('"', '\\"') + '"'


def text_of(statement: Any) -> str:
    """Return the SQL of anything that a cursor accepts."""
    if isinstance(statement, str):
        return statement
    if isinstance(statement, bytes):
        return statement.decode(errors="replace")
    # `str()` does not return the SQL of a statement composed with psycopg.sql, such as one that quotes a schema name.
    return statement.as_string(None) if isinstance(statement, sql.Composable) else str(statement)


def on(alias: str, *, prepare: bool = False) -> Execute:
    """Return a function that runs statements on this thread's Django connection, in its open transaction, if any."""
    return lambda statement, parameters: run(connections[alias], statement, parameters, prepare=prepare)


def run(
    connection: Any, statement: str, parameters: Mapping[str, Any], *, prepare: bool = False
) -> Sequence[tuple[Any, ...]]:
    """Run one statement on a Django connection, and return its rows."""
    try:
        if prepare and (prepared_rows := prepared.run(connection, statement, parameters)) is not None:
            return prepared_rows
        if (
            type(statement) is direct.DirectStatement
            and (texts := direct.run(connection, statement, parameters)) is not None
        ):
            return texts
        with connection.cursor() as cursor:
            cursor.execute(statement, parameters)
            rows: Sequence[tuple[Any, ...]] = [] if cursor.rownumber is None else cursor.fetchall()
            return rows
    except DatabaseError:
        with explain_setup_errors(connection.alias):
            raise


T = TypeVar("T")

#: The default number of rows per statement.
CHUNK = 5000


def chunks(items: Sequence[T], size: int = CHUNK) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


#: Errors that a retry cannot fix: the server or psycopg rejects the data.
UNSTORABLE_ERRORS = (
    psycopg.DataError,
    psycopg.IntegrityError,
    psycopg.InternalError,
    psycopg.NotSupportedError,
    psycopg.ProgrammingError,
    psycopg.errors.ProgramLimitExceeded,
    psycopg.errors.StatementTooComplex,
    psycopg.errors.RaiseException,
    UnicodeError,
)


def can_use_table(execute: Execute, table: str, privilege: str = "SELECT") -> bool:
    """Return whether this role has a privilege on a table."""
    statement = "/* dhara:has_privilege */ SELECT has_table_privilege(%(table)s::text, %(privilege)s)"
    return bool(execute(statement, {"table": table, "privilege": privilege})[0][0])
