"""The squashed migration gives new databases the same schema as the migrations that it replaces."""

from importlib.resources import files

import pytest
from django.db import ProgrammingError
from django.db.migrations.executor import MigrationExecutor
from django.db.migrations.loader import MigrationLoader

from django_dhara.database import schema
from django_dhara.management import migration_digest, migration_history
from tests.support.upgrades import connected, migrate, tables

pytestmark = pytest.mark.thorough

SQUASHED = ("dhara", schema.SQUASHED_MIGRATION)
REPLACED = [name for name in schema.migration_names() if name < "0025"]
#: The planner prefers one of two equal indexes by its age, so the order of the indexes is part of the schema.
CATALOG = {
    "relations": """SELECT relname, relkind, relpersistence, reloptions FROM pg_class WHERE relname LIKE 'dhara%%'
        ORDER BY 1""",
    "columns": """SELECT relname, attname, attnum, format_type(atttypid, atttypmod), attnotnull, attidentity,
            attcollation, attstorage, attstattarget, attoptions, pg_get_expr(adbin, adrelid)
        FROM pg_attribute JOIN pg_class ON pg_class.oid = attrelid
            LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
        WHERE relname LIKE 'dhara%%' AND attnum > 0 ORDER BY 1, 3""",
    "constraints": """SELECT conrelid::regclass::text, conname, pg_get_constraintdef(oid), convalidated
        FROM pg_constraint WHERE conrelid::regclass::text LIKE 'dhara%%' ORDER BY 1, 2""",
    "indexes": """SELECT indrelid::regclass::text, pg_get_indexdef(indexrelid), indisvalid FROM pg_index
        WHERE indrelid::regclass::text LIKE 'dhara%%' ORDER BY 1, indexrelid""",
}


@pytest.fixture
def migrated(databases, django_db_blocker):
    """Migrate a new database to each target in turn. Return its catalog, and the migrations that the last step ran."""

    def migrated(*earlier):
        database = databases.make()
        with django_db_blocker.unblock(), connected("empty", {"NAME": database.parameters["dbname"]}) as connection:
            for name in earlier:
                migrate(connection, [("dhara", name)])
            executor = MigrationExecutor(connection)
            plan = executor.migration_plan(executor.loader.graph.leaf_nodes("dhara"))
            migrate(connection)
        assert schema.missing_migrations(lambda statement, params: database.rows(statement)) == []
        return {name: database.rows(query) for name, query in CATALOG.items()}, [each.name for each, _ in plan]

    return migrated


def test_it_replaces_every_migration_of_the_four_formats():
    assert MigrationLoader(None).disk_migrations[SQUASHED].replaces == [("dhara", name) for name in REPLACED]


def test_its_stored_digest_stays_the_same():
    """`dhara_migrate` refuses a migration whose digest has changed. If you edit the file, update `REWRITTEN`."""
    digest = migration_digest.digest((files("django_dhara.migrations") / f"{SQUASHED[1]}.py").read_text())
    assert migration_history.REWRITTEN[digest] == "1:32da31b0a310ec846dd02799cfa118e775014db21cb1abdd5f226fab9e917351"


def test_a_new_database_gets_the_same_schema_in_one_step(migrated):
    (new, steps_of_new), (upgraded, steps_of_upgraded) = migrated(), migrated(REPLACED[0])
    assert (steps_of_new[0], steps_of_upgraded[:23]) == (schema.SQUASHED_MIGRATION, REPLACED[1:])
    for name in CATALOG:
        assert len(new[name]) > 20
        assert new[name] == upgraded[name], name


def test_a_new_database_can_go_back_to_the_previous_format_and_forward_again(migrated):
    catalog, steps = migrated(schema.SQUASHED_MIGRATION, "0022_enqueue_permission")
    assert (steps, catalog) == (schema.migration_names()[22:], migrated()[0])


@pytest.mark.slow
@pytest.mark.parametrize("name", REPLACED[1:])
def test_a_database_at_any_earlier_migration_upgrades_to_the_same_schema(migrated, name):
    catalog, steps = migrated(name)
    assert schema.SQUASHED_MIGRATION not in steps
    assert catalog == migrated()[0]


@pytest.fixture
def empty(databases, django_db_blocker):
    with django_db_blocker.unblock(), connected("empty", {"NAME": databases.make().parameters["dbname"]}) as connection:
        yield connection


@pytest.mark.parametrize("table", ["dhara_worker", "dhara_summary"])
def test_a_failed_statement_raises_its_own_error_and_leaves_nothing_behind(empty, table, caplog):
    with empty.cursor() as cursor:
        cursor.execute(f"CREATE TABLE {table} ()")
    with pytest.raises(ProgrammingError, match=f'"{table}" already exists'):
        migrate(empty)
    assert (tables(empty), MigrationLoader(empty).applied_migrations, caplog.messages) == ({table}, {}, [])


def test_an_execute_wrapper_may_add_statements(empty):
    def add_setting(execute, sql, *arguments):
        return execute(f"SET LOCAL lock_timeout = '5s'; {sql}" if sql.startswith("CREATE") else sql, *arguments)

    with empty.execute_wrapper(add_setting):
        migrate(empty)
    assert "dhara_task" in tables(empty)


def test_fake_initial_does_not_take_older_tables_for_current_ones(empty):
    migrate(empty)
    with empty.cursor() as cursor:
        cursor.execute("DROP INDEX dhara_task_objects; DELETE FROM django_migrations")
    with pytest.raises(ProgrammingError, match="already exists"):
        MigrationExecutor(empty).migrate([SQUASHED], fake_initial=True)
