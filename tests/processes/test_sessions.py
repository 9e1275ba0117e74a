"""Connections, language, time zone and context: a run finds them as a request would, and leaves nothing behind."""

import fcntl
import json
import os
import resource
import select
import socket
import sqlite3
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest
from django.db import connection, transaction

from django_dhara.compat import task_backends
from django_dhara.database.connection_state import is_terminated, state_of
from django_dhara.database.session import Disconnected, Session
from django_dhara.run.connections import statements
from django_dhara.worker.claim.listening import ListeningSession
from tests.app.faults import LEAVES
from tests.support.polling import until

pytestmark = pytest.mark.thorough

PLAIN = ['"$user", public', "en-us", "UTC", "default"]
OTHERS = "application_name NOT LIKE 'dhara %%'"


def with_database(**settings):
    return {"DHARA_TEST_DATABASE": json.dumps(settings)}


def run(database, name, *args, state="COMPLETED"):
    task = database.add(name, *args)
    until(lambda: database.states(task) == [state])
    return database.task(task)["result"]


@pytest.mark.parametrize("age", [60, 0, None])
@pytest.mark.parametrize("tasks", [60, pytest.param(1000, marks=pytest.mark.slow)])
def test_sessions_do_not_pile_up(crew, database, age, tasks):  # J01
    crew.start("--concurrency", "20", **with_database(CONN_MAX_AGE=age))
    before, most = database.clients(OTHERS), 0
    ids = [database.add("queries", 1, 1) for _ in range(tasks)]

    def ends():
        nonlocal most
        most = max(most, database.clients(OTHERS))
        return database.states(*ids) == ["COMPLETED"] * tasks

    until(ends)
    assert most - before <= 20
    if age == 0:
        until(lambda: database.clients(OTHERS) <= before)
    # The settle thread connects only under load, and may do so just now. So one statement reads all sessions.
    roles = database.rows(
        "SELECT split_part(application_name, ' ', 2) FROM pg_stat_activity"
        " WHERE datname = current_database() AND application_name LIKE 'dhara %%' ORDER BY 1"
    )
    assert [role for (role,) in roles] in (["listen", "worker"], ["listen", "settle", "worker"])


def test_a_session_is_kept_between_runs_as_conn_max_age_says(crew, database):  # J01
    crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=None))
    assert run(database, "session_pid") == run(database, "session_pid")


def test_a_session_that_died_while_idle_is_not_used_again(crew, database):  # J02
    crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=None, CONN_HEALTH_CHECKS=False))
    old = run(database, "session_pid")
    assert database.rows("SELECT pg_terminate_backend(%s, 5000)", old) == [(True,)]
    assert run(database, "session_pid") != old
    assert database.value("SELECT sum(failures) FROM dhara_task") == 0


def test_a_pool_is_kept_from_run_to_run(crew, database):  # J05
    pytest.importorskip("psycopg_pool")
    pool = {"pool": {"min_size": 2, "max_size": 4}}
    crew.start("--concurrency", "4", **with_database(CONN_MAX_AGE=0, OPTIONS=pool))
    pids = {run(database, "session_pid") for _ in range(30)}
    assert len(pids) <= 4


@pytest.mark.parametrize("name", ["leave_transaction", "leave_autocommit_off", "leave_atomic"])
def test_connections_are_cleaned_before_they_return_to_the_pool(crew, database, name):  # J05, B05
    pytest.importorskip("psycopg_pool")
    pool = {"pool": {"min_size": 1, "max_size": 1, "timeout": 3}}
    worker = crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=0, OPTIONS=pool))
    for _ in range(3):
        run(database, name, "left", state="DEAD")
        run(database, "write_note", "after")
    assert database.rows("SELECT text, count(*) FROM app_note GROUP BY text") == [("after", 3)]
    worker.says("rolled back and closed")


@pytest.mark.versions
def test_language_time_zone_and_context_do_not_reach_the_next_run(crew, database):  # J11
    crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=None))
    assert run(database, "look_around") == PLAIN
    run(database, "leave_context")
    assert run(database, "look_around") == PLAIN


