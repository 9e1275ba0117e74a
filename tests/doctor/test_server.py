"""The doctor's checks of the server: its version, settings, connections and poolers."""

import re
import subprocess
from datetime import date
from types import SimpleNamespace

import psycopg
import pytest

from django_dhara import task
from django_dhara.backend import DharaBackend
from django_dhara.doctor import examine, server
from django_dhara.tasks import registry
from tests.support.clocks import FAKED, needs_faketime
from tests.support.doctor import an_alias
from tests.support.polling import until
from tests.support.processes import free_port

pytestmark = [pytest.mark.thorough, pytest.mark.postgresql]


@pytest.mark.oldest
def test_a_healthy_database_yields_nothing(patient):
    assert patient.is_well()


def test_an_unreachable_server_has_only_one_finding(patient):
    patient.settings["PORT"], patient.settings["HOST"] = str(free_port()), "127.0.0.1"
    finding = patient.has("dhara.D001")
    assert "onnection refused" in finding.what
    assert "DATABASES['patient']" in finding.do


def test_reports_a_read_only_standby(pair):
    primary, standby = pair
    standby.has_all_of(primary)
    where = standby.parameters
    given = {"HOST": where["host"], "PORT": str(where["port"]), "NAME": where["dbname"], "USER": where["user"]}
    with an_alias("standby", **given, ENGINE="django.db.backends.postgresql", OPTIONS={}):
        [finding] = examine([DharaBackend("default", {"OPTIONS": {"DATABASE": "standby"}})])
    assert (finding.id, "standby" in finding.what) == ("dhara.D001", True)


@pytest.mark.parametrize(
    ("options", "missing"),
    [
        ({}, "target_session_attrs and connect_timeout"),
        ({"target_session_attrs": "any", "connect_timeout": 2}, "target_session_attrs"),
        ({"target_session_attrs": "primary", "connect_timeout": "0"}, "connect_timeout"),
    ],
)
def test_reports_a_list_of_hosts_without_the_options_for_a_failover(patient, options, missing):
    patient.settings |= {"HOST": ",".join([patient.database.parameters["host"]] * 2), "OPTIONS": options}
    assert patient.has("dhara.D027").what == f"several hosts without {missing}"
    patient.settings["OPTIONS"] = {"target_session_attrs": "read-write", "connect_timeout": 2}
    assert patient.is_well()


def test_checks_that_wait_for_a_lock_time_out_and_are_reported(patient):
    with patient.session() as other:
        other.execute("LOCK TABLE dhara_worker IN ACCESS EXCLUSIVE MODE")
        found = patient.findings(table_lock_seconds=0.0)
    assert {finding.id for finding in found} == {"dhara.D002", "dhara.D065"}
    [lock] = [finding for finding in found if finding.id == "dhara.D065"]
    assert "AccessExclusiveLock on dhara_worker" in lock.what
    assert "pg_terminate_backend(" in lock.do
    assert patient.is_well()


def test_reports_a_role_that_cannot_see_other_sessions(patient, stranger):
    patient.does("REVOKE pg_read_all_stats FROM stranger")
    finding = patient.has("dhara.D003")
    patient.takes(finding)
    assert patient.is_well()


def test_reports_a_role_that_cannot_read_the_migrations_table(patient, stranger):
    patient.does("REVOKE SELECT ON django_migrations FROM stranger")
    assert {finding.id for finding in patient.findings()} == {"dhara.D002"}


def test_reports_an_unsupported_or_end_of_life_postgresql_version(patient, monkeypatch):
    assert "maintained until 20" in patient.has("dhara.D011", end_of_life_days=10_000).what
    monkeypatch.setattr(server, "END_OF_LIFE", {99: date(2099, 1, 1)})  # no older server is available
    assert patient.has("dhara.D010").what.startswith("PostgreSQL 1")


@pytest.mark.parametrize(
    ("engine", "version"),
    [
        ("CockroachDB", "CockroachDB CCL v23.1.11 (x86_64-pc-linux-gnu, built 2023/09/27 01:53:43, go1.19.10)"),
        ("YugabyteDB", "PostgreSQL 11.2-YB-2.20.1.0-b0 on x86_64-pc-linux-gnu, compiled by clang version 16.0.6"),
        ("YugabyteDB", "PostgreSQL 15.12-YB-2.25.2.0-b0 on x86_64-pc-linux-gnu"),
    ],
)
def test_warns_that_other_engines_are_untested(patient, monkeypatch, engine, version):
    patient.does(f"CREATE FUNCTION public.version() RETURNS text RETURN '{version}'")
    patient.settings["OPTIONS"] = {"options": "-c search_path=public,pg_catalog"}
    monkeypatch.setattr(server, "END_OF_LIFE", {99: date(2099, 1, 1)})  # their PostgreSQL version is not reported
    assert patient.has("dhara.D026").details == {"engine": engine, "version": version}


