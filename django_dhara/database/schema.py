"""Lets statements work on the tables of an earlier release, which lack some tables and columns."""

from __future__ import annotations

from django_dhara.database.sql import Execute


def supports_held_tasks(execute: Execute) -> bool:
    """Whether migration 0011 is applied, the last one that HELD tasks need."""
    [[exists]] = execute("/* dhara:has_sweep */ SELECT to_regclass('dhara_sweep') IS NOT NULL", {})
    return bool(exists)


def optional_column(table: str, column: str) -> str:
    """SQL that reads a text column, or NULL if the table does not have that column yet.

    This works because an unknown column name resolves to the outer query. This way, frequent statements do not
    need a catalog lookup.
    """
    return f"(SELECT (SELECT {column} FROM (SELECT {table}.*) AS own) FROM (SELECT NULL::text AS {column}) AS absent)"