@pytest.mark.parametrize(
    "how",
    [
        "composed",
        "SELECT 1; SET search_path TO elsewhere",
        "SET search_path TO elsewhere",
        "set session search_path = elsewhere",
        "/* tenant: 7 */ SET search_path TO elsewhere",
        "-- tenant 7\nSET search_path TO elsewhere",
        "SELECT set_config('search_path', 'elsewhere', false)",
    ],
)
def test_the_schema_of_one_tenant_does_not_reach_the_next_run(crew, database, how):  # J12
    crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=None))
    run(database, "leave_session", how)
    assert run(database, "look_around") == PLAIN


def alters(statement):
    connection = SimpleNamespace(in_atomic_block=False)
    statements._marking(lambda *args: None)(SimpleNamespace(db=connection), statement)
    return state_of(connection).is_altered


@pytest.mark.parametrize(
    "statement",
    [
        "DO $$ BEGIN SET search_path TO elsewhere; END $$",
        "do language plpgsql 'BEGIN SET ROLE other; END'",
        "CALL choose_tenant(7)",
        "/* tenant: 7 */ call choose_tenant(7)",
        "SELECT * INTO TEMP note FROM app_note",
        "SELECT *\nINTO LOCAL TEMPORARY TABLE note FROM app_note",
        "CREATE OR REPLACE TEMP VIEW note AS SELECT 1",
        "CREATE TABLE pg_temp.note (text text)",
        "DECLARE notes CURSOR WITH HOLD FOR SELECT 1",
        "SELECT setseed (0.5)",
        "SELECT set_config('app.a', '1', true), set_config('app.b', '1', %s)",
        "SELECT set_config('app.tenant', 'a'', true)', false)",
        "SET transaction_timeout = 1",
        "SELECT 1; SET work_mem = '77MB'",
        "SET local.tenant = 7",
        'SET"work_mem" = 77',
        'CREATE TABLE "pg_temp" . note (text text)',
        "CREATE TABLE pg_temp_3.note (text text)",
        'SELECT 1 INTO TEMP"note"',
        "EXPLAIN ANALYZE CREATE GLOBAL TEMP TABLE note AS SELECT 1",
        'WITH one AS (SELECT 1) UPDATE ONLY "pg_catalog" . "pg_settings" SET setting = 77',
        "UPDATE pg_settings SET setting = 77",
        """SELECT pg_catalog."set_config" ('app.tenant', '7', false)""",
        "SELECT pg_try_advisory_lock_shared (5)",
        "/* a /* nested */ comment */ SET work_mem = '77MB'",
    ],
)
@pytest.mark.parametrize("gap", [" ", "\n\t", "/**/", " /* a\ncomment */ ", "-- a comment\n", " --\r"])
def test_a_statement_that_may_alter_its_session_is_noticed(statement, gap):  # J12
    assert alters(statement.replace(" ", gap))
    assert alters(gap + statement)


@pytest.mark.parametrize(
    "statement",
    [
        "INSERT INTO temp (text) VALUES ('a')",
        "INSERT INTO app_note (text) VALUES ('a') ON CONFLICT DO NOTHING",
        "SELECT * FROM calls WHERE id = 1",
        "SELECT temp INTO STRICT reading FROM sensor",
        "SET LOCAL search_path TO elsewhere",
        "SET /* for this transaction */ LOCAL search_path TO elsewhere, pg_temp",
        "UPDATE app_note\nSET text = 'a' /* one */ /* two */",
        "SELECT setting FROM pg_settings",
        "SELECT set_config('app.tenant', %s::text, TRUE)",
        "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE",
        "SET CONSTRAINTS ALL IMMEDIATE",
        "CREATE TABLE temperature (degrees int)",
        pytest.param("/* a comment */ " * 100 + "SELECT 1", id="many comments"),
    ],
)
def test_harmless_statements_do_not_mark_the_session_as_altered(statement):  # J12
    assert not alters(statement)