@pytest.fixture
def reloads(patient):
    """Change server settings, and reset them after the test."""
    changed = []

    def reload(name, value):
        changed.append(name)
        patient.does(f"ALTER SYSTEM SET {name} = {value}", "SELECT pg_reload_conf()")
        until(lambda: patient.value_anew(f"SHOW {name}") == value)

    yield reload
    for name in changed:
        patient.does(f"ALTER SYSTEM RESET {name}")
    patient.does("SELECT pg_reload_conf()")


@pytest.mark.parametrize(
    ("name", "id_"),
    [
        ("fsync", "dhara.D012"),
        ("full_page_writes", "dhara.D012"),
        ("synchronous_commit", "dhara.D013"),
        ("autovacuum", "dhara.D014"),
        ("track_counts", "dhara.D014"),
    ],
)
def test_reports_harmful_server_settings(patient, reloads, name, id_):
    reloads(name, "off")
    finding = patient.has(id_)
    assert finding.what.startswith(f"{name} is off")
    patient.takes(finding)
    until(patient.is_well_now)


@pytest.mark.parametrize("where", ["ROLE {user}", "DATABASE {dbname}", "ROLE {user} IN DATABASE {dbname}"])
def test_the_advice_resets_a_setting_where_it_was_set(patient, where):
    where = where.format(**patient.database.parameters)
    patient.does(f"ALTER {where} SET default_transaction_isolation = 'serializable'")
    finding = patient.has("dhara.D015")
    assert finding.do == f"ALTER {where} RESET default_transaction_isolation;"
    patient.takes(finding)
    assert patient.is_well()


@pytest.mark.parametrize("style", ["German", "SQL, DMY", "Postgres"])
def test_reports_a_date_style_that_psycopg_cannot_read(patient, style):
    patient.does(f"ALTER DATABASE {patient.database.parameters['dbname']} SET DateStyle = '{style}'")
    finding = patient.has("dhara.D028")
    assert finding.what.startswith(f"DateStyle is '{style}")
    patient.takes(finding)
    assert patient.is_well()


def test_the_advice_points_to_django_settings_if_they_set_the_value(patient):
    patient.settings["OPTIONS"] = {"options": "-c lock_timeout=200"}
    finding = patient.has("dhara.D016")
    assert finding.what == "lock_timeout is 200 ms"
    assert finding.do == "Remove lock_timeout from DATABASES['patient']['OPTIONS']['options']."


def test_reports_a_short_statement_timeout(patient):
    name = patient.database.parameters["dbname"]
    patient.does(f"ALTER DATABASE {name} SET statement_timeout = '100ms'")
    patient.takes(patient.has("dhara.D016"))
    assert patient.is_well()


@pytest.mark.parametrize("name", ["idle_session_timeout", "idle_in_transaction_session_timeout", "transaction_timeout"])
def test_reports_timeouts_that_end_sessions(patient, name, monkeypatch):
    monkeypatch.setattr(registry, "_tasks", dict(registry._tasks))
    task(atomic=True, timeout=100)(test_a_healthy_database_yields_nothing)
    patient.options["DRAIN_SECONDS"] = 100
    if name == "transaction_timeout" and patient.database.connection.info.server_version < 170000:
        pytest.skip("needs PostgreSQL 17 or later")
    where = patient.database.parameters["dbname"]
    patient.does(f"ALTER DATABASE {where} SET {name} = '90s'")
    finding = patient.has("dhara.D017")
    assert finding.what.startswith(f"{name} is 90 s")
    patient.takes(finding)
    assert patient.is_well()


def test_reports_a_missing_idle_transaction_timeout(patient):
    where = patient.database.parameters["dbname"]
    patient.does(f"ALTER DATABASE {where} SET idle_in_transaction_session_timeout = 0")
    patient.takes(patient.has("dhara.D018"))
    assert patient.is_well()


WORKER = """INSERT INTO dhara_worker
    (id, backend, name, host, pid, version, queues, exclude_queues, concurrency, lease_seconds)
    VALUES (gen_random_uuid(), 'default', 'big', 'here', 1, '2.1.0', '[]', '[]', 900, 30)"""


def test_reports_workers_that_may_exceed_the_connection_limit(patient):
    patient.does(WORKER)
    assert "1 worker may open 903 connections" in patient.has("dhara.D019").what


def test_reports_when_connections_run_out(patient, stranger):
    patient.does("ALTER ROLE stranger CONNECTION LIMIT 4")
    patient.options["NOTIFY"] = False  # no connection is left to listen on
    with patient.session(user="stranger"), patient.session(user="stranger"), patient.session(user="stranger"):
        finding = patient.has("dhara.D020")
    assert finding.what == "4 of 4 connections are used (the connection limit of role stranger)"


