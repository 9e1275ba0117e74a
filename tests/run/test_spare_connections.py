"""A connection that is passed on looks like a new one, and is not passed on if that cannot be ensured."""

import gc
import os
from contextlib import ExitStack, closing, contextmanager, suppress
from types import SimpleNamespace

import psycopg
import pytest
from django.db import DatabaseError, connection
from django.db.backends.postgresql.base import DatabaseWrapper
from django.db.backends.signals import connection_created
from psycopg.types.string import TextLoader

from django_dhara.database import prepared, spare_connections
from tests.support import servers
from tests.support.polling import until

database, pooler, proxy = servers.database, servers.pooler, servers.proxy

#: Roles belong to the whole server, which other test processes use too.
LOGIN, OWNER, OTHER = (f"dhara_{name}_{os.getpid()}" for name in ("login", "owner", "other"))


@pytest.fixture
def connect(database, monkeypatch):
    """Makes Django connections that have been through one run. Their spares stay open until the test ends."""
    spare_connections.close_all()
    monkeypatch.setattr(spare_connections, "IDLE_SECONDS", 60.0)
    monkeypatch.setattr(spare_connections, "_closer", object())
    monkeypatch.setattr(spare_connections, "_unsuitable_aliases", set())
    where = {name.upper(): database.parameters[name] for name in ("host", "port", "user")}

    def make(alias="default", backend=DatabaseWrapper, **settings):
        made = backend({**connection.settings_dict, **where, "OPTIONS": {}, **settings}, alias)
        stack.callback(made.close)
        run(made)
        return made

    with ExitStack() as stack:
        stack.callback(spare_connections.close_all)
        yield make


@pytest.fixture
def roles(database):
    database.rows(f"CREATE ROLE {OWNER}; CREATE ROLE {OTHER}")
    database.rows(f"CREATE ROLE {LOGIN} LOGIN IN ROLE {OWNER}, {OTHER}")
    yield
    database.rows(f"DROP ROLE {LOGIN}, {OWNER}, {OTHER}")


def query(wrapper, statement):
    with wrapper.cursor() as cursor:
        cursor.execute(statement)
        return cursor.fetchone()[0] if cursor.description else None


def run(wrapper, statement="SELECT 1"):
    """Execute a statement as one run, and return the process id of its session and the statement's value."""
    pid, value = query(wrapper, "SELECT pg_backend_pid()"), query(wrapper, statement)
    spare_connections.keep(wrapper)
    return pid, value


def is_open(database, pid):
    return bool(database.rows("SELECT 1 FROM pg_stat_activity WHERE pid = %s", pid))


SESSION = """SELECT ARRAY[
    current_user::text, session_user::text, current_setting('search_path'), current_setting('work_mem'),
    current_setting('TimeZone'), coalesce(current_setting('app.tenant', true), ''), to_regclass('pg_temp.note')::text,
    (SELECT count(*) FROM pg_locks WHERE locktype = 'advisory' AND pid = pg_backend_pid())::text,
    (SELECT count(*) FROM pg_listening_channels())::text, (SELECT count(*) FROM pg_cursors)::text,
    (SELECT count(*) FROM pg_prepared_statements)::text]"""


@pytest.mark.parametrize(
    "change",
    [
        "SET ROLE pg_monitor",
        "SET SESSION AUTHORIZATION pg_monitor",
        "SET search_path TO elsewhere; SET work_mem TO 77; SET TIME ZONE 'Asia/Tokyo'; SET app.tenant TO 7",
        "CREATE TEMP TABLE note (text text)",
        "PERFORM pg_advisory_lock(7)",
        "LISTEN news",
        "EXECUTE 'DECLARE notes CURSOR WITH HOLD FOR SELECT 1'",
        "EXECUTE 'PREPARE one AS SELECT 1'",
    ],
)
def test_a_change_to_the_session_does_not_reach_the_next_run(connect, change):
    wrapper = connect()
    fresh = run(wrapper, SESSION)
    query(wrapper, f"DO $$ BEGIN {change}; END $$")
    assert run(wrapper, SESSION) != fresh
    assert run(wrapper, SESSION) == fresh


def test_the_last_value_of_a_sequence_does_not_reach_the_next_run(connect):
    wrapper = connect()
    pid, _ = run(wrapper, "SELECT nextval('app_note_id_seq')")
    assert query(wrapper, "SELECT pg_backend_pid()") == pid
    with pytest.raises(DatabaseError, match="not yet defined in this session"):
        query(wrapper, "SELECT currval('app_note_id_seq')")


def test_an_advisory_lock_is_released_without_waiting_for_the_next_run(connect, database):
    pid, _ = run(connect(), "SELECT pg_advisory_lock(7)")
    until(lambda: database.value("SELECT pg_try_advisory_xact_lock(7)"))
    assert is_open(database, pid)


