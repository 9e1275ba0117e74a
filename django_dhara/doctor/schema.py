"""Checks for missing, invalid or extra parts of the schema.

Tables, columns, indexes and constraints are matched to the models by name only.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from django.apps import apps
from django.db import connections, models

from django_dhara.database import citus
from django_dhara.doctor.context import DatabaseContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_list

#: SQL for the OIDs of the models' tables. A missing table gives NULL.
_TABLE_OIDS = "(SELECT to_regclass(quote_ident(name)) FROM unnest(%(tables)s::text[]) AS name)"

UNAPPLIED = FindingType(
    "dhara.D030", Severity.ERROR,
    "Migrations are not applied",
    "Workers on this version will not run any tasks until these migrations are applied. Until then, the doctor "
    "skips its checks of tasks, schedules and workers.",
    "manage.py dhara_migrate --database {database}",
)  # fmt: skip


def check_applied_migrations(case: DatabaseContext) -> Iterator[Finding]:
    if names := case.unapplied:
        yield UNAPPLIED.finding(f"{format_list(names)} not applied", database=case.database, migrations=names)


CITUS_TABLES = FindingType(
    "dhara.D053", Severity.ERROR,
    "Citus manages tables of the queue",
    "The queue needs ordinary tables on the coordinator. On other tables its statements fail, and can crash the "
    "server. So workers refuse to start, and the doctor skips its checks of tables, tasks and workers.",
    "If a foreign key links one of them to a table of your own, drop that key first and run the doctor again.\n"
    "Tables in a distributed schema must move to the schema public, so add public to the search_path if it is "
    "missing.\n"
    "Stop the workers, and run this on the coordinator as the owner of the tables. It keeps all rows:\n"
    "{command}",
)  # fmt: skip


def check_citus_tables(case: DatabaseContext) -> Iterator[Finding]:
    if tables := citus.managed_tables(case.execute):
        command = citus.remedy(tables)
        yield CITUS_TABLES.finding(citus.describe(tables), command=command, tables=[table.name for table in tables])


COLUMN_MISSING = FindingType(
    "dhara.D032", Severity.ERROR,
    "A table or a column is missing, although its migration is applied",
    "Queries that use it will fail. The tables were probably changed manually, or only partially restored.",
    "Restore it from a backup, or recreate it without its data:\n"
    "{command}",
)  # fmt: skip
_COLUMNS = f"""
SELECT relname AS table, attname AS name, attnotnull AND NOT atthasdef AND attidentity = '' AS is_required
FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid
WHERE attrelid IN {_TABLE_OIDS} AND attnum > 0 AND NOT attisdropped
"""


def check_columns(case: DatabaseContext) -> Iterator[Finding]:
    existing_columns = {(row.table, row.name) for row in case.rows(_COLUMNS, tables=_table_names())}
    tables, editor = {table for table, _ in existing_columns}, connections[case.database].schema_editor()
    for model in _managed_models():
        table = model._meta.db_table  # noqa: SLF001
        if table not in tables:
            remedy = f"Run the CREATE TABLE {table} statement that `manage.py sqlmigrate dhara` prints for it."
            yield COLUMN_MISSING.finding(f"no table {table}", command=remedy, table=table)
            continue
        for field in model._meta.local_concrete_fields:  # noqa: SLF001
            if (table, field.column) not in existing_columns:
                definition, values = editor.column_sql(model, field)
                command = _format_statement(
                    editor, f"ALTER TABLE {table} ADD COLUMN {field.column} {definition}", values
                )
                yield COLUMN_MISSING.finding(f"{table}.{field.column} does not exist", command=command, table=table)


def _format_statement(editor: Any, statement: object, values: Iterable[Any] | None = None) -> str:
    """Format a schema editor's statement as SQL text, without using Django's database connection."""
    text = str(statement)
    return (text % tuple(map(editor.quote_value, values)) if values else text).replace('"', "") + ";"


EXTRA_COLUMN = FindingType(
    "dhara.D036", Severity.ERROR,
    "An additional column requires a value",
    "The column is NOT NULL and has no default. django_dhara does not set it, so inserting rows will fail.",
    "ALTER TABLE {table}\n"
    "ALTER COLUMN {column} DROP NOT NULL;",
)  # fmt: skip


def check_extra_columns(case: DatabaseContext) -> Iterator[Finding]:
    model_columns = {
        (model._meta.db_table, field.column)  # noqa: SLF001
        for model in _managed_models()
        for field in model._meta.local_fields  # noqa: SLF001
    }
    for row in case.rows(_COLUMNS, tables=_table_names()):
        if row.is_required and (row.table, row.name) not in model_columns:
            yield EXTRA_COLUMN.finding(f"{row.table}.{row.name} is NOT NULL", table=row.table, column=row.name)


INDEX_MISSING = FindingType(
    "dhara.D037", Severity.ERROR,
    "An index is missing",
    "Queries that rely on the index scan the whole table. If it is unique, duplicate keys are no longer rejected.",
    "{command}",
)  # fmt: skip
INDEX_INVALID = FindingType(
    "dhara.D038", Severity.ERROR,
    "An index is invalid",
    "CREATE INDEX CONCURRENTLY or REINDEX CONCURRENTLY did not finish. Every write updates the index, but no "
    "statement uses it.",
    "{command}",
)  # fmt: skip
EXTRA_INDEX = FindingType(
    "dhara.D040", Severity.INFO,
    "The task table has an additional index",
    "Every task adds at least one entry to the index, and vacuum has to scan it. If it includes lease_until, every "
    "lease renewal has to update all indexes.",
    "DROP INDEX CONCURRENTLY {name};\n"
    "Keep it if one of your queries needs it, or if a newer version of django_dhara has added it.",
)  # fmt: skip
_INDEXES = f"""
SELECT relation.relname AS table, index.relname AS name, indisvalid AND indisready AS is_valid,
       pg_get_indexdef(index.oid) AS definition
