"""The outcome of a run is saved exactly once, despite faults in the connection, the server or the value."""

import time

import pytest
from django.db import connections

from django_dhara.compat import task_backends
from django_dhara.database.session import Disconnected
from django_dhara.lifecycle import QueueSelection
from django_dhara.run.cutoff import CLEANUP_SECONDS
from django_dhara.worker import Worker
from tests.app.tasks import _RETURNED, count
from tests.support.polling import NEVER, for_as_long_as, until

pytestmark = pytest.mark.thorough


@pytest.mark.versions
def test_a_function_whose_session_is_ended_completes(crew, database):  # B01
    worker = crew.start()
    task = database.add("end_own_session", "once")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert (database.task(task)["result"], database.effects("once")) == ("done", 1)
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])
    assert worker.stop() == 0


def test_a_worker_saves_outcomes_after_its_sessions_are_terminated(crew, database, tmp_path):  # B01
    worker = crew.start()
    task = database.add("hold", "held", str(tmp_path / "go"))
    until(lambda: database.effects("held") == 1)
    assert len(database.terminate("dhara %")) == 2
    (tmp_path / "go").touch()
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.task(task)["lease"] == 1
    worker.says("has lost the database", "has reconnected to the database")


def test_a_restart_of_the_server_in_the_middle_of_a_run_changes_nothing(server_crew, server):  # B01
    worker = server_crew.start()
    task = server.database.add("doze", "once", 3.0)
    until(lambda: server.database.effects("once") == 1)
    started = server.database.value("SELECT pg_postmaster_start_time()")
    server.stop()
    server.start()
    database = server.connect()
    assert database.value("SELECT pg_postmaster_start_time()") > started
    until(lambda: database.states(task) == ["COMPLETED"])
    assert (database.effects("once"), database.task(task)["lease"]) == (1, 1)
    assert worker.stop() == 0


def test_a_settle_that_waits_for_a_lock_frees_the_slot(crew, database, tmp_path):  # B02
    crew.start("--concurrency", "1")
    task = database.add("hold", "held", str(tmp_path / "go"))
    until(lambda: database.effects("held") == 1)
    with database.connection.transaction():
        database.rows("SELECT FROM dhara_task WHERE id = %s FOR UPDATE", task)
        (tmp_path / "go").touch()
        other = type(database)(**database.parameters)
        after = other.add("count", "after")
        until(lambda: other.states(after) == ["COMPLETED"])
        assert other.states(task) == ["RUNNING"]
        other.close()
    until(lambda: database.states(task) == ["COMPLETED"])


@pytest.mark.lease(2)
def test_statements_that_wait_for_a_lock_do_not_pile_up_on_the_server(crew, database):  # I12
    worker = crew.start()
    with database.connection.transaction():
        database.rows("LOCK dhara_task IN ACCESS EXCLUSIVE MODE")
        other = type(database)(**database.parameters)
        worker.says("will try again: canceling statement due to statement timeout")
        for_as_long_as(2.0, lambda: len(other.sessions("dhara worker%")) == 1)
        other.close()
    after = database.add("count", "after")
    until(lambda: database.states(after) == ["COMPLETED"])
    assert "has lost the database" not in worker.log


@pytest.mark.parametrize(
    "name",
    [
        "leave_autocommit_off",
        "leave_transaction",
        "leave_atomic",
        "leave_broken_transaction",
    ],
)
def test_a_transaction_left_open_by_a_function_is_rolled_back_and_logged(crew, database, name):  # B05
    worker = crew.start("--concurrency", "1")
    task, after = database.add(name, "left"), database.add("write_note", "after")
    until(lambda: database.states(task, after) == ["DEAD", "COMPLETED"])
    worker.says(f"tests.app.tasks.{name} left", "rolled back")
    assert database.rows("SELECT text FROM app_note") == [("after",)]


def test_a_function_that_closes_its_socket_harms_only_itself(crew, database):  # B05
    worker = crew.start("--concurrency", "1")
    task = database.add("leave_closed_socket", "left")
    until(lambda: database.states(task) == ["COMPLETED"])
    after = [database.add("count", f"after {n}") for n in range(3)]
    until(lambda: database.states(*after) == ["COMPLETED"] * 3)
    assert worker.lives


def completes(database, name):
    """Enqueue a task with a notification, and wait until it has completed."""
    task = database.add("count", name)
    until(lambda: database.states(task) == ["COMPLETED"])


def test_a_listener_whose_session_is_ended_listens_again(crew, database):  # B07
    worker = crew.start("--poll-interval", str(NEVER))
    first = until(lambda: database.sessions("dhara listen%"))
    completes(database, "before")
    database.terminate("dhara listen%")
    again = until(lambda: database.sessions("dhara listen%"))
    assert not first & again
    worker.says("The LISTEN connection was lost and will be reopened")
    completes(database, "after")


