"""Prepares the statements of a long `run_all()`, as a worker's session does. Planning takes most of their time."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any

import psycopg
from django.db import DatabaseError, connections

from django_dhara.database import prepared, sql, tuning
from django_dhara.database.ownership import find_ownership

#: Preparing begins after this many statements, so a test that runs a few tasks leaves its session as it is.
PREPARE_AFTER_STATEMENTS = 60

#: Returns no row if the test has prepared statements of its own, which would be dropped together with these.
_READ_SETTINGS = """SELECT current_setting('plan_cache_mode'), current_setting('jit')
WHERE NOT EXISTS (SELECT FROM pg_prepared_statements WHERE from_sql)"""
_SET = "SELECT set_config('plan_cache_mode', %s, false), set_config('jit', %s, false)"


class Statements:
    """Runs statements on this thread's connection, like `sql.on()`. Call `end()` to restore the session."""

    def __init__(self, alias: str) -> None:
        self._alias, self._count = alias, 0
        #: The session that prepares statements, and its earlier settings.
        self._session: psycopg.Connection[Any] | None = None
        self._settings: Sequence[str] = ()

    def __call__(self, statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
        connection = connections[self._alias]
        # Without statistics, as in a new test database, the server would spend a fifth of a second compiling a claim.
        may_compile = "dhara:claim" in statement and not self._is_preparing
        try:
            with tuning.without_jit(self._alias) if may_compile else nullcontext():
                rows = sql.run(connection, statement, parameters, prepare=self._is_preparing)
        except DatabaseError as error:
            if connection.in_atomic_block or not isinstance(error.__cause__, psycopg.errors.InvalidSqlStatementName):
                raise
            rows = sql.run(connection, statement, parameters)  # a function has sent DISCARD ALL
        self._count += 1
        if self._count == PREPARE_AFTER_STATEMENTS:
            self._begin(connection.connection)
        return rows

    @property
    def _is_preparing(self) -> bool:
        return self._session is not None and self._session is connections[self._alias].connection

    def _begin(self, raw: psycopg.Connection[Any]) -> None:
        if find_ownership(self._alias, raw).is_private and (settings := raw.execute(_READ_SETTINGS).fetchone()):
            self._session, self._settings = raw, settings
            raw.execute(_SET, ["force_generic_plan", "off"])

    def end(self) -> None:
        if self._session is not None and self._is_preparing:
            with connections[self._alias].wrap_database_errors:
                self._session.execute(_SET, self._settings)
                prepared.drop_all(self._session)