FROM pg_index JOIN pg_class AS index ON index.oid = indexrelid JOIN pg_class AS relation ON relation.oid = indrelid
WHERE indrelid IN {_TABLE_OIDS}
ORDER BY index.relname
"""


def check_indexes(case: DatabaseContext) -> Iterator[Finding]:
    rows, editor = case.rows(_INDEXES, tables=_table_names()), connections[case.database].schema_editor()
    existing_names, expected_names = {row.name for row in rows}, set[str]()
    for model in _models_with_tables(case):
        for name, command in _expected_indexes(editor, model):
            expected_names.add(name)
            if name not in existing_names:
                description = f"{model._meta.db_table} has no index {name}"  # noqa: SLF001
                yield INDEX_MISSING.finding(description, name=name, command=_format_statement(editor, command))
    for row in rows:
        if not row.is_valid:
            remedy = f"{'REINDEX' if row.name in expected_names else 'DROP'} INDEX CONCURRENTLY {row.name};"
            yield INDEX_INVALID.finding(f"{row.name} on {row.table} is invalid", command=remedy, name=row.name)
        elif row.table == "dhara_task" and row.name not in expected_names:
            yield EXTRA_INDEX.finding(row.definition, name=row.name)


def _expected_indexes(editor: Any, model: Any) -> Iterator[tuple[str, str]]:
    """Yield the name of each of a model's indexes, with the SQL that creates it."""
    meta = model._meta  # noqa: SLF001
    for index in meta.indexes:
        yield index.name, str(index.create_sql(model, editor, concurrently=True))
    for constraint in meta.constraints:
        if isinstance(constraint, models.UniqueConstraint):
            yield (
                constraint.name,
                str(constraint.create_sql(model, editor)).replace("UNIQUE INDEX", "UNIQUE INDEX CONCURRENTLY"),
            )
    for field in meta.local_fields:
        if field.unique:  # these indexes have PostgreSQL's default names
            name = f"{meta.db_table}_{'pkey' if field.primary_key else f'{field.column}_key'}"
            names = ", ".join(getattr(field, "columns", [field.column]))
            yield name, f"CREATE UNIQUE INDEX CONCURRENTLY {name} ON {meta.db_table} ({names})"


CONSTRAINT_MISSING = FindingType(
    "dhara.D041", Severity.WARNING,
    "A constraint is missing",
    "The database no longer rejects invalid rows that are written manually. A single such row can make every claim "
    "that reads it fail.",
    "{command}",
)  # fmt: skip
NOT_VALID = FindingType(
    "dhara.D042", Severity.WARNING,
    "A constraint was never validated",
    "Existing rows may violate the constraint. Claiming or finishing a task fails if it updates such a row.",
    "ALTER TABLE {table}\n"
    "VALIDATE CONSTRAINT {name};",
)  # fmt: skip


