"""Describes a table of another task queue, and reads its rows."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from django.db import connections

from django_dhara.database import sql
from django_dhara.management.importers.translation import Translation

#: The number of rows held in memory at a time.
BATCH = 500


@dataclass(frozen=True, kw_only=True)
class Table:
    """Another queue's table of tasks or schedules. The SQL fragments refer to it by the alias `theirs`."""

    name: str
    id_type: str = "bigint"
    #: `waiting` is the WHERE condition that selects the rows to move, and `order` is their ORDER BY clause.
    waiting: str = ""
    order: str = "theirs.id"
    #: The columns that are passed to `translate`.
    columns: str = "theirs.*"
    joins: str = ""
    translate: Callable[[Any], Translation]
    #: The SET clause that hides a row from the other queue's workers. In it, `schedule` is the id of the schedule that
    #: was created from the row, or NULL.
    take: str = ""
    #: Used by --undo. `taken` is the WHERE condition that matches moved rows that can be restored, and `give_back` is
    #: the SET clause that restores a task.
    taken: str = ""
    give_back: str = ""
    #: Used by --undo. `schedule_id` is an SQL expression for the id (as text) of the schedule created from a row, and
    #: `resume` is the SET clause that restores the row. The clause can use the parameters `is_on`, `last_slot`,
    #: `next_slot` and `slots_left`.
    schedule_id: str = ""
    resume: str = ""
    #: A query for the names of the imported schedules and the ids of the imported tasks whose rows have since been
    #: changed or deleted. It can use the parameter `backend`.
    outdated: str = ""
    #: A statement to run at the end of --undo.
    after_undo: str = ""
    #: Returns the names of the schedules in code that the other queue runs again after --undo.
    shared_schedules: Callable[[], list[str]] = list
    #: A callable that returns additional SQL parameters for `resume` and `after_undo`.
    undo_parameters: Callable[[], dict[str, Any]] = dict

    def exists(self, database: str) -> bool:
        [[table_exists]] = sql.on(database)("SELECT to_regclass(%(name)s) IS NOT NULL", {"name": self.name})
        return bool(table_exists)

    def read(self, database: str, *, lock: bool) -> Iterator[list[Any]]:
        """Return the rows to move, in batches. If `lock` is true, the rows stay locked until the transaction ends."""
        clauses = f"FROM {self.name} AS theirs {self.joins} WHERE {self.waiting} ORDER BY {self.order}"
        if lock:
            # A cursor does not lock a row until the row is fetched. Lock all rows up front instead, so that the query
            # below sees every claim that the old queue's workers made before the import.
            clauses += " FOR UPDATE OF theirs"
            sql.on(database)(f"SELECT count(*) FROM (SELECT {clauses}) AS locked", {})
        return fetch_batches(database, f"SELECT {self.columns} {clauses}", {})


def fetch_batches(database: str, query: str, parameters: Mapping[str, Any]) -> Iterator[list[Any]]:
    """Yield a query's rows in batches, with their columns as attributes. Must be called inside a transaction."""
    connection = connections[database]
    with connection.chunked_cursor() as cursor:
        cursor.execute(query, parameters)
        names = [column.name for column in cursor.description]
        while rows := cursor.fetchmany(BATCH):
            yield [SimpleNamespace(**dict(zip(names, row, strict=True))) for row in rows]
            connection.queries_log.clear()  # with DEBUG on, the log would keep every task's arguments in memory
