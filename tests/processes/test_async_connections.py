"""With ASYNC_CONNECTIONS, a worker's coroutines share a bounded number of connections."""

import json
import signal
from pathlib import Path

import pytest

from django_dhara import cancel
from tests.support.polling import NEVER, until

pytestmark = pytest.mark.thorough

OF_FUNCTIONS = "application_name NOT LIKE 'dhara%%' AND backend_start > (SELECT min(started_at) FROM dhara_worker)"
ONE = {"DHARA_ASYNC_CONNECTIONS": 1, "DHARA_ASYNC_CONNECTION_WAIT_SECONDS": NEVER}
POOL = {"DHARA_TEST_DATABASE": json.dumps({"OPTIONS": {"pool": {"min_size": 0, "max_size": 3}}})}


class Scene:
    """Starts the tasks of `tests/app/sharing.py`, and lets them pass their gates."""

    def __init__(self, database, folder):
        self._database, self._folder = database, folder

    def add(self, name, *args, **columns):
        return self._database.add("", *args, function=f"tests.app.sharing.{name}", **{"max_attempts": 1} | columns)

    def start(self, name, gate, *args, count=1, **columns):
        """Add tasks, wait until all are at their gate, and return the id of the last."""
        tasks = [self.add(name, str(self._folder / gate), *args, **columns) for _ in range(count)]
        self.reaches(gate, count)
        return tasks[-1]

    def reaches(self, gate, count=1):
        path = Path(f"{self._folder / gate}.arrived")
        until(lambda: path.exists() and path.stat().st_size == count)

    def open(self, gate):
        (self._folder / gate).touch()

    def ends(self, task):
        until(lambda: self._database.task(task)["finished_at"])
        return self._database.task(task)["state"]

    def all_complete(self):
        until(lambda: self._database.states() <= {"COMPLETED", "DEAD"})
        assert self._database.rows("SELECT message FROM dhara_attempt") == []

    def lets_waiters_check(self):
        """Wait until the time of another waiter has run out, by when those before it have checked their runs."""
        self.start("writes_in_time", "late")
        self.reaches("late left")


@pytest.fixture
def scene(database, tmp_path):
    return Scene(database, tmp_path)


@pytest.mark.parametrize(
    ("function", "env", "most"),
    [
        pytest.param("saves", {}, 2, id="plain"),
        pytest.param("saves", {"DHARA_REUSE_CONNECTIONS": 0}, 2, id="no reuse"),
        pytest.param("saves", POOL, 3, id="pool"),
        pytest.param("saves_in_a_step", {}, 2, id="step"),
        pytest.param("saves_with_two_aliases", {}, 4, id="aliases"),
        pytest.param(
            "enqueues_and_saves",
            {"DHARA_PREPARED_ENQUEUES": 1, "DHARA_TEST_DATABASE": '{"CONN_MAX_AGE": 60}'},
            2,
            id="prepared",
        ),
    ],
)
def test_many_coroutines_wait_at_once_with_few_connections(crew, database, scene, function, env, most):
    worker = crew.start(DHARA_ASYNC_CONNECTIONS=2, **env)
    scene.start(function, "go", count=20)
    until(lambda: database.clients(OF_FUNCTIONS) <= most)
    scene.open("go")
    scene.all_complete()
    assert database.rows("SELECT reads, count(*) FROM app_book GROUP BY 1") == [(1, 20)]
    assert "Traceback" not in worker.log


def test_without_a_bound_each_coroutine_keeps_its_connection(crew, database, scene):
    crew.start(DHARA_ASYNC_CONNECTIONS=0)
    scene.start("saves", "go", count=20)
    assert database.clients(OF_FUNCTIONS) == 20


def test_coroutines_take_turns_behind_a_pooler(crew, scene, pooler):
    crew.run("dhara_worker", **ONE, **pooler.env)
    scene.start("saves", "go", count=10)
    scene.open("go")
    scene.all_complete()


@pytest.mark.slow
def test_400_coroutines_complete_at_their_first_attempt_with_10_connections(crew, database, scene):
    crew.start(DHARA_ASYNC_CONNECTIONS=10)
    with database.connection.transaction():
        for (pk,) in database.rows("INSERT INTO app_book (reads) SELECT 0 FROM generate_series(1, 400) RETURNING id"):
            scene.add("sleeps", pk, 5)
    counts = []
    until(lambda: counts.append(database.clients(OF_FUNCTIONS)) or database.states() <= {"COMPLETED", "DEAD"})
    duration = database.value("SELECT max(finished_at) - min(run_at) FROM dhara_task")
    print(f"{duration}, at most {max(counts)} connections in {len(counts)} samples")
    scene.all_complete()
    assert database.rows("SELECT DISTINCT reads FROM app_book") == [(1,)]
    assert max(counts) <= 20  # the server may still list the predecessor of each connection


def test_a_new_thread_does_not_connect_beside_a_spare(crew, database, scene):
    crew.start(**ONE)
    assert scene.ends(scene.add("keeps_spares_open")) == "COMPLETED"
    scene.start("hides_a_setting", "go")
    scene.open("go")
    scene.reaches("go again")
    scene.start("saves", "never")
    until(lambda: database.clients(OF_FUNCTIONS) == 1)


