"""Builds parts of statements. Querysets become SQL, so that the ORM and hand-written statements share a condition.

For example, the claim statement is `Task.objects.ready()...select_for_update(skip_locked=True)` inside a materialized
CTE under `UPDATE ... RETURNING`. The queryset is compiled once. Values that change from call to call are
`Placeholder`s. All other values are inlined as literals, because the planner can only match a partial index's condition
against literals.
"""

from __future__ import annotations

import re
from typing import Any

from django.db import connections, models
from django.db.models.expressions import Expression
from psycopg import sql

#: SQL condition for the rows of `pg_stat_activity` whose details are hidden from a role without pg_read_all_stats.
HIDDEN_SESSION = "(backend_type IS NULL AND usename IS NOT NULL AND datname IS NOT NULL)"
#: A dummy LIMIT that is replaced after compiling, because Django writes limits directly into the SQL.
_LIMIT = 987_654_321


class Placeholder(Expression):
    """A parameter that is supplied when the statement runs, or an SQL fragment such as a column of an outer query."""

    def __init__(self, text: str, output_field: models.Field[Any, Any]) -> None:
        super().__init__(output_field=output_field)
        self.text = text

    def as_sql(self, compiler: Any, connection: Any) -> tuple[str, list[Any]]:  # type: ignore[override]
        return self.text, []


def text(value: str) -> Placeholder:
    return Placeholder(value, models.CharField())


def number(value: str) -> Placeholder:
    return Placeholder(value, models.IntegerField())


def condition(value: str) -> Placeholder:
    return Placeholder(value, models.BooleanField())


def compile_queryset(queryset: models.QuerySet[Any], alias: str, *, limit: str | None = None) -> str:
    """Return the SQL of a queryset, with its parameters inlined as literals.

    Args:
        limit: the text of its LIMIT, such as "%(limit)s".
    """
    if limit is not None:
        queryset = queryset[:_LIMIT]
    # select_for_update() requires an open transaction. The compiled statement later runs in its own transaction.
    connection: Any = connections[alias].copy()
    connection.get_autocommit = lambda: False
    statement, values = queryset.query.get_compiler(connection=connection).as_sql()
    literals = iter([sql.Literal(value).as_string(None) for value in values])
    statement = re.sub("%s", lambda _: next(literals).replace("%", "%%"), statement)
    return statement if limit is None else statement.replace(f"LIMIT {_LIMIT}", f"LIMIT {limit}")


def skip_scan(name: str, table: str, key: str, condition: str = "true", *, by_backend: bool = False) -> str:
    """Return a recursive CTE that selects the distinct values of `key`, which lists the first columns of an index.

    It needs only one index lookup for each value. This is raw SQL because the ORM has no WITH RECURSIVE.

    Args:
        by_backend: include only the backend in the parameter `backend`, unless that is NULL.
    """
    previous = ", ".join(f"{name}.{column}" for column in key.split(", "))
    in_backend = "AND (%(backend)s::text IS NULL OR backend {} %(backend)s)" if by_backend else ""
    return f"""{name} AS (
    (SELECT {key} FROM {table} WHERE {condition} {in_backend.format("=")} ORDER BY {key} LIMIT 1)
    UNION ALL
    SELECT following.* FROM {name} CROSS JOIN LATERAL (
        SELECT {key} FROM {table} WHERE {condition} AND ({key}) > ({previous}) {in_backend.format("<=")}
        ORDER BY {key} LIMIT 1) AS following
)"""
