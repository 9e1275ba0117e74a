"""Prepared statements on Django's connection for enqueues alone; see the option `PREPARED_ENQUEUES`."""

from __future__ import annotations

from typing import Any, Self
from weakref import WeakKeyDictionary

import psycopg

#: A connection that lasts for one request would only pay for the preparation.
AFTER_STATEMENTS = 5

#: How many statements each connection has still to run unprepared. None: all, since a pooler stands before it.
_left: WeakKeyDictionary[psycopg.Connection[Any], int | None] = WeakKeyDictionary()


def switch(wrapper: Any) -> None:
    """Let a new cursor of Django's prepare its statements. Django's wrappers and its log of queries still see them."""
    raw = wrapper.db.connection
    if not isinstance(raw, psycopg.Connection):
        return
    left = _left.get(raw, AFTER_STATEMENTS)
    if left == 0:
        wrapper.cursor = _Preparing(raw)
    elif left is not None:
        with wrapper.db.wrap_database_errors:
            _left[raw] = None if left == 1 and _is_pooled(raw) else left - 1


def _is_pooled(raw: psycopg.Connection[Any]) -> bool:
    return raw.execute("SELECT pg_backend_pid()").fetchone() != (raw.info.backend_pid,)


class _Preparing(psycopg.Cursor[Any]):
    def execute(self, query: Any, params: Any = None, **options: Any) -> Self:
        raw = self.connection
        threshold, raw.prepare_threshold = raw.prepare_threshold, 0
        try:
            return super().execute(query, params, **options)
        except psycopg.errors.InvalidSqlStatementName as error:
            _left[raw] = None
            error.add_note("Something has discarded the session's prepared statements: switch PREPARED_ENQUEUES off.")
            raise
        finally:
            raw.prepare_threshold = threshold
