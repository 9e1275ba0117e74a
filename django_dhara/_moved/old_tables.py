"""The released helpers with which statements also ran on the tables from before migration 0022."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, TypeVar

from django.db.models import Manager, QuerySet

from django_dhara.database.sql import Execute, on

T = TypeVar("T")

NEW_COLUMNS = ("line", "awaits", "expires_at", "reason")
NO_TABLE_SECONDS = 60.0
STORED_HOLDERS = "known.holders"
STORES_HOLDERS = "true"
UNINDEXED_SECONDS = 120.0
UNMIGRATED_SECONDS = 5.0

ScheduleManager = Manager


class KnownTables:
    def run(self, job: Callable[[Execute], T], execute: Execute) -> T:
        return job(execute)


def supports_held_tasks(execute: Execute) -> bool:
    return _exists(execute, "sweep")


def has_schedule_table(execute: Execute) -> bool:
    return _exists(execute, "slot")


def has_step_table(execute: Execute) -> bool:
    return _exists(execute, "step")


def has_index(execute: Execute) -> bool:
    return _exists(execute, "prune_cursor")


def has_tables(alias: str) -> bool:
    return has_schedule_table(on(alias))


def task_table_exists(table: Any, execute: Execute) -> bool:
    return _exists(execute, table.noun)


def _exists(execute: Execute, noun: str) -> bool:
    return bool(execute(f"/* dhara:has_{noun} */ SELECT to_regclass('dhara_{noun}') IS NOT NULL", {})[0][0])


def is_migrated(capacities: object) -> bool:
    return True


def needs_tables(view: T) -> T:
    return view


def optional_column(table: str, column: str) -> str:
    return f"(SELECT (SELECT {column} FROM (SELECT {table}.*) AS own) FROM (SELECT NULL::text AS {column}) AS absent)"


def fetch_tasks(tasks: QuerySet[Any], *deferred: str) -> list[Any]:
    return list(tasks.defer(None).defer(*deferred))


def remove(execute: Execute, verb: str, locked: str, parameters: Mapping[str, Any], *, has_links: bool) -> Any:
    from django_dhara.pruning.remove import remove_tasks

    return remove_tasks(execute, verb, locked, parameters)