def test_a_connection_is_kept_while_nobody_needs_it(crew, database, scene):
    crew.start(**ONE, DHARA_REUSE_CONNECTIONS=0)
    holder = scene.start("holds", "go", "nothing")
    scene.open("go")
    assert (scene.ends(holder), database.task(holder)["result"]) == ("COMPLETED", True)


def test_a_session_is_reset_before_it_is_passed_on(crew, database, scene):
    crew.start(**ONE)
    scene.start("hides_a_setting", "go", count=6)
    scene.open("go")
    scene.reaches("go again", 6)
    scene.open("go again")
    scene.all_complete()
    pids, settings = zip(*(seen for (seen,) in database.rows("SELECT result FROM dhara_task")), strict=True)
    assert (len(set(pids)) < 6, set(settings)) == (True, {database.value("SHOW work_mem")})


def test_a_coroutine_keeps_a_connection_that_it_needs_and_the_error_says_why(crew, database, scene):
    crew.start(DHARA_ASYNC_CONNECTIONS=1, DHARA_ASYNC_CONNECTION_WAIT_SECONDS=0.5, DHARA_REUSE_CONNECTIONS=0)
    reasons = {
        "atomic": "an open atomic block",
        "begin": "an open transaction",
        "shared": "a connection that is shared with another thread",
        **dict.fromkeys(("cursor", "server cursor", "psycopg cursor"), "an open cursor"),
        **dict.fromkeys(("lock", "path", "time zone"), "a changed session"),
    }
    for state, reason in reasons.items():
        holder, waiter = scene.start("holds", state, state), scene.start("writes", f"after {state}")
        assert scene.ends(waiter) == "DEAD", state
        message = database.value("SELECT message FROM dhara_attempt WHERE task_id = %s", waiter)
        assert message.startswith("No database connection became free within 0.5 s. ASYNC_CONNECTIONS is 1")
        assert f"tests.app.sharing.holds ({reason})" in message
        scene.open(state)
        assert (scene.ends(holder), database.task(holder)["result"]) == ("COMPLETED", True), state


def test_waiters_are_served_in_order_once_a_transaction_has_ended(crew, database, scene, tmp_path):
    crew.start(**ONE)
    scene.start("holds", "go", "atomic", str(tmp_path / "never"))
    for name in "abcde":
        scene.start("writes", name)
    scene.open("go")
    until(lambda: database.effects() == 5)
    assert database.value("SELECT string_agg(task, '' ORDER BY id) FROM app_effect") == "abcde"


def test_other_work_goes_on_while_all_connections_are_held(crew, database, scene):
    crew.start(**ONE)
    scene.start("holds", "go", "atomic")
    scene.start("writes", "waiter", count=10)
    assert scene.ends(scene.add("needs_no_turn")) == scene.ends(database.add("count", "thread")) == "COMPLETED"
    assert database.effects("waiter") == 0


def test_a_waiter_stops_when_it_is_canceled_or_times_out(crew, database, scene):
    crew.start(**ONE)
    scene.start("holds", "go", "atomic")
    cancel(canceled := scene.start("writes", "canceled"))
    late = scene.start("writes", "timeout", timeout=0.5), scene.start("writes_in_time", "soft")
    for gate in "canceled", "timeout", "soft":
        scene.reaches(f"{gate} left")
    assert [*map(scene.ends, (canceled, *late))] == ["CANCELED", "DEAD", "DEAD"]
    scene.open("go")
    assert (scene.ends(scene.start("writes", "next")), database.effects()) == ("COMPLETED", 1)


def test_an_interrupted_waiter_is_requeued_and_writes_nothing(crew, database, scene):
    worker = crew.start("--drain-timeout", "0.3", **ONE)
    scene.start("holds", "go", "atomic")
    waiter = scene.start("writes", "waiter", max_attempts=2)
    assert (worker.stop(), database.states(waiter), database.effects()) == (0, ["PENDING"], 0)


def test_a_waiter_may_finish_during_a_drain(crew, database, scene):
    worker = crew.start(**ONE)
    scene.start("holds", "go", "atomic")
    scene.start("writes", "waiter")
    worker.signal(signal.SIGTERM)
    until(lambda: database.value("SELECT draining_at FROM dhara_worker"))
    scene.open("go")
    assert (worker.ends(), database.states()) == (0, {"COMPLETED"})


def test_the_cleanup_of_a_canceled_waiter_gets_a_connection(crew, database, scene):
    crew.start(**ONE)
    scene.start("holds", "go", "atomic")
    cancel(waiter := scene.start("cleans_up", "waiter"))
    scene.reaches("waiter cleanup")
    scene.open("go")
    assert (scene.ends(waiter), database.rows("SELECT task FROM app_effect")) == ("CANCELED", [("waiter cleanup",)])


def test_a_step_that_has_done_its_work_is_stored_despite_a_cancellation(crew, database, scene):
    crew.start(**ONE)
    durable = scene.start("has_a_step", "step")
    scene.start("holds", "go", "atomic")
    scene.open("step")
    scene.reaches("step done")
    cancel(durable)
    scene.lets_waiters_check()
    scene.open("go")
    scene.ends(durable)
    assert database.rows("SELECT state FROM dhara_step WHERE name = 'work'") == [("DONE",)]


def test_a_call_that_hangs_after_its_timeout_does_not_block_the_others(crew, scene):
    crew.start(**ONE)
    scene.start("hangs", "hung", timeout=1)
    assert scene.ends(scene.start("writes", "waiter")) == "COMPLETED"