@pytest.mark.parametrize("times", [5, pytest.param(100, marks=pytest.mark.slow)])
def test_no_task_waits_for_the_poll_while_the_listener_comes_and_goes(crew, database, times):  # B08
    crew.start(DHARA_POLL_SECONDS=NEVER)
    until(lambda: database.sessions("dhara listen%"))
    for number in range(times):
        database.terminate("dhara listen%")
        completes(database, f"task {number}")
    assert database.effects() == times


@pytest.mark.parametrize("times", [8, pytest.param(50, marks=pytest.mark.slow)])
def test_a_worker_survives_the_end_of_all_sessions_again_and_again(crew, database, times):  # B09
    connections.close_all()  # the test's own connections must not be terminated
    worker, ended = crew.start(), 0
    for number in range(times):
        tasks = [database.add("count", f"task {number}") for _ in range(3)]
        if number % 2:
            until(lambda tasks=tasks: "PENDING" not in database.states(*tasks))
        ended += len(
            database.rows(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid() "
                "AND datname = current_database() AND application_name LIKE 'dhara worker%'"
            )
        )
        database.rows("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE pid <> pg_backend_pid()"
                      " AND datname = current_database()")  # fmt: skip
    last = database.add("count", "last")
    until(lambda: database.states(last) == ["COMPLETED"])
    until(lambda: not {"PENDING", "RUNNING"} & database.states())
    assert worker.stop() == 0
    assert ended > 1  # the worker reconnected between terminations
    assert "has lost the database" in worker.log


@pytest.mark.deadline
@pytest.mark.lease(2)
def test_a_worker_with_a_frozen_network_exits_in_time_and_logs_unsaved_outcomes(crew, database, proxy, tmp_path):  # B10
    worker = crew.start("--drain-timeout", "1", **proxy.env)
    task = database.add("doze", "cut off", NEVER)
    until(lambda: database.effects("cut off") == 1)
    proxy.freeze()
    assert worker.stop(within=1 + CLEANUP_SECONDS + 5 + 5) == 1
    assert "could not write 1 outcome(s)" in worker.log
    assert database.states(task) == ["RUNNING"]


@pytest.mark.lease(2)
@pytest.mark.parametrize("moment", ["idle", "busy"])
def test_a_half_open_network_is_noticed_and_survived(crew, database, proxy, moment):  # B10
    worker = crew.start(**proxy.env)
    long = database.add("doze", "long", 12.0) if moment == "busy" else None
    until(lambda: moment == "idle" or database.effects("long") == 1)
    proxy.freeze()
    worker.says("has lost the database connection: no response within 0.6 s")
    for_as_long_as(6.0, lambda: worker.lives)
    proxy.thaw()
    worker.says("has reconnected to the database")
    task = database.add("count", "after")
    until(lambda: database.states(task) == ["COMPLETED"])
    if long:
        until(lambda: database.states(long) == ["COMPLETED"])


def test_a_worker_that_starts_before_the_database_waits_for_it(server_crew, server):  # B12
    server.stop()
    worker = server_crew.run("dhara_worker", "--poll-interval", str(NEVER))
    worker.says("is waiting for the database")
    for_as_long_as(1.0, lambda: worker.lives)
    server.start()
    database = server.connect()
    until(lambda: database.sessions("dhara listen%"))
    completes(database, "first")
    assert worker.stop() == 0


def test_the_reconnect_delay_stays_short_after_thousands_of_attempts(settings):  # B12
    worker = Worker(task_backends["default"], task_backends["default"].settings, QueueSelection("default"))
    worker._session.open = lambda: (_ for _ in ()).throw(Disconnected("away"))
    for _ in range(5000):
        worker._connector.due_at, asked = 0.0, time.monotonic()
        with pytest.raises(Disconnected):
            worker._connector.ensure_connected()
        assert 0 < worker._connector.due_at - asked < 10
    worker._runs.close()
    worker._waker.close()


def test_an_outage_costs_no_processor_time(server_crew, server):
    worker = server_crew.start()
    until(lambda: server.database.sessions("dhara listen%"))
    server.stop()
    worker.says("has lost the database")
    before = worker.cpu_seconds
    for_as_long_as(2.0, lambda: server.cluster.pid() is None)
    assert worker.cpu_seconds - before < 0.5


def test_a_failure_is_counted_once_if_the_response_is_lost(crew, database, proxy):  # B15
    worker = crew.start(**proxy.env)
    proxy.swallows = b"dhara:settle"
    task = database.add("fail_until", "twice", 2, max_attempts=3)
    until(lambda: database.states(task) == ["COMPLETED"])
    assert proxy.swallowed
    assert (database.task(task)["failures"], database.history(task)) == (1, ["FAILED"])
    assert worker.stop() == 0


