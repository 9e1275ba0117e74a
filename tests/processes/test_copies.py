"""Without any setting, a restored copy runs nothing until it is adopted, and the site itself goes on working."""

import subprocess
from contextlib import closing
from io import StringIO
from uuid import uuid4

import psycopg
import pytest
from django.conf import LazySettings
from django.contrib.auth.models import User
from django.core.management import CommandError, call_command
from django.db.models import F

from django_dhara import schedules
from django_dhara.database import origin, sql
from django_dhara.database.environment import EnvironmentGuard, find_mismatch
from django_dhara.doctor import examine
from django_dhara.health.checks import get_valid_backends
from django_dhara.models import Environment, Origin, Schedule
from django_dhara.stats import overview_data
from django_dhara.stats.aggregates import RANGES
from example_project.localdb import binaries
from example_project.localdb.place import Place
from tests.app.tasks import count
from tests.support.admin import a_client
from tests.support.polling import until
from tests.support.processes import Crew, Database, url_of

COPY = "--tasks=cancel", "--schedules=pause"
IS_TESTING = origin._is_testing


@pytest.fixture
def serves(db, settings, monkeypatch):
    """Returns whether a new worker with this key and these fallbacks would work."""
    monkeypatch.setattr(origin, "_is_testing", lambda: False)

    def serves(key, *fallbacks):
        settings.SECRET_KEY, settings.SECRET_KEY_FALLBACKS = key, fallbacks
        return EnvironmentGuard("default", "worker", sql.on("default")).allows_work()

    return serves


def restore(column="server_id"):
    """Make the stored rows look as if they had been written elsewhere."""
    assert Origin.objects.update(**{column: F(column) + 1})


@pytest.mark.quick
@pytest.mark.parametrize("column", ["server_id", "database_id", "table_id"])
def test_an_unknown_key_does_not_serve_a_copy(serves, column):
    assert serves("production")
    restore(column)
    before = list(Origin.objects.values())
    assert (serves("staging"), serves("staging", "older staging")) == (False, False)
    assert list(Origin.objects.values()) == before
    assert "production" not in str(before)


def test_a_rotated_key_works_and_is_remembered(serves):
    assert serves("old")
    assert serves("new")
    restore()
    assert serves("new")


def test_a_fallback_counts_if_the_key_is_rotated_during_a_move(serves):
    assert serves("old")
    restore()
    assert serves("new", "old")
    restore()
    assert serves("new")


def test_each_service_survives_each_move(serves):
    assert all(map(serves, ["shop", "billing", "shop"]))
    for key in "billing", "shop":
        restore()
        assert serves(key)
    assert Origin.objects.count() == 2
    assert serves("new service")


def test_a_dump_that_is_loaded_over_existing_tables_is_a_copy(serves):
    assert serves("staging")
    Origin.objects.create(id=uuid4(), key_hash="production", server_id=1, database_id=1, table_id=1)
    assert not serves("staging")


def test_a_project_needs_no_key(serves, monkeypatch):
    monkeypatch.setattr("django_dhara.encoding.seals.settings", keyless := LazySettings())
    keyless.configure()
    assert serves("unused")
    restore()
    assert serves("unused")


def test_the_number_of_keys_is_limited(serves):
    assert serves("first")
    row = Origin.objects.values().get()
    Origin.objects.bulk_create(Origin(**row | {"id": uuid4()}) for _ in range(origin.MAX_KEYS + 5))
    assert serves("second")
    assert Origin.objects.count() == origin.MAX_KEYS + 1


def test_a_test_database_is_never_a_copy(serves, monkeypatch):
    assert serves("developer")
    restore("database_id")
    monkeypatch.setattr(origin, "_is_testing", IS_TESTING)
    assert serves("continuous integration")


def test_a_name_does_not_make_a_copy_work(serves, settings):
    settings.DHARA = {"ENVIRONMENT": Environment.objects.create(name="production").name}
    assert serves("production")
    restore()
    assert not serves("staging")


def test_a_worker_of_another_environment_stores_no_key(serves):
    Environment.objects.create(name="production")
    assert (serves("staging"), Origin.objects.count()) == (False, 0)


@pytest.mark.thorough
def test_the_doctor_the_overview_and_the_command_explain_a_copy(transactional_db, serves):
    client = a_client(superuser=True)

    def explanations():
        client.force_login(User.objects.get())  # a new key ends the session
        page = client.get("/admin/dhara/", follow=True).text
        items = overview_data.overview("default", None, RANGES["1h"]).attention
        findings = [finding.what for finding in examine(get_valid_backends()) if finding.id == "dhara.D127"]
        texts = [page, *findings, *(item.sentence for item in items)]
        return sum("is a restored copy" in text and "SECRET_KEY_FALLBACKS" in text for text in texts)

    schedules.set("nightly", "0 3 * * *", count.bind("scheduled"))
    assert (serves("production"), explanations()) == (True, 0)
    restore()
    assert (serves("staging"), explanations()) == (False, 3)
    with pytest.raises(CommandError, match="add --tasks cancel"):
        call_command("dhara_adopt", stdout=(output := StringIO()))
    assert "is a restored copy" in output.getvalue()
    call_command("dhara_adopt", *COPY, stdout=output)
    assert (explanations(), serves("staging"), bool(Schedule.objects.get().paused_at)) == (0, True, True)
    restore()
    assert not serves("production")


