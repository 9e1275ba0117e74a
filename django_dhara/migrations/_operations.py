"""Operations that Django has not. A migration may be cut anywhere and run again: it goes on. What only PostgreSQL knows
is left out on other databases, and where a router keeps the model away.

An applied migration does not change what it does on PostgreSQL: `management/migration_history.py` has the digests
of those that were written anew.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import Any

import psycopg
from django.contrib.postgres import operations as postgres
from django.core.management import CommandError
from django.db import migrations, models, transaction
from django.db.backends.base.schema import BaseDatabaseSchemaEditor
from django.db.backends.postgresql.schema import DatabaseSchemaEditor


class PipelinedMigration(migrations.Migration):
    """Lets PostgreSQL execute each statement while Django writes the next ones. Each string must be one statement."""

    def apply(self, project_state: Any, schema_editor: Any, collect_sql: bool = False) -> Any:
        if collect_sql or not _can_pipeline(schema_editor):
            return super().apply(project_state, schema_editor, collect_sql)
        connection = schema_editor.connection
        with connection.wrap_database_errors, connection.connection.pipeline() as pipeline:
            try:
                return super().apply(project_state, schema_editor)
            finally:
                with suppress(psycopg.errors.PipelineAborted):  # skipped because an earlier statement failed
                    pipeline.sync()


def _can_pipeline(schema_editor: Any) -> bool:
    """Another schema editor, or an execute wrapper, might join statements or depend on their immediate results."""
    connection = schema_editor.connection
    return (
        type(schema_editor) is DatabaseSchemaEditor
        and not connection.execute_wrappers
        and isinstance(connection.connection, psycopg.Connection)
        and psycopg.Pipeline.is_supported()
    )


class PostgresSQL(migrations.RunSQL):
    """SQL about the table of one model. By default, nothing undoes it."""

    def __init__(self, sql: str, model_name: str, reverse_sql: str = migrations.RunSQL.noop) -> None:
        super().__init__(sql, reverse_sql, hints={"model_name": model_name})

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_forwards(app_label, schema_editor, *states)

    def database_backwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: Any) -> None:
        if schema_editor.connection.vendor == "postgresql":
            super().database_backwards(app_label, schema_editor, *states)


class RunDeferredSQL(migrations.RunSQL):
    """Make the indexes of new tables now, and not after the last operation.

    As long as some are left, Django commits the tables first and writes down later that the migration is applied. Who
    is cut in between finds the tables there at the next try.
    """

    def __init__(self) -> None:
        super().__init__(migrations.RunSQL.noop, migrations.RunSQL.noop)

    def database_forwards(self, app_label: str, schema_editor: BaseDatabaseSchemaEditor, *states: Any) -> None:
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


class AddIndexConcurrently(postgres.AddIndexConcurrently):
    """Django's own, which can be run again. One that was cut leaves an index that is not valid, or a whole one that
    nobody has written down."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        connection = schema_editor.connection
        model = to_state.apps.get_model(app_label, self.model_name)
        if not self.allow_migrate_model(connection.alias, model):
            return
        is_postgres = connection.vendor == "postgresql"
        with connection.cursor() as cursor:
            if is_postgres:
                cursor.execute(_INVALID, [self.index.name, model._meta.db_table])  # noqa: SLF001
                if cursor.fetchone():
                    schema_editor.remove_index(model, self.index, concurrently=True)
            is_there = self.index.name in connection.introspection.get_constraints(cursor, model._meta.db_table)  # noqa: SLF001
        if not is_there:
            add = super().database_forwards if is_postgres else partial(migrations.AddIndex.database_forwards, self)
            add(app_label, schema_editor, from_state, to_state)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        is_postgres = schema_editor.connection.vendor == "postgresql"
        remove = super().database_backwards if is_postgres else partial(migrations.AddIndex.database_backwards, self)
        remove(app_label, schema_editor, from_state, to_state)