def test_a_claim_by_id_whose_response_is_lost_uses_no_attempt(crew, database, proxy):
    crew.start("--concurrency", "4", **proxy.env)
    proxy.swallows = b"dhara:claim */ WITH chosen"

    def is_hit():
        count.enqueue("once")
        time.sleep(0.1)  # the worker has to catch up
        return proxy.swallowed

    until(is_hit)
    until(lambda: database.states() == {"COMPLETED"})
    assert database.rows("SELECT count(*), sum(lost + failures) FROM dhara_task") == [(database.effects("once"), 0)]


@pytest.mark.parametrize(
    "what",
    ["snooze for ever", "retry for ever", "snooze text", "snooze backwards"],
)
def test_an_out_of_range_or_invalid_delay_does_not_block_other_tasks(crew, database, what):
    worker = crew.start("--concurrency", "1")
    odd = database.add("end_by", what, priority=5, max_attempts=3)
    others = [database.add("count", f"other {n}") for n in range(3)]
    until(lambda: database.states(*others) == ["COMPLETED"] * 3)
    until(lambda: database.states(odd) == ["PENDING"])
    assert "Lost lease" not in worker.log
    assert "Could not store" not in worker.log
    assert database.value("SELECT max(lost) FROM dhara_task") == 0


def test_an_outcome_that_the_database_always_rejects_does_not_block_others(crew, database):
    database.rows(
        "CREATE FUNCTION refuse_one() RETURNS trigger LANGUAGE plpgsql AS"
        " $$ BEGIN RAISE EXCEPTION 'never' USING ERRCODE = '23514'; END $$"
    )
    database.rows(
        "CREATE TRIGGER refuse_one BEFORE UPDATE ON dhara_task FOR EACH ROW WHEN (new.state = 'COMPLETED'"
        " AND new.priority = 7) EXECUTE FUNCTION refuse_one()"
    )
    try:
        worker = crew.start("--concurrency", "4")
        odd = database.add("count", "odd", priority=7)
        until(lambda: database.effects("odd") == 1)
        others = [database.add("count", f"other {n}") for n in range(20)]
        until(lambda: database.states(*others) == ["COMPLETED"] * 20)
        assert database.states(odd) == ["RUNNING"]
        assert "Lost lease" not in worker.log
        assert database.effects() == 21
    finally:
        database.rows("DROP FUNCTION refuse_one CASCADE")


def test_outcomes_that_do_not_fit_into_one_statement_are_written_in_several(crew, database):
    """PostgreSQL takes no value above 1 GB."""
    crew.start(DHARA_MAX_RESULT_BYTES=50_000_000)
    with database.connection.transaction():
        tasks = [database.add("queries", 1, 2_100_000) for _ in range(6)]
    until(lambda: database.states(*tasks) == ["COMPLETED"] * 6)
    assert database.value("SELECT min(length(result #>> '{}')) FROM dhara_task") == 2_100_000
    assert database.value("SELECT count(DISTINCT xmin::text) FROM dhara_task") == 6


def test_a_large_result_that_is_never_written_in_time_is_dropped_and_holds_up_no_other(crew, database):
    database.rows(
        "CREATE FUNCTION be_slow() RETURNS trigger LANGUAGE plpgsql AS $$BEGIN PERFORM pg_sleep(60); RETURN new; END$$"
    )
    database.rows(
        "CREATE TRIGGER be_slow BEFORE UPDATE ON dhara_task FOR EACH ROW WHEN (length(new.result::text) > 1000)"
        " EXECUTE FUNCTION be_slow()"
    )
    try:
        worker = crew.start(DHARA_MAX_RESULT_BYTES=50_000_000, DHARA_LEASE_SECONDS=4)
        large = database.add("queries", 1, 4_100_000)
        worker.says("statement timeout")
        small = database.add("add", 1, 2)
        until(lambda: database.states(large, small) == ["COMPLETED"] * 2)
        assert "the database refused it" in database.task(large)["reason"]
        written = "SELECT result, lease FROM dhara_task ORDER BY xmin::text::bigint"
        assert database.rows(written) == [(3, 1), (None, 1)]
    finally:
        database.rows("DROP FUNCTION be_slow CASCADE")


def test_tasks_with_unstorable_results_still_complete(crew, database):  # E03
    worker = crew.start()
    tasks = {what: database.add("give", what) for what in _RETURNED}
    until(lambda: database.states(*tasks.values()) == ["COMPLETED"] * len(tasks))
    assert [database.effects(what) for what in tasks] == [1] * len(tasks)
    assert database.value("SELECT max(pg_column_size(result)) FROM dhara_task") < 1_100_000
    assert worker.stop() == 0
