"""Index expressions for finished tasks that have the `keep` or `erase` option, and the model for the pruner's cursor.

Both options are stored in the `metadata` column. Other programs may also write to that column, so the expressions must
not fail on unexpected JSON. A query can use the index only if it uses exactly these expressions.
"""

from __future__ import annotations

from typing import Any

from django.db import models

from django_dhara.models.bounds import readable

_KEEP = "(metadata #> '{dhara.options,keep}')"
#: SQL for a task's `keep` option, in seconds. The value is NULL if the option is missing or invalid.
KEEP_SECONDS = f"(CASE WHEN {_KEEP} BETWEEN '0' AND '3153600000' THEN {_KEEP}::numeric(13, 3)::float8 END)"
#: SQL for the condition of the retention index: the task is finished and has the `keep` or `erase` option.
HAS_OWN_RETENTION = "(finished_at IS NOT NULL AND (metadata -> 'dhara.options') ?| '{keep,erase}')"
#: SQL that assigns a task to a section of the retention index. The section is 'erase' if the task has yet to be erased.
#: Otherwise, it is 'keyed' for a task with an idempotency key and 'keep' for a task without one.
SECTION = (
    "(CASE WHEN state = 'COMPLETED' AND metadata #> '{dhara.options,erase}' = 'true' THEN 'erase' "
    f"WHEN {KEEP_SECONDS} IS NULL THEN NULL WHEN idempotency_key IS NULL THEN 'keep' ELSE 'keyed' END)"
)
#: SQL for the time at which a task's `keep` period ends. It is a UTC timestamp without a time zone, because PostgreSQL
#: does not allow an index expression to add an interval to a `timestamptz`.
KEPT_UNTIL = f"(timezone('UTC', finished_at) + coalesce({KEEP_SECONDS}, 0) * interval '1 second')"


class PostgresExpression(models.Func):
    """A raw SQL index expression for PostgreSQL.

    Other databases get a placeholder expression, so that migrations still run in projects that use a test backend.
    """

    def __init__(
        self, sql: str, output_field: models.Field[Any, Any] | None = None, placeholder: str = "finished_at"
    ) -> None:
        super().__init__(output_field=output_field or models.CharField())
        self.sql, self.placeholder = sql, placeholder

    def as_sql(self, compiler: Any, connection: Any, *args: Any, **kwargs: Any) -> Any:
        return self.sql if connection.vendor == "postgresql" else self.placeholder, ()


class GinIndex(models.Index):
    """A GIN index on PostgreSQL, and a plain one elsewhere. Django's own class needs `django.contrib.postgres`.

    It has no list of pending entries, because some enqueue or claim would have to empty that list.
    """

    def create_sql(self, model: Any, schema_editor: Any, using: str = "", **kwargs: Any) -> Any:
        if schema_editor.connection.vendor != "postgresql":
            return super().create_sql(model, schema_editor, using, **kwargs)
        statement: Any = super().create_sql(model, schema_editor, " USING gin", **kwargs)
        statement.parts["extra"] = " WITH (fastupdate = off)" + statement.parts["extra"]
        return statement


class PruneCursor(models.Model):
    """A saved position that lets the pruner skip old tasks with a long `keep` period.

    See `pruning/prune_cursor.py`.
    """

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    state = models.CharField()
    passed_until = models.DateTimeField(help_text="The pruner's scan starts with the tasks that finished at this time.")
    left_behind = models.JSONField(help_text="The ids of the tasks that finished earlier and have no `keep`.")

    class Meta:
        db_table = "dhara_prune_cursor"
        default_permissions = ()
        constraints = (
            models.UniqueConstraint(name="dhara_prune_cursor_key", fields=("backend", "state")),
            readable("dhara_prune_cursor_times", "passed_until"),
        )

    def __str__(self) -> str:
        return f"{self.state} tasks of {self.backend}"
