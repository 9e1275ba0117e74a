"""Lets statements run on the schema of an earlier release, which lacks some tables and columns."""

from __future__ import annotations

import pkgutil
from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar

import psycopg

from django_dhara import migrations
from django_dhara.database.sql import NOT_MIGRATED, Execute

T = TypeVar("T")


def supports_held_tasks(execute: Execute) -> bool:
    """Return whether the schema supports HELD tasks, which requires migration 0011."""
    [[exists]] = execute("/* dhara:has_sweep */ SELECT to_regclass('dhara_sweep') IS NOT NULL", {})
    return bool(exists)


class KnownTables:
    """Remembers which tables exist, so that a periodic job does not check for them every time that it runs."""

    def __init__(self) -> None:
        #: The statements of the form `SELECT to_regclass(...) IS NOT NULL` that have returned true.
        self._passed_checks: set[str] = set()

    def run(self, job: Callable[[Execute], T], execute: Execute) -> T:
        """Run a job that is safe to repeat. If a migration has been reversed, run it again with all of its checks."""

        def execute_unless_known(statement: str, parameters: Mapping[str, Any]) -> Sequence[tuple[Any, ...]]:
            if statement in self._passed_checks:
                return [(True,)]
            rows = execute(statement, parameters)
            if "*/ SELECT to_regclass(" in statement and rows == [(True,)]:
                self._passed_checks.add(statement)
            return rows

        try:
            return job(execute_unless_known)
        except psycopg.Error as error:
            if error.sqlstate not in NOT_MIGRATED or not self._passed_checks:
                raise
        self._passed_checks.clear()
        return job(execute_unless_known)


def optional_column(table: str, column: str) -> str:
    """Return SQL that reads a text column, or evaluates to NULL if the table does not have that column yet.

    If the column is missing, PostgreSQL resolves its name to the NULL column of the outer query. This way, frequently
    run statements do not need a catalog lookup to check for the column.
    """
    return f"(SELECT (SELECT {column} FROM (SELECT {table}.*) AS own) FROM (SELECT NULL::text AS {column}) AS absent)"


#: The newest migration that workers of this version need. It is never newer than the last one of the previous release.
#: This lets a deploy start the new code either before or after it applies the new migrations. See the "Release" section
#: of CONTRIBUTING.md.
REQUIRED_MIGRATION = "0011_limits_and_links"


_APPLIED_MIGRATIONS = "/* dhara:migrations */ SELECT name FROM django_migrations WHERE app = 'dhara'"


def missing_migrations(execute: Execute) -> list[str]:
    """Return the required migrations that are not applied yet, in order. Newer migrations are ignored."""
    required_names = [
        module.name for module in pkgutil.iter_modules(migrations.__path__) if module.name <= REQUIRED_MIGRATION
    ]
    try:
        applied_names = {name for (name,) in execute(_APPLIED_MIGRATIONS, {})}
    except psycopg.errors.UndefinedTable:
        applied_names = set()
    return sorted(set(required_names) - applied_names)