def test_the_search_gives_up_in_a_long_block_of_comments():
    assert not alters("-- DELETE FROM app_note;\n" * 99 + "SELECT 1")
    assert alters("-- DELETE FROM app_note;\n" * 101 + "SELECT 1")


def test_a_connection_with_a_high_descriptor_is_not_taken_for_dead():
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2000), hard))
    ours, theirs = socket.socketpair()
    high = fcntl.fcntl(ours, fcntl.F_DUPFD_CLOEXEC, 1024)
    try:
        session = SimpleNamespace(fileno=lambda: high)
        assert not is_terminated(session)
        theirs.close()
        assert is_terminated(session)
    finally:
        os.close(high)
        ours.close()
        theirs.close()
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_listener_that_stops_receiving_is_replaced(database):
    options = task_backends["default"].settings
    other, ears = Session("default", "dhara test", deadline_seconds=5), ListeningSession(options, "default", "test")
    other.open()
    try:
        assert ears.open(other)
        until(lambda: ears.read_notified_queues() == [] and ears.is_receiving)
        session = ears._session.raw
        assert session.info.get_parameters()["keepalives_idle"] == "30"
        session.execute("UNLISTEN *")  # as if a proxy had silently dropped the connection
        ears._listener.test_at = 0.0
        until(lambda: ears.open(other) or ears.read_notified_queues())
        assert ears._session.raw is not session
        until(lambda: ears.read_notified_queues() == [] and ears.is_receiving)
    finally:
        ears.close()
        other.close()


def test_set_local_does_not_close_the_connection(crew, database):  # J12
    crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=None))
    old = run(database, "session_pid")
    run(database, "leave_session", "SET LOCAL search_path TO elsewhere")
    assert run(database, "session_pid") == old


def test_a_temporary_table_does_not_reach_the_next_run(crew, database):  # J12
    crew.start("--concurrency", "1", **with_database(CONN_MAX_AGE=None))
    run(database, "leave_session", "CREATE TEMP TABLE app_note (text text)")
    run(database, "write_note", "after")
    assert database.rows("SELECT text FROM app_note") == [("after",)]


def test_an_idle_transaction_that_the_server_ends_is_a_failure_of_its_run(crew, database):  # I14
    database.rows(f"ALTER DATABASE {database.parameters['dbname']} SET idle_in_transaction_session_timeout = '300ms'")
    worker = crew.start("--concurrency", "1")
    task = database.add("idle_in_transaction", 1.5, max_attempts=1)
    after = database.add("count", "after")
    until(lambda: database.states(task, after) == ["DEAD", "COMPLETED"])
    assert "terminat" in database.value("SELECT message FROM dhara_attempt")
    assert worker.stop() == 0


def test_timeouts_of_the_role_do_not_end_the_worker(crew, database):  # I13
    name = database.parameters["dbname"]
    database.rows(f"ALTER DATABASE {name} SET statement_timeout = '300ms'")
    database.rows(f"ALTER DATABASE {name} SET lock_timeout = '100ms'")
    worker = crew.start()
    with database.connection.transaction():
        database.rows("LOCK dhara_task IN ACCESS EXCLUSIVE MODE")
        worker.says("will try again: canceling statement due to lock timeout")
    task = database.add("count", "after")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert worker.stop() == 0


WAYS = {"threads": ("--concurrency", "1"), "processes": ("--processes", "1")}


@pytest.mark.parametrize("way", WAYS)
def test_nothing_that_a_run_leaves_reaches_the_next_one(crew, database, way):  # B05, J11, J12
    database.rows(
        "CREATE OR REPLACE FUNCTION leave_something() RETURNS text LANGUAGE sql AS"
        " $$ SELECT set_config('application_name', 'left by a function', false) $$"
    )
    try:
        worker = crew.start(*WAYS[way], **with_database(CONN_MAX_AGE=None))
        faults = "tests.app.faults.{}".format

        def look():
            task = database.add("", function=faults("look_closely"))
            until(lambda: database.states(task) == ["COMPLETED"])
            return database.task(task)["result"]

        plain = look()
        for what in LEAVES:
            task = database.add("", what, function=faults("leave"), max_attempts=1)
            until(lambda task=task: database.task(task)["finished_at"])
            errors = database.rows("SELECT message FROM dhara_attempt WHERE task_id = %s", task)
            assert all("left a transaction open" in message for (message,) in errors), what
            assert look() == plain, what
            assert database.effects(f"leave {what}") == 1
        assert database.effects("never") == 0
        assert database.value("SELECT count(*) FROM app_note") == 0
        assert "could not be closed" not in worker.log
        assert worker.stop() == 0
    finally:
        database.rows("DROP FUNCTION leave_something()")