def dump_and_restore(source, target):
    def run(program, where, *flags, **options):
        place = ["-h", where["host"], "-p", str(where["port"]), "-U", where["user"], "-d", where["dbname"]]
        return subprocess.run([programs / program, *place, *flags], check=True, stdout=subprocess.PIPE, **options)

    programs = binaries.find(Place.of().account())
    run("pg_restore", target, "--no-owner", "--no-acl", input=run("pg_dump", source, "-Fc").stdout)


@pytest.fixture
def hosted(server):
    """Creates empty databases on another server. Their owner is an ordinary role."""
    names = []

    def create(*, hides_server):
        names.append(name := f"hosted_{uuid4().hex}")
        server.database.rows(f"CREATE ROLE {name} LOGIN")
        server.database.rows(f"CREATE DATABASE {name} OWNER {name}")
        with closing(Database(**server.parameters | {"dbname": name})) as admin:
            if hides_server:
                admin.rows("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
        return server.parameters | {"dbname": name, "user": name}

    yield create
    for name in names:
        server.database.rows(f"DROP DATABASE {name} WITH (FORCE)")
        server.database.rows(f"DROP ROLE {name}")


@pytest.mark.thorough
@pytest.mark.parametrize("hides_server", [False, True])
def test_a_restored_dump_runs_nothing_until_it_is_adopted(crew, database, hosted, tmp_path, hides_server):
    assert crew.run("dhara_worker", "--burst", SECRET_KEY="production").ends() == 0
    reminder = database.add("count", "reminder")
    dump_and_restore(database.parameters, where := hosted(hides_server=hides_server))
    (folder := tmp_path / "staging").mkdir()
    with closing(Database(**where)) as copy:
        staging = Crew(folder, copy, DATABASE_URL=url_of(where), SECRET_KEY="staging")
        try:
            worker = staging.run("dhara_worker")
            worker.says("is doing no work", "is a restored copy", "dhara_adopt")
            health = staging.run("dhara_health", "--worker")
            assert (health.ends(), "is a restored copy" in health.log) == (1, True)
            assert copy.task(reminder)["lease"] == 0
            assert staging.run("dhara_adopt", *COPY).ends() == 0
            own = copy.add("count", "own")
            until(lambda: copy.states(own) == ["COMPLETED"])
            assert (worker.stop(), copy.effects(), copy.states(reminder)) == (0, 1, ["CANCELED"])
            assert copy.rows("SELECT server_id IS NULL FROM dhara_origin") == [(hides_server,)]
        finally:
            staging.end()


@pytest.mark.thorough
def test_a_dump_that_is_restored_with_the_same_key_runs(crew, database, hosted):
    assert crew.run("dhara_worker", "--burst").ends() == 0
    database.add("count", "reminder")
    dump_and_restore(database.parameters, where := hosted(hides_server=False))
    assert crew.run("dhara_worker", "--burst", DATABASE_URL=url_of(where), DHARA_TEST_DB=where["dbname"]).ends() == 0
    with closing(Database(**where)) as restored:
        assert restored.effects("reminder") == 1


def on(database):
    def execute(statement, parameters):
        cursor = database.connection.execute(statement, parameters)
        return cursor.fetchall() if cursor.description else []

    return execute


@pytest.mark.thorough
def test_a_failover_works_even_with_a_new_key(pair, serves, settings):
    primary, standby = pair
    assert not origin.is_copy(on(primary.database), record=True)
    standby.has_all_of(primary)
    standby.promote()
    settings.SECRET_KEY = "new"
    assert not origin.is_copy(on(standby.database), record=True)
    assert standby.database.value("SELECT count(*) FROM dhara_origin") == 2


def test_the_table_identifies_a_database_if_the_server_is_hidden(serves):
    execute = sql.on("default")
    assert serves("service with a privileged role")
    execute("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC", {})
    execute("GRANT ALL ON dhara_origin, dhara_environment TO pg_signal_backend", {})
    execute("SET LOCAL ROLE pg_signal_backend", {})
    assert serves("production")
    restore("table_id")
    assert not serves("staging")


def test_only_workers_need_the_privileges_for_the_table(database):
    database.rows("TRUNCATE dhara_environment; SET ROLE pg_monitor")
    assert find_mismatch(on(database), "default") == ""
    with pytest.raises(psycopg.errors.InsufficientPrivilege, match="dhara_origin"):
        EnvironmentGuard("default", "worker", on(database)).allows_work()
