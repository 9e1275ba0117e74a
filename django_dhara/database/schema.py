"""Lets statements run on the schema of an earlier release, which lacks some tables and columns."""

from __future__ import annotations

from django_dhara.database.sql import Execute


def supports_held_tasks(execute: Execute) -> bool:
    """Return whether the schema supports HELD tasks, which requires migration 0011."""
    [[exists]] = execute("/* dhara:has_sweep */ SELECT to_regclass('dhara_sweep') IS NOT NULL", {})
    return bool(exists)


def optional_column(table: str, column: str) -> str:
    """Return SQL that reads a text column, or evaluates to NULL if the table does not have that column yet.

    If the column is missing, PostgreSQL resolves its name to the NULL column of the outer query. This way, frequently
    run statements do not need a catalog lookup to check for the column.
    """
    return f"(SELECT (SELECT {column} FROM (SELECT {table}.*) AS own) FROM (SELECT NULL::text AS {column}) AS absent)"
