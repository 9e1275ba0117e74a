"""The session settings of one run do not reach the next, however connections are kept."""

from contextvars import copy_context
from math import inf
from time import monotonic
from types import SimpleNamespace
from unittest import mock

import pytest
from django.db import close_old_connections, transaction

from django_dhara.database import connection_state, spare_connections
from django_dhara.run.connections import isolation, statements
from tests.support.runs import a_run

STATE = "SELECT pg_backend_pid(), coalesce(current_setting('app.tenant', true), '') || current_setting('search_path')"


def set_in_wrapper(cursor):
    with cursor.db.execute_wrapper(lambda execute, sql, *args: execute(f"SET app.tenant = 'acme'; {sql}", *args)):
        cursor.execute("SELECT 1")


CHANGES = {
    "wrapper": set_in_wrapper,
    "many": lambda cursor: cursor.executemany("SELECT set_config('app.tenant', %s, false)", [["acme"]]),
    "SET": lambda cursor: cursor.execute("SET app.tenant = 'acme'"),
    "callproc": lambda cursor: cursor.callproc("set_config", ["app.tenant", "acme", False]),
    "quoted": lambda cursor: cursor.execute("""SELECT "set_config"('app.tenant', 'acme', false)"""),
    "bytes": lambda cursor: cursor.execute(b"SET app.tenant = 'acme'"),
    "view": lambda cursor: cursor.execute("UPDATE pg_settings SET setting = 'acme' WHERE name = 'search_path'"),
    "path": lambda cursor: cursor.execute("SET search_path = 'acme', 'public'"),
    "path and more": lambda cursor: cursor.execute("SET search_path = public; SET app.tenant = 'acme'"),
}


@pytest.fixture(params=["pool", "persistent", "spares"])
def connection(request, database, monkeypatch):
    monkeypatch.setattr(spare_connections, "IDLE_SECONDS", 60.0)
    monkeypatch.setattr(spare_connections, "_closer", object())
    isolation.watch_connections()
    made = database("tenants")
    made.close()
    made.settings_dict["CONN_MAX_AGE"] = 60 if request.param == "persistent" else 0
    made.settings_dict["OPTIONS"] |= {"pool": {"min_size": 1, "max_size": 1}} if request.param == "pool" else {}
    made.connect()
    yield made
    made.close()
    made.close_pool()
    spare_connections.close_all()


def test_a_new_session_is_not_taken_for_stale_if_runs_begin_while_it_opens(connection, monkeypatch):
    connection.close()
    monkeypatch.setitem(connection_state._stale_before, connection.alias, monotonic())
    monkeypatch.setattr(isolation, "_last_start", inf)
    with mock.patch.object(connection, "connect", wraps=connection.connect) as connect:
        isolation._take_over(connection, connection.connect)
    assert connect.call_count == 1


def test_the_cleanup_does_not_replace_a_lost_session_only_to_check_it(connection, caplog):
    def lose_the_session():
        isolation.begin(a_run())
        connection.ensure_connection()
        connection.connection.close()
        isolation.after_run("shop.ship")

    copy_context().run(lose_the_session)  # Django's test case would refuse a new session, as a restarting server does
    assert connection.connection is None
    assert "could not be closed" not in caplog.text


def test_a_session_that_is_lost_during_the_check_before_a_run_is_only_closed(connection, monkeypatch, caplog):
    def begin():
        isolation.begin(a_run())
        isolation.before_run()

    connection_state.state_of(connection).has_failed = True  # a session that is as good as new is only checked once
    monkeypatch.setattr(isolation, "_must_replace", lambda checked, **_: checked is connection)
    copy_context().run(begin)
    assert connection.connection is None
    assert "could not be closed" not in caplog.text


MOMENTS = pytest.mark.parametrize(
    "moment", [isolation.before_run, lambda: isolation.after_run("shop.ship")], ids=["before", "after"]
)
PERSISTENT = pytest.mark.parametrize("connection", ["persistent"], indirect=True)