def test_counts_the_connections_of_roles_that_it_cannot_see(patient, stranger):
    patient.does(
        "REVOKE pg_read_all_stats FROM stranger",
        f"ALTER DATABASE {patient.database.parameters['dbname']} CONNECTION LIMIT 4",
    )
    patient.options["NOTIFY"] = False
    with patient.session(), patient.session():
        found = patient.findings()
    assert [finding.id for finding in found] == ["dhara.D020", "dhara.D003"]
    assert found[0].what.startswith("4 of 4 connections are used (the connection limit of database")


def test_reports_a_pooler_and_its_effect_on_notifications(patient, database, pooler, settings):
    with an_alias("pooled", HOST="127.0.0.1", PORT=str(pooler.port), ENGINE="django.db.backends.postgresql", OPTIONS={},
                  NAME=database.parameters["dbname"], USER=database.parameters["user"]):  # fmt: skip
        options = {"DATABASE": "pooled", **patient.options}
        ids = {finding.id for finding in examine([DharaBackend("default", {"OPTIONS": options})])}
        assert ids & {"dhara.D021", "dhara.D022", "dhara.D002"} == {"dhara.D021", "dhara.D022"}
        options["LISTEN_DSN"] = psycopg.conninfo.make_conninfo(**database.parameters)
        ids = {finding.id for finding in examine([DharaBackend("default", {"OPTIONS": options})])}
        assert ids & {"dhara.D021", "dhara.D022"} == {"dhara.D021"}
        settings.DHARA = {"PRIVATE_SESSIONS": ["pooled"]}
        ids = {finding.id for finding in examine([DharaBackend("default", {"OPTIONS": options})])}
        assert ids & {"dhara.D021", "dhara.D126"} == {"dhara.D126"}


@pytest.mark.parametrize("route", ["pooler", "session pooler", "tolerant pooler"])
def test_reports_an_old_pgbouncer_if_it_can_be_recognized(database, pooler, route):
    output = subprocess.check_output([pooler.PROGRAM, "--version"], text=True)
    is_old = tuple(map(int, re.findall(r"\d+", output)[:2])) < (1, 20)
    if route == "session pooler":
        pooler.restart(mode="session")
    elif route == "tolerant pooler":
        pooler.use(pooler.configuration + "ignore_startup_parameters = options\n")
    with an_alias("pooled", HOST="127.0.0.1", PORT=str(pooler.port), ENGINE="django.db.backends.postgresql", OPTIONS={},
                  NAME=database.parameters["dbname"], USER=database.parameters["user"]):  # fmt: skip
        found = examine([DharaBackend("default", {"OPTIONS": {"DATABASE": "pooled"}})])
    advice = [finding.do for finding in found if finding.id == "dhara.D128"]
    assert ("Upgrade to PgBouncer 1.21 or later." in advice) == (is_old and route != "tolerant pooler")
    assert "dhara.D002" not in {finding.id for finding in found}


@pytest.mark.parametrize(("loaded", "built"), [(160_003, 170_000), (170_000, 160_003)])
def test_reports_a_libpq_before_17(patient, monkeypatch, loaded, built):
    monkeypatch.setattr(server, "pq", SimpleNamespace(version=lambda: loaded, __build_version__=built))
    assert "libpq 16" in patient.has("dhara.D128").what


def test_reports_a_database_that_this_environment_has_not_adopted(patient, settings):
    settings.DHARA = {"ENVIRONMENT": "staging"}
    assert "dhara_adopt" in patient.has("dhara.D127").what


def test_reports_an_unreachable_listen_dsn(patient):
    patient.options["LISTEN_DSN"] = f"host=127.0.0.1 port={free_port()}"
    finding = patient.has("dhara.D023")
    assert "TASKS['default']" in finding.do
    patient.options["NOTIFY"] = False
    assert patient.is_well()


def test_reports_a_notification_queue_that_fills_up(patient):
    with patient.session() as listener:
        listener.execute("LISTEN dhara_test")
        listener.commit()
        listener.execute("SELECT 1")
        for _ in range(20):
            patient.does("SELECT pg_notify('dhara_test', repeat('x', 7000) || n) FROM generate_series(1, 100) AS n")
        [finding] = [one for one in patient.findings(notify_share=0.0005) if one.id == "dhara.D024"]
        assert "of the notification queue is used" in finding.what
    until(lambda: patient.is_well_now(notify_share=0.0005))


@needs_faketime
def test_reports_clock_skew(crew):
    wrong = crew.run("dhara_doctor", FAKETIME="-3h", DHARA_DRAIN_SECONDS="60", **FAKED)
    assert wrong.ends() == 0, wrong.log
    assert "WARNING dhara.D025" in wrong.log
    assert "this machine is 3 h behind the server" in " ".join(wrong.log.split())
