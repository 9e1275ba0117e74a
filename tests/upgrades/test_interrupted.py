"""Our migrations resume after an interruption at any point, and also run on other kinds of database."""

import psycopg
import pytest
from django.db import DatabaseError, router

from tests.support.processes import Database
from tests.support.upgrades import ZERO, connected, migrate, migrate_with_cuts, tables

pytestmark = pytest.mark.thorough


@pytest.fixture
def connection(database, django_db_blocker):
    """A Django connection to an empty database."""
    with django_db_blocker.unblock(), connected("empty", {"NAME": database.parameters["dbname"]}) as connection:
        yield connection


@pytest.fixture
def sqlite(tmp_path, django_db_blocker):
    settings = {"ENGINE": "django.db.backends.sqlite3", "NAME": tmp_path / "lite", "OPTIONS": {}}
    with django_db_blocker.unblock(), connected("lite", settings) as connection:
        yield connection


@pytest.mark.slow
def test_migrations_resume_after_an_interruption_at_any_statement(connection):
    assert migrate_with_cuts(connection) > 30
    assert len(tables(connection)) > 8


def test_reversing_a_non_atomic_migration_resumes_after_an_interruption(connection):
    migrate(connection, [("dhara", "0006_row_checks")])
    assert migrate_with_cuts(connection, [("dhara", "0005_reapers")]) > 1
    migrate(connection, [("dhara", "0004_dead_letters")])
    assert migrate_with_cuts(connection, [("dhara", "0003_operators")]) > 0
    migrate(connection)


@pytest.mark.parametrize("limit", ["lock_timeout", "statement_timeout"])
def test_an_index_whose_build_was_interrupted_is_rebuilt(connection, database, limit):
    migrate(connection, [("dhara", "0003_operators")])
    other = Database(**database.parameters)
    with psycopg.connect(**database.parameters) as writer:
        writer.execute("INSERT INTO dhara_queue (backend, name) VALUES ('default', 'held')")
        writer.execute("LOCK dhara_task IN ROW EXCLUSIVE MODE")
        with connection.cursor() as cursor:
            cursor.execute(f"SET {limit} = '300ms'")
        with pytest.raises(DatabaseError, match="timeout"):
            migrate(connection)
        writer.rollback()
    is_valid = "SELECT indisvalid FROM pg_index WHERE indexrelid = to_regclass('dhara_task_dead')"
    assert other.value(is_valid) is False, "nothing was cut"
    with connection.cursor() as cursor:
        cursor.execute(f"SET {limit} = 0")
    migrate(connection)
    assert other.value(is_valid) is True
    other.close()


@pytest.mark.slow
def test_out_of_range_times_are_corrected_and_then_rejected(connection, database):
    migrate(connection, [("dhara", "0004_dead_letters")])
    task = database.add("add", 1)
    database.rows("""
        UPDATE dhara_task SET state = 'RUNNING', lease = 1, worker_id = gen_random_uuid(), lease_until = 'infinity'""")
    database.rows(
        "INSERT INTO dhara_queue (backend, name, paused_at) VALUES ('default', 'q', '-infinity'), ('d', 'r', NULL)"
    )
    migrate_with_cuts(connection, [("dhara", "0011_limits_and_links")])
    expiring = database.add("add", 1, expires_at="infinity")
    migrate_with_cuts(connection)
    assert database.value("SELECT expires_at = '9999-01-01Z' FROM dhara_task WHERE id = %s", expiring)
    assert database.value("SELECT lease_until = '9999-01-01Z' FROM dhara_task WHERE id = %s", task)
    assert database.rows("SELECT paused_at = '0002-01-01Z' FROM dhara_queue ORDER BY name") == [(True,), (None,)]
    assert database.value("SELECT count(*) FROM pg_constraint WHERE contype = 'c' AND NOT convalidated") == 0
    with pytest.raises(psycopg.errors.CheckViolation, match="dhara_queue_times"):
        database.rows("UPDATE dhara_queue SET paused_at = 'infinity'")
    with pytest.raises(psycopg.errors.CheckViolation, match="dhara_task_times"):
        database.rows("UPDATE dhara_task SET expires_at = 'infinity' WHERE id = %s", expiring)
    migrate(connection, [("dhara", "0006_row_checks")])
    migrate_with_cuts(connection, [("dhara", "0005_reapers")])
    database.rows("UPDATE dhara_queue SET paused_at = 'infinity'")


@pytest.mark.versions
def test_migrations_apply_and_reverse_on_sqlite(sqlite):
    migrate(sqlite)
    assert "dhara_task" in tables(sqlite)
    migrate(sqlite, ZERO)
    assert tables(sqlite) == set()


class Elsewhere:
    """A router that keeps Dhara's tables out of this database, and decides by the model name."""

    def allow_migrate(self, db, app_label, model_name=None, **hints):
        return app_label != "dhara" or model_name is None


@pytest.mark.parametrize("kind", ["connection", "sqlite"])
def test_a_database_that_the_router_excludes_gets_no_tables(kind, request, monkeypatch):
    # Create this before setting the router: it may create the main test database, which needs all tables.
    elsewhere = request.getfixturevalue(kind)
    monkeypatch.setattr(router, "routers", [Elsewhere()])
    migrate(elsewhere)
    assert tables(elsewhere) == set()
    migrate(elsewhere, ZERO)