def check_constraints(case: DatabaseContext) -> Iterator[Finding]:
    rows = case.rows(
        f"""
        SELECT conname AS name, relname AS table, convalidated AS is_valid
        FROM pg_constraint JOIN pg_class ON pg_class.oid = conrelid
        WHERE contype IN ('c', 'f', 'n') AND conrelid IN {_TABLE_OIDS}""",
        tables=_table_names(),
    )
    names, editor = {row.name for row in rows}, connections[case.database].schema_editor()
    for model in _models_with_tables(case):
        for constraint in model._meta.constraints:  # noqa: SLF001
            if isinstance(constraint, models.CheckConstraint) and constraint.name not in names:
                description = f"{model._meta.db_table} has no {constraint.name}"  # noqa: SLF001
                yield CONSTRAINT_MISSING.finding(
                    description, command=_format_statement(editor, constraint.create_sql(model, editor))
                )
    for row in rows:
        if not row.is_valid:
            yield NOT_VALID.finding(f"{row.name} on {row.table} is NOT VALID", table=row.table, name=row.name)


BAD_STORAGE_PARAMETERS = FindingType(
    "dhara.D043", Severity.WARNING,
    "A table's storage parameters are missing or too high",
    "These settings leave free space on each page, so that updated rows stay on their page, and start vacuum early, "
    "so that few dead rows build up. Without them, the table grows and claims get slower.",
    "ALTER TABLE {table}\n"
    "SET ({wanted});",
)  # fmt: skip
TABLE_AUTOVACUUM = FindingType(
    "dhara.D044", Severity.ERROR,
    "Autovacuum is off for a table",
    "Every task leaves at least two dead rows behind. Without vacuum they pile up, and claiming tasks gets slower.",
    "ALTER TABLE {table}\n"
    "RESET (autovacuum_enabled);",
)  # fmt: skip
#: The storage parameters that the migrations set. Smaller values are accepted too.
STORAGE: dict[str, dict[str, float]] = {
    "dhara_task": {
        "fillfactor": 60, "autovacuum_vacuum_scale_factor": 0.02, "autovacuum_vacuum_threshold": 1000,
        "autovacuum_vacuum_insert_scale_factor": 0.05, "autovacuum_analyze_scale_factor": 0.05,
        "autovacuum_analyze_threshold": 1000, "autovacuum_vacuum_cost_delay": 1,
    },
    "dhara_worker": {"fillfactor": 50},
    "dhara_limit_key": {"fillfactor": 20},
    "dhara_link": {"autovacuum_vacuum_scale_factor": 0.02, "autovacuum_vacuum_threshold": 1000},
}  # fmt: skip


def check_storage_parameters(case: DatabaseContext) -> Iterator[Finding]:
    rows = case.rows(
        f"""
        SELECT relname AS table, option_name AS name, option_value AS value
        FROM pg_class LEFT JOIN LATERAL pg_options_to_table(reloptions) ON true
        WHERE oid IN {_TABLE_OIDS}""",
        tables=_table_names(),
    )
    current_values = {(row.table, row.name): row.value for row in rows}
    for table in sorted({row.table for row in rows}):
        if current_values.get((table, "autovacuum_enabled"), "true").lower() in ("false", "off", "no", "0"):
            yield TABLE_AUTOVACUUM.finding(f"autovacuum_enabled is off for {table}", table=table)
        recommended_values = STORAGE.get(table, {})
        to_fix = {
            name: value
            for name, value in recommended_values.items()
            if float(current_values.get((table, name)) or "inf") > value
        }
        if to_fix:
            description = format_list(
                [f"{name} is {current_values.get((table, name)) or 'not set'}" for name in to_fix]
            )
            settings = ", ".join(f"{name} = {value}" for name, value in to_fix.items())
            yield BAD_STORAGE_PARAMETERS.finding(f"{table}: {description}", table=table, wanted=settings)