def test_a_child_restores_its_locale_and_directory_after_a_run(crew, database):
    crew.start("--processes", "1")

    def look():
        task = database.add("", function="tests.app.faults.look_at_process")
        until(lambda: database.states(task) == ["COMPLETED"])
        return database.task(task)["result"]

    plain = look()
    task = database.add("", "place", function="tests.app.faults.leave")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert look() == plain
    assert plain[1] != "/"


def test_a_default_socket_timeout_does_not_break_new_children(crew, database):
    worker = crew.start("--processes", "1")
    timeout = database.add("aleave_timeout", function="tests.app.faults.aleave_timeout")
    until(lambda: database.states(timeout) == ["COMPLETED"])
    kill = database.add("die", "gone", max_attempts=1)
    after = database.add("count", "after")
    until(lambda: database.states(kill, after) == ["DEAD", "COMPLETED"])
    assert worker.stop() == 0


@pytest.mark.parametrize("way", WAYS)
def test_a_connection_to_sqlite_is_also_cleaned_after_a_run(crew, database, tmp_path, way):
    (tmp_path / "both.py").write_text(
        "from tests.settings import *\nDATABASES['lite'] = {'ENGINE': 'django.db.backends.sqlite3', "
        f"'NAME': '{tmp_path}/lite.sqlite', 'CONN_MAX_AGE': None}}\n"
    )
    env = {"DJANGO_SETTINGS_MODULE": "both", "PYTHONPATH": f"{tmp_path}:{Path.cwd()}"}
    worker = crew.start(*WAYS[way], **env)
    for n in range(3):
        task = database.add("", f"note {n}", function="tests.app.faults.leave_lite", max_attempts=1)
        until(lambda task=task: database.states(task) == ["DEAD"])
        assert "left a transaction open on 'lite'" in database.value(
            "SELECT message FROM dhara_attempt WHERE task_id = %s", task
        )
    with closing(sqlite3.connect(tmp_path / "lite.sqlite")) as lite:
        assert lite.execute("SELECT * FROM note").fetchall() == []
    assert "could not be closed" not in worker.log
    worker.says("leave_lite left autocommit turned off on connection 'lite'")
    assert worker.stop() == 0


@pytest.fixture(autouse=True)
def _plain_database(database):
    yield
    database.rows(f"ALTER DATABASE {database.parameters['dbname']} RESET ALL")


@pytest.mark.versions
@pytest.mark.parametrize("is_always_ready", [False, True])
def test_a_statement_without_a_response_reaches_its_deadline(db, monkeypatch, is_always_ready):
    """Before version 3.2.11, psycopg's C extension reports a socket as ready even if nothing has arrived."""

    def wait(generator, fileno, *args, **kwargs):
        try:
            events = next(generator)
            while True:
                select.select([fileno], [], [], 0.01)
                events = generator.send(events)
        except StopIteration as end:
            return end.value

    with transaction.atomic(), closing(Session("default", "dhara test", deadline_seconds=15)) as session:
        connection.cursor().execute("SELECT pg_advisory_xact_lock(45)")
        session.open()
        session.deadline_seconds = 0.05  # the server's own timeout remains much longer
        if is_always_ready:
            monkeypatch.setattr(psycopg.waiting, "wait", wait)
        with pytest.raises(Disconnected, match=r"no response within 0\.05 s"):
            session.execute("SELECT pg_advisory_xact_lock(45)")
