"""A table of another queue, and how it is read."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from django.db import connections

from django_dhara.database import sql
from django_dhara.management.importers.translation import Translation

#: Rows that are in memory at once.
BATCH = 500


@dataclass(frozen=True, kw_only=True)
class Table:
    """A table of waiting tasks or of schedules. In the pieces of SQL, its row is called `theirs`."""

    name: str
    id_type: str = "bigint"
    #: The condition of the rows to move, and their order.
    waiting: str
    order: str = "theirs.id"
    #: What `translate` gets.
    columns: str = "theirs.*"
    joins: str = ""
    translate: Callable[[Any], Translation]
    #: Assignments that hide a row from its workers. `schedule` is the id of the schedule that it has become, or NULL.
    take: str
    #: The condition of a taken row that can return, and the assignments by which a task does.
    taken: str
    give_back: str
    #: The id of the schedule that a row has become, as text, and the assignments by which it returns. They can use
    #: the parameters `is_on`, `last_slot`, `next_slot` and `slots_left`.
    schedule_id: str = ""
    resume: str = ""
    #: A statement that ends the way back.
    after_undo: str = ""
    #: Returns further parameters for `resume` and `after_undo`.
    undo_parameters: Callable[[], dict[str, Any]] = dict

    def exists(self, database: str) -> bool:
        [[found]] = sql.on(database)("SELECT to_regclass(%(name)s) IS NOT NULL", {"name": self.name})
        return bool(found)

    def read(self, database: str, *, lock: bool) -> Iterator[list[Any]]:
        """The rows to move, in batches. With `lock`, no worker of theirs gets one until the transaction ends."""
        rows = f"FROM {self.name} AS theirs {self.joins} WHERE {self.waiting} ORDER BY {self.order}"
        if lock:
            # A cursor locks a row only when it gets there. Locking all first lets it see every claim that came before.
            rows += " FOR UPDATE OF theirs"
            sql.on(database)(f"SELECT count(*) FROM (SELECT {rows}) AS locked", {})
        return batches(database, f"SELECT {self.columns} {rows}", {})


def batches(database: str, query: str, parameters: Mapping[str, Any]) -> Iterator[list[Any]]:
    """The rows of a query, with their columns as attributes. It needs a transaction."""
    connection = connections[database]
    with connection.chunked_cursor() as cursor:
        cursor.execute(query, parameters)
        names = [column.name for column in cursor.description]
        while rows := cursor.fetchmany(BATCH):
            yield [SimpleNamespace(**dict(zip(names, row, strict=True))) for row in rows]
            connection.queries_log.clear()  # with DEBUG it would keep the arguments of all tasks