UNLOGGED = FindingType(
    "dhara.D045", Severity.ERROR,
    "A table is UNLOGGED",
    "PostgreSQL empties the table after a crash, and does not replicate it to standbys.",
    "ALTER TABLE {table} SET LOGGED;",
)  # fmt: skip
ROW_SECURITY = FindingType(
    "dhara.D046", Severity.ERROR,
    "Row security hides rows from this role",
    "Unless a policy makes the tasks visible to this role, workers claim nothing and log no error.",
    "Connect as the owner of the table, or turn row security off:\n"
    "ALTER TABLE {table} DISABLE ROW LEVEL SECURITY;",
)  # fmt: skip
MISSING_PRIVILEGES = FindingType(
    "dhara.D047", Severity.ERROR,
    "This role lacks privileges on a table",
    "Your application cannot enqueue tasks and workers cannot claim them: both fail with a permission error.",
    "GRANT SELECT, INSERT, UPDATE, DELETE\n"
    "ON {table} TO {role};",
)  # fmt: skip
REFERENCED = FindingType(
    "dhara.D048", Severity.WARNING,
    "A foreign key refers to the task table",
    "Writing a row with this foreign key locks the task that it refers to. A finished task cannot be deleted while a "
    "row refers to it, so pruning fails.",
    "ALTER TABLE {table} DROP CONSTRAINT {name};\n"
    "In Django, use a models.UUIDField instead of the ForeignKey.",
)  # fmt: skip
TRIGGER = FindingType(
    "dhara.D049", Severity.INFO,
    "The task table has a trigger",
    "The trigger runs for each changed task, inside statements that claim or finish about 1,000 tasks at once.",
    "DROP TRIGGER {name} ON {table};\n"
    "Keep it if you need it. Otherwise, django_dhara's signals are a cheaper alternative.",
)  # fmt: skip
_TABLES = f"""
SELECT relname AS table, relpersistence = 'u' AS is_unlogged, row_security_active(oid) AS has_row_security,
       has_table_privilege(oid, 'SELECT') AND has_table_privilege(oid, 'INSERT')
           AND has_table_privilege(oid, 'UPDATE') AND has_table_privilege(oid, 'DELETE') AS has_privileges,
       quote_ident(current_user) AS role
FROM pg_class WHERE oid IN {_TABLE_OIDS}
ORDER BY relname
"""


def check_table_properties(case: DatabaseContext) -> Iterator[Finding]:
    for row in case.rows(_TABLES, tables=_table_names()):
        if row.is_unlogged:
            yield UNLOGGED.finding(f"{row.table} is UNLOGGED", table=row.table)
        if row.has_row_security:
            yield ROW_SECURITY.finding(f"row security is on for {row.table} and applies to {row.role}", table=row.table)
        if not row.has_privileges:
            yield MISSING_PRIVILEGES.finding(
                f"{row.role} lacks permission to read and write {row.table}", table=row.table, role=row.role
            )


def check_dependent_objects(case: DatabaseContext) -> Iterator[Finding]:
    """Report foreign keys that refer to the task table, and triggers on that table."""
    foreign_keys_sql = (
        "SELECT conname AS name, conrelid::regclass::text AS table FROM pg_constraint WHERE contype = 'f'"
    )
    for row in case.rows(f"{foreign_keys_sql} AND confrelid = to_regclass('dhara_task') AND confdeltype IN ('a', 'r')"):
        yield REFERENCED.finding(f"{row.name} of {row.table}", table=row.table, name=row.name)
    for row in case.rows("""
        SELECT tgname AS name, tgrelid::regclass::text AS table FROM pg_trigger
        WHERE tgrelid = to_regclass('dhara_task') AND NOT tgisinternal AND tgenabled <> 'D'
          AND tgname <> 'dhara_refuse_old_worker'"""):
        yield TRIGGER.finding(f"{row.name} on {row.table}", table=row.table, name=row.name)


def _models_with_tables(context: DatabaseContext) -> list[Any]:
    rows = context.rows(f"SELECT relname AS name FROM pg_class WHERE oid IN {_TABLE_OIDS}", tables=_table_names())
    names = {row.name for row in rows}
    return [model for model in _managed_models() if model._meta.db_table in names]  # noqa: SLF001


def _managed_models() -> list[Any]:
    return [model for model in apps.get_app_config("dhara").get_models() if model._meta.managed]  # noqa: SLF001


def _table_names() -> list[str]:
    return [model._meta.db_table for model in _managed_models()]  # noqa: SLF001