def test_an_adapter_does_not_reach_the_next_run(connect):
    wrapper = connect()
    wrapper.ensure_connection()
    wrapper.connection.adapters.register_loader("bool", TextLoader)
    pid, value = run(wrapper, "SELECT true")
    assert value == "t"
    assert run(wrapper, "SELECT true") == (pid, True)
    assert run(wrapper, "SELECT '[]'::jsonb") == (pid, "[]"), "Django's own adapters remain"


@pytest.mark.parametrize("options", [None, {"assume_role": OWNER}, {"options": f"-c role={OWNER}"}])
def test_the_configured_role_is_restored(roles, connect, database, options):
    if options is None:
        database.rows(f"ALTER ROLE {LOGIN} SET role TO {OWNER}")
    wrapper = connect(USER=LOGIN, OPTIONS=options or {})
    pid, _ = run(wrapper, f"SET ROLE {OTHER}")
    assert run(wrapper, "SELECT current_user") == (pid, OWNER)


def test_the_configured_settings_are_restored(connect):
    def set_up(connection, **kwargs):
        query(connection, "SET lock_timeout TO '7s'")

    options = {"options": "-c search_path=shop", "isolation_level": psycopg.IsolationLevel.SERIALIZABLE}
    wrapper = connect(TIME_ZONE="Asia/Tokyo", OPTIONS=options)
    connection_created.connect(set_up)
    try:
        pid, _ = run(wrapper, "SET search_path TO elsewhere; SET TIME ZONE 'UTC'; SET lock_timeout TO 0")
        wrapper.set_autocommit(False)
    finally:
        connection_created.disconnect(set_up)
    assert query(wrapper, "SELECT pg_backend_pid()") == pid
    expected = {"search_path": "shop", "TimeZone": "Asia/Tokyo", "lock_timeout": "7s"}
    expected["transaction_isolation"] = "serializable"
    assert {name: query(wrapper, f"SHOW {name}") for name in expected} == expected


def test_a_spare_passes_between_connections_of_the_same_alias_only(connect):
    first, second, other = connect(), connect(), connect("other")
    pid, _ = run(first)
    assert run(other)[0] != pid
    assert run(second)[0] == pid


def test_a_spare_is_not_used_after_the_parameters_have_changed(connect):
    wrapper = connect()
    run(wrapper)
    wrapper.settings_dict["OPTIONS"] = {"application_name": "changed"}
    assert run(wrapper, "SHOW application_name")[1] == "changed"


def keep_a_cursor(wrapper):
    return wrapper.cursor()


def keep_a_traceback(wrapper):
    def fail():
        cursor = wrapper.chunked_cursor()
        cursor.execute("SELECT generate_series(1, 10)")
        raise LookupError(cursor)

    with pytest.raises(LookupError) as raised:
        fail()
    return SimpleNamespace(close=raised.value.args[0].close)


def add_a_notice_handler(wrapper):
    wrapper.connection.add_notice_handler(print)


def add_a_notify_handler(wrapper):
    wrapper.connection.add_notify_handler(print)


def leave_a_notification_unread(wrapper):
    query(wrapper, "LISTEN news; NOTIFY news")


def let_psycopg_prepare(wrapper):
    wrapper.connection.prepare_threshold = 0


def prepare_enqueues(wrapper):
    until(lambda: prepared.run(wrapper, "SELECT %(one)s::int", {"one": 1}))


def cause_an_error(wrapper):
    with suppress(DatabaseError):
        query(wrapper, "SELECT * FROM missing")
    gc.collect()  # otherwise the error's cursor would prevent the reuse


def fork(wrapper):
    if (pid := os.fork()) == 0:
        os._exit(0)
    os.waitpid(pid, 0)


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
@pytest.mark.parametrize(
    "act",
    [
        keep_a_cursor,
        keep_a_traceback,
        add_a_notice_handler,
        add_a_notify_handler,
        leave_a_notification_unread,
        let_psycopg_prepare,
        prepare_enqueues,
        cause_an_error,
        fork,
    ],
)
def test_a_connection_with_state_outside_the_server_is_closed(connect, database, act):
    wrapper = connect()
    wrapper.ensure_connection()
    kept = act(wrapper)
    pid, _ = run(wrapper)
    new_pid, _ = run(wrapper)
    if kept:
        kept.close()
    assert run(wrapper)[0] == new_pid != pid
    until(lambda: not is_open(database, pid))


def test_runs_with_few_enqueues_share_a_connection_and_prepare_nothing(connect):
    wrapper, pids = connect(), set()
    for _ in range(prepared.PREPARE_AFTER_STATEMENTS + 2):
        assert prepared.run(wrapper, "SELECT %(one)s::int", {"one": 1}) is None
        pids.add(run(wrapper)[0])
    assert len(pids) == 1