@MOMENTS
@PERSISTENT
def test_an_unchanged_session_skips_the_full_checks_until_it_expires(connection, moment):
    connection.health_check_done = True
    with mock.patch.object(connection_state.state_of(connection), "condition") as condition:
        moment()
    assert (condition.called, connection.health_check_done, connection.connection.closed) == (False, False, False)
    connection.close_at = 0
    moment()
    assert connection.connection is None


@MOMENTS
@PERSISTENT
def test_django_still_checks_a_session_after_an_error(connection, moment):
    connection.errors_occurred = True
    moment()
    assert not connection.errors_occurred


@MOMENTS
@PERSISTENT
def test_a_backends_own_check_is_still_called(connection, moment):
    with mock.patch.object(connection, "close_if_unusable_or_obsolete") as check:
        connection.close()
        connection.connect()
        moment()
    assert check.called


@PERSISTENT
def test_a_connection_that_was_opened_between_two_runs_is_checked(connection, database):
    isolation.after_run("shop.ship")
    (other := database("other")).ensure_connection()
    other.connection.close()
    isolation.before_run()
    assert other.connection is None


def run(connection, change=lambda cursor: None, end=lambda: None, *, reuse=True):
    """Return the process id and the settings that a run starts with."""
    isolation.before_run()
    if connection.connection is None:
        connection.connect()
    with connection.cursor() as cursor:
        state = cursor.execute(STATE).fetchone()
        change(cursor)
    del cursor  # a session with a cursor does not become a spare
    end()
    isolation.after_run("shop.ship", reuse=reuse)
    return state


@pytest.mark.thorough
@pytest.mark.parametrize("reuse", [True, False])
def test_a_setting_does_not_reach_the_next_run(connection, reuse):
    for name, change in CHANGES.items():
        for end in lambda: None, connection.close, close_old_connections:
            run(connection, change, end, reuse=reuse)
            assert "acme" not in run(connection, reuse=reuse)[1], (name, end)


def test_closing_undoes_a_change_that_the_worker_cannot_see(connection):
    run(connection, lambda cursor: connection.connection.execute("SET app.tenant = 'acme'"), connection.close)
    assert "acme" not in run(connection)[1]


def test_an_unchanged_session_is_used_again(connection):
    run(connection)
    assert run(connection) == run(connection)


@pytest.mark.parametrize("connection", ["persistent", "spares"], indirect=True)
def test_a_session_is_used_again_after_a_change_of_its_search_path(connection):
    _, second, third = (run(connection, CHANGES["path"]) for _ in range(3))
    assert second == third


@pytest.mark.parametrize("connection", ["spares"], indirect=True)
def test_spares_do_not_pile_up_if_each_tenant_has_its_own_parameters(connection):
    for tenant in range(5):
        connection.settings_dict["OPTIONS"]["options"] = f"-c app.tenant={tenant}"
        assert run(connection)[1].startswith(str(tenant))
    assert sum(spare.alias == "tenants" for spare in spare_connections._spares) == 1


@pytest.mark.parametrize(
    ("statement", "count"),
    [("BEGIN; SELECT 1; COMMIT", 1), ("ROLLBACK", 1), ("SAVEPOINT a; ROLLBACK TO a; SELECT 'COMMIT'", 0)],
)
def test_sql_that_ends_an_atomic_block_is_reported(connection, caplog, monkeypatch, statement, count):
    run = a_run("shop.load")
    monkeypatch.setattr(statements, "current_run", SimpleNamespace(get=lambda: run))
    with connection.cursor() as cursor:
        cursor.execute("BEGIN; SELECT 1; COMMIT")
    assert caplog.text == ""
    with transaction.atomic(using=connection.alias), connection.cursor() as cursor:
        cursor.execute(statement)
    assert caplog.text.count("shop.load sent COMMIT or ROLLBACK inside an atomic block") == len(run.warnings) == count