class AddIndexOnline(AddIndexConcurrently):
    """Builds the index of an empty table plainly, so that a new database waits for nobody's old snapshot."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model, connection = to_state.apps.get_model(app_label, self.model_name), schema_editor.connection
        if connection.vendor == "postgresql" and self.allow_migrate_model(connection.alias, model):
            with connection.cursor() as cursor:
                cursor.execute(_EMPTY_WITHOUT_INDEX, [model._meta.db_table, self.index.name])  # noqa: SLF001
                if cursor.fetchone() and not schema_editor.collect_sql:
                    _briefly(schema_editor, str(self.index.create_sql(model, schema_editor)))
        super().database_forwards(app_label, schema_editor, from_state, to_state)


_EMPTY_WITHOUT_INDEX = "SELECT 1 WHERE pg_relation_size(to_regclass(%s)) = 0 AND to_regclass(%s) IS NULL"
_INVALID = """
SELECT 1 FROM pg_index JOIN pg_class ON pg_class.oid = indexrelid
WHERE relname = %s AND indrelid = to_regclass(quote_ident(%s)) AND NOT indisvalid
"""


class AddTimesCheck(migrations.AddConstraint):
    """A CHECK that the times of a table are ones that Python can read; on PostgreSQL only. It can be run again.

    Rows that break it are brought within its bounds: before it holds, since from then on a claim that meets one fails,
    and again before all rows are looked at. That look stops nobody's writes.
    """

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model = to_state.apps.get_model(app_label, self.model_name)
        if not self._is_here(schema_editor, model):
            return
        table, name = model._meta.db_table, self.constraint.name  # noqa: SLF001
        with schema_editor.connection.cursor() as cursor:
            cursor.execute(_CHECKS, [name, table])
            found = cursor.fetchone()
        if found is None:
            _briefly(schema_editor, _bounded(model))
            _briefly(schema_editor, f"{self.constraint.create_sql(model, schema_editor)} NOT VALID")
        if found != (True,):
            _briefly(schema_editor, _bounded(model))
            schema_editor.execute(f"ALTER TABLE {table} VALIDATE CONSTRAINT {name}")

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model = to_state.apps.get_model(app_label, self.model_name)
        if self._is_here(schema_editor, model):
            table = model._meta.db_table  # noqa: SLF001
            _briefly(schema_editor, f"ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {self.constraint.name}")

    def _is_here(self, schema_editor: Any, model: Any) -> bool:
        connection = schema_editor.connection
        return connection.vendor == "postgresql" and self.allow_migrate_model(connection.alias, model)


class ReplaceCheck(migrations.AlterConstraint):
    """Give a CHECK another condition under the same name, without stopping writes. It can be run again."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model, connection = to_state.apps.get_model(app_label, self.model_name), schema_editor.connection
        if connection.vendor != "postgresql" or not self.allow_migrate_model(connection.alias, model):
            return
        check = to_state.models[app_label, self.model_name].get_constraint_by_name(self.name)
        table = model._meta.db_table  # noqa: SLF001
        with transaction.atomic(using=connection.alias):
            _briefly(schema_editor, f"ALTER TABLE {table} DROP CONSTRAINT IF EXISTS {self.name}")
            _briefly(schema_editor, f"{check.create_sql(model, schema_editor)} NOT VALID")
        schema_editor.execute(f"ALTER TABLE {table} VALIDATE CONSTRAINT {self.name}")

    database_backwards = database_forwards


class ReplaceTimesCheck(ReplaceCheck):
    """Extend a CHECK of times to further columns. Times outside its bounds are first moved to the nearest bound."""

    def database_forwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model, connection = to_state.apps.get_model(app_label, self.model_name), schema_editor.connection
        if connection.vendor == "postgresql" and self.allow_migrate_model(connection.alias, model):
            _briefly(schema_editor, _bounded(model))
        super().database_forwards(app_label, schema_editor, from_state, to_state)


class KeepHeldTasks(migrations.RunSQL):
    """Refuses to be reversed while tasks are HELD: what they wait for would be lost."""

    def __init__(self) -> None:
        super().__init__(migrations.RunSQL.noop, migrations.RunSQL.noop)

    def database_backwards(self, app_label: str, schema_editor: Any, from_state: Any, to_state: Any) -> None:
        model, alias = from_state.apps.get_model(app_label, "task"), schema_editor.connection.alias
        needs_them = models.Q(state="HELD") | models.Q(line__isnull=False) | models.Q(payload__has_key="inputs")
        tasks = model.objects.using(alias).filter(needs_them, finished_at=None)
        if self.allow_migrate_model(alias, model) and (count := tasks.count()):
            raise CommandError(
                f"{count} tasks are HELD, or have limits or results as arguments. Older tables cannot store that: "
                "let them end, or cancel them."
            )


_CHECKS = "SELECT convalidated FROM pg_constraint WHERE conname = %s AND conrelid = to_regclass(quote_ident(%s))"


def _briefly(schema_editor: Any, statement: str) -> None:
    """Wait for a lock for no more than a few seconds, since everybody else queues up behind."""
    with transaction.atomic(using=schema_editor.connection.alias):
        schema_editor.execute("SET LOCAL lock_timeout = '3s'")
        schema_editor.execute(statement, params=None)


def _bounded(model: Any) -> str:
    """Bring each time of a table that Python cannot read to the nearest one that it can."""
    low, high = "timestamptz '0002-01-01 00:00Z'", "timestamptz '9999-01-01 00:00Z'"
    fields = model._meta.local_fields  # noqa: SLF001
    times = [field.column for field in fields if isinstance(field, models.DateTimeField)]
    # Of an empty column least() and greatest() would make a time.
    new = ", ".join(f"{time} = CASE WHEN {time} IS NOT NULL THEN least(greatest({time}, {low}), {high}) END"
                    for time in times)  # fmt: skip
    odd = " OR ".join(f"{time} NOT BETWEEN {low} AND {high}" for time in times)
    return f"UPDATE {model._meta.db_table} SET {new} WHERE {odd}"  # noqa: SLF001
