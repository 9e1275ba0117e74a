"""Under load, a worker settles on a second session. Each task runs and ends once, even if that session fails."""

import pytest

from django_dhara.database.session import Disconnected
from django_dhara.worker.settle.settle_thread import SettleThread
from tests.support.polling import until

pytestmark = pytest.mark.thorough

BACKLOG = 6000
INSERT = """
    INSERT INTO dhara_task (id, backend, queue, function, payload)
    SELECT gen_random_uuid(), 'default', 'default', 'tests.app.tasks.add', '{"args": [1], "kwargs": {}}'
    FROM generate_series(1, %s)
"""
#: The distinct outcomes of all tasks.
ENDED = "SELECT DISTINCT state, failures + lost + interrupted FROM dhara_task"
#: The size of the largest settle. Tasks settled by one statement have the same transaction id.
MAX_AT_ONCE = "SELECT max(n) FROM (SELECT count(*) AS n FROM dhara_task GROUP BY xmin::text) AS batch"

END_A_SETTLE = """
    SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity
    WHERE datname = current_database() AND application_name ~ '^dhara settle'
      AND query ~ 'dhara:settle' AND state = 'active'
"""


@pytest.fixture
def load(database):
    database.rows(INSERT, BACKLOG)


def all_completed_once(database, worker):
    """Wait until all tasks have completed, and check that the worker logged each one once."""
    until(lambda: not left(database))
    assert database.rows(ENDED) == [("COMPLETED", 0)]
    count = database.value("SELECT count(*) FROM dhara_task")
    until(lambda: worker.log.count("state=SUCCESSFUL") >= count)
    assert worker.log.count("state=SUCCESSFUL") == count


def left(database):
    return database.value("SELECT count(*) FROM dhara_task WHERE state <> 'COMPLETED'")


def test_the_settle_thread_is_used_only_under_load(crew, database, tmp_path):
    gate = tmp_path / "gate"
    for _ in range(120):
        database.add("", str(gate), function="tests.app.hooked.wait_for")
    worker = crew.start("--concurrency", "120")
    until(lambda: worker.log.count("state=RUNNING") >= 120)
    with database.connection.transaction():  # block settles, so that outcomes pile up
        database.rows("SELECT FROM dhara_task FOR UPDATE")
        gate.touch()
        until(lambda: database.rows("SELECT pg_stat_clear_snapshot()") and database.sessions("dhara settle%"))
    all_completed_once(database, worker)
    assert len(database.sessions("dhara settle%")) == 1
    assert database.value(MAX_AT_ONCE) >= 50  # the locks may be released in the middle of a statement
    assert worker.stop() == 0
    until(lambda: not database.sessions("dhara settle%"))
    quiet = crew.start()
    task = database.add("count", "alone")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert not database.sessions("dhara settle%")
    assert quiet.stop() == 0


@pytest.mark.slow
@pytest.mark.alone  # a worker that gets little CPU time never has enough outcomes for its settle thread
def test_no_outcome_is_lost_when_the_settle_session_is_repeatedly_terminated(crew, database):
    worker = crew.start()
    ended = 0
    while ended < 3:
        if left(database) < BACKLOG:
            database.rows(INSERT, BACKLOG)
        ended += len(database.rows(END_A_SETTLE))
    all_completed_once(database, worker)
    worker.says("has lost the database", "has reconnected to the database")
    assert worker.stop() == 0


def test_the_settle_thread_recovers_from_a_lost_response(crew, database, load, proxy):
    proxy.swallows = b"dhara:settle"
    worker = crew.start(**proxy.env)
    all_completed_once(database, worker)
    assert proxy.swallowed
    assert worker.stop() == 0
    assert "Lost lease" not in worker.log


@pytest.mark.lease(2)
def test_the_worker_recovers_when_the_network_freezes_during_settles(crew, database, load, proxy):
    worker = crew.start(**proxy.env)
    until(lambda: database.sessions("dhara settle%") or not left(database))
    proxy.freeze()
    worker.says("has lost the database")
    proxy.thaw()
    until(lambda: not left(database))
    assert {state for state, *_ in database.rows(ENDED)} == {"COMPLETED"}
    assert worker.stop() == 0


def test_the_control_loop_settles_if_no_further_connection_is_available(crew, database, load):
    role, user = "of_two_sessions", database.parameters["user"]
    database.rows(f"CREATE ROLE {role} LOGIN CONNECTION LIMIT 2 IN ROLE {user}")
    try:
        url = f"postgresql://{role}@/{database.parameters['dbname']}?host={database.parameters['host']}"
        worker = crew.start(DATABASE_URL=f"{url}&port={database.parameters['port']}", DATABASE_OPTIONS_ASSUME_ROLE=user)
        all_completed_once(database, worker)
        assert not database.sessions("dhara settle%")
        assert "has lost the database" not in worker.log
        assert worker.stop() == 0
    finally:
        until(lambda: not database.rows("SELECT 1 FROM pg_stat_activity WHERE usename = %s", role))
        database.rows(f"DROP ROLE {role}")


@pytest.mark.parametrize("signals", [1, 2])
def test_a_worker_that_is_stopped_under_load_leaves_nothing_running(crew, database, load, signals):
    worker = crew.start()
    until(lambda: left(database) < BACKLOG * 0.8)
    for _ in range(signals - 1):
        worker.signal(15)
    assert worker.stop() == 0
    assert {state for state, *_ in database.rows(ENDED)} <= {"COMPLETED", "PENDING"}
    assert database.value("SELECT max(failures + lost) FROM dhara_task") == 0


@pytest.mark.versions
def test_an_error_in_the_settle_thread_is_passed_to_the_control_loop(monkeypatch):
    class Session:
        is_open, execute = False, None

        def open(self):
            if not self.is_open:
                raise Disconnected("none to be had")

        def close(self):
            pass

    def job(execute):
        yield "first"
        raise MemoryError

    session, rung, failed = Session(), [], []
    clerk = SettleThread(session, lambda: rung.append(True), failed.append)
    clerk.start(job)
    until(lambda: clerk.has_finished_job)
    assert clerk.take() == ([], None)
    assert not clerk.is_free
    session.is_open = True
    clerk.start(job)
    until(lambda: clerk.has_finished_job)
    answers, error = clerk.take()
    assert (answers, type(error)) == (["first"], MemoryError)
    assert rung == [True, True]
    clerk.close(5)
    assert not clerk.has_finished_job
    assert failed == []
