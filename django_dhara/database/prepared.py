"""Prepares the statements that enqueue tasks and complete atomic ones on Django's connection; see PREPARED_ENQUEUES."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import lru_cache
from typing import Any, Self

import psycopg

from django_dhara.database.ownership import find_ownership
from django_dhara.telemetry.optimizations import expect, is_usable

#: A connection starts using prepared statements only after it has run this many statements. If the connection lasts for
#: a single request, preparing would cost more time than it saves.
PREPARE_AFTER_STATEMENTS = 5


def run(connection: Any, statement: str, parameters: Mapping[str, Any]) -> list[Any] | None:
    """Run a query as a prepared statement, through Django's execute wrappers and query log.

    Returns None, without running the query, if this connection does not support prepared statements or has not run
    enough statements yet.
    """
    if not is_usable("prepared enqueues", _probe, connection):
        return None
    if connection.health_check_enabled:
        connection.close_if_health_check_failed()
    connection.ensure_connection()
    raw = connection.connection
    cursors = getattr(raw, __name__, None)
    if cursors is None:
        if not isinstance(raw, psycopg.Connection):
            return None
        setattr(raw, __name__, cursors := _Cursors(raw))
    if not cursors.may_prepare:
        with connection.wrap_database_errors:
            cursors.count_down(connection.alias)
        return None
    cursor: _Cursor = cursors[statement, raw.info.encoding]
    connection._prepare_cursor(cursor).execute(statement, parameters)  # noqa: SLF001 - wrap it as `cursor()` does
    return [] if cursor.rownumber is None else cursor.fetchall()


def _probe(connection: Any) -> None:
    expect(connection, health_check_enabled=object, close_if_health_check_failed=Callable)
    expect(connection._prepare_cursor(None), execute=Callable)  # noqa: SLF001


def forget(raw: psycopg.Connection[Any]) -> bool:
    """Restart the connection's count of statements. Return False if it may already have prepared statements."""
    cursors: _Cursors | None = vars(raw).pop(__name__, None)
    return cursors is None or not cursors.may_prepare


def drop_all(raw: psycopg.Connection[Any]) -> None:
    """Drop the connection's prepared statements. Older versions of psycopg would not notice a DEALLOCATE ALL."""
    forget(raw)
    with raw.transaction(force_rollback=True):
        pass  # psycopg drops them after any rollback


def is_cached(cursor: psycopg.Cursor[Any]) -> bool:
    """Whether this is one of the cursors that this module keeps open for as long as their connection."""
    return isinstance(cursor, _Cursor)


@lru_cache(maxsize=256)
def number_parameters(statement: str) -> tuple[str, list[str]]:
    """Convert named parameters to $1, $2, ..., and return the new statement and the names in order.

    psycopg can do this itself, but it does not cache the result for statements longer than 4 kB.
    """
    names = list(dict.fromkeys(filter(None, re.findall(r"%%|%\((\w+)\)s", statement))))
    return statement % {name: f"${number}" for number, name in enumerate(names, 1)}, names


class _Cursors(dict[tuple[str, str], "_Cursor"]):
    """The cursors of one connection, keyed by statement and client encoding.

    Each cursor caches the type adapters for its statement, and these keep the encoding with which they were created.
    """

    def __init__(self, raw: psycopg.Connection[Any]) -> None:
        self._raw, self.remaining, self.may_prepare = raw, PREPARE_AFTER_STATEMENTS, False

    def __missing__(self, key: tuple[str, str]) -> _Cursor:
        return self.setdefault(key, _Cursor(self._raw))

    def count_down(self, alias: str) -> None:
        self.remaining -= 1
        if not self.remaining:
            self.may_prepare = find_ownership(alias, self._raw).is_private


class _Cursor(psycopg.RawCursor[Any]):
    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        raw, (text, names) = self.connection, number_parameters(query)
        threshold, raw.prepare_threshold = raw.prepare_threshold, 0
        try:
            return super().execute(text, [*map(params.__getitem__, names)])
        except psycopg.errors.InvalidSqlStatementName as error:
            getattr(raw, __name__).may_prepare = False
            error.add_note("This connection's prepared statements were discarded. Set PREPARED_ENQUEUES to False.")
            raise
        finally:
            raw.prepare_threshold = threshold