@pytest.mark.filterwarnings("ignore:.*use of fork:DeprecationWarning")
def test_a_forked_process_neither_uses_nor_closes_the_spares(connect):
    wrapper = connect()
    pid, _ = run(wrapper)
    if (child := os.fork()) == 0:
        code = 1
        try:
            code = int(run(wrapper)[0] == pid)
            spare_connections.close_all()
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
    assert run(wrapper)[0] == pid


def test_an_old_connection_is_closed(connect, monkeypatch):
    wrapper = connect()
    pid, _ = run(wrapper)
    later = spare_connections.monotonic() + spare_connections.MAX_AGE_SECONDS
    monkeypatch.setattr(spare_connections, "monotonic", lambda: later)
    assert run(wrapper)[0] == pid
    assert run(wrapper)[0] != pid


def test_an_idle_spare_is_closed(connect, database, monkeypatch):
    monkeypatch.setattr(spare_connections, "IDLE_SECONDS", 0.01)
    monkeypatch.setattr(spare_connections, "_closer", None)
    wrapper = connect()
    for _ in range(2):
        pid, _ = run(wrapper)
        until(lambda pid=pid: not is_open(database, pid) and spare_connections._closer is None)


def test_a_terminated_spare_is_replaced(connect, database):
    wrapper = connect()
    pid, _ = run(wrapper)
    until(
        lambda: database.rows(
            "SELECT 1 FROM pg_stat_activity WHERE pid = %s AND query ~ 'DISCARD' AND state = 'idle'", pid
        )
    )
    assert database.value("SELECT pg_terminate_backend(%s, 5000)", pid)
    assert run(wrapper)[0] != pid


def test_a_spare_that_does_not_respond_is_replaced(connect, monkeypatch):
    monkeypatch.setattr(spare_connections, "RESET_SECONDS", 0.05)
    wrapper = connect()
    pid = query(wrapper, "SELECT pg_backend_pid()")
    with locked_temporary_table(wrapper):
        spare_connections.keep(wrapper)
        assert run(wrapper)[0] != pid


@contextmanager
def locked_temporary_table(wrapper):
    """Block the session's reset, which has to drop a temporary table."""
    query(wrapper, "CREATE TEMP TABLE note (text text)")
    schema = query(wrapper, "SELECT pg_my_temp_schema()::regnamespace::text")
    with closing(connection.copy()) as other:
        query(other, f"BEGIN; LOCK {schema}.note")
        yield


def test_spares_that_do_not_respond_share_one_deadline_when_they_are_closed(connect, proxy, monkeypatch):
    wrappers = [connect(HOST="127.0.0.1", PORT=proxy.port) for _ in range(3)]
    waits, finish = [], spare_connections._finish_reset
    monkeypatch.setattr(spare_connections, "RESET_SECONDS", 0.05)
    monkeypatch.setattr(spare_connections, "_finish_reset", lambda *args: waits.append(args[1]) or finish(*args))
    for wrapper in wrappers:
        wrapper.ensure_connection()
    proxy.freeze()
    for wrapper in wrappers:
        spare_connections.keep(wrapper)
    spare_connections.close_all()
    assert waits[1:] == [0, 0]


def test_a_failed_reset_is_logged_and_its_session_is_replaced(connect, caplog):
    wrapper = connect(OPTIONS={"options": "-c lock_timeout=10"})
    with locked_temporary_table(wrapper):
        pid, _ = run(wrapper)
        assert run(wrapper)[0] != pid
    assert "Could not reset a session of 'default', so it was closed: ERROR:  canceling statement" in caplog.text


def test_a_connection_through_a_pooler_is_not_reset(connect, pooler):
    wrapper = connect(HOST="127.0.0.1", PORT=pooler.port)
    for _ in range(2):
        run(wrapper)
        assert spare_connections._spares == []


def test_a_connection_of_djangos_pool_returns_to_the_pool(connect):
    pytest.importorskip("psycopg_pool")
    wrapper = connect("pooled", OPTIONS={"pool": {"min_size": 1, "max_size": 1, "timeout": 1}})
    try:
        assert run(wrapper) == run(wrapper)
        assert spare_connections._spares == []
    finally:
        wrapper.close_pool()


@pytest.mark.parametrize("method", ["get_new_connection", "_close"])
def test_a_backend_that_connects_in_its_own_way_gets_new_connections(connect, method):
    backend = type("Custom", (DatabaseWrapper,), {method: lambda *args: getattr(DatabaseWrapper, method)(*args)})
    wrapper = connect(backend=backend)
    assert run(wrapper) != run(wrapper)
