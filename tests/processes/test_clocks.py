"""Clocks: a worker's own clock is irrelevant, the database's clock may jump, and no task starts early."""

from pathlib import Path

import pytest

from tests.support.clocks import FAKED, ServerClock, needs_compiler, needs_faketime
from tests.support.polling import NEVER, for_as_long_as, until
from tests.support.processes import Crew
from tests.support.servers import an_own_server

pytestmark = pytest.mark.thorough

#: `wait` uses select(), because libfaketime does not support the clock that time.sleep() uses.
WATCH = """
import select
from datetime import UTC, datetime
from django_dhara import task
from tests.app.tasks import mark

@task
def now():
    return datetime.now(UTC).timestamp()

@task
def wait(name, seconds):
    mark(name)
    select.select([], [], [], seconds)
"""


@pytest.mark.lease(2)
@needs_faketime
@pytest.mark.parametrize("step", ["+3h", pytest.param("-3h", marks=pytest.mark.slow)])
def test_a_worker_whose_clock_is_wrong_behaves_like_any_other(crew, database, tmp_path, step):  # H11
    (tmp_path / "watch.py").write_text(WATCH)
    path = f"{tmp_path}:{Path.cwd()}"
    right = crew.start("--queues", "right")
    long = database.add("doze", "long", 5.0, queue="right")
    until(lambda: database.effects("long") == 1)
    wrong = crew.start("--queues", "wrong", PYTHONPATH=path, FAKETIME=step, DHARA_LEASE_SECONDS=4, **FAKED)
    time = database.add("x", function="watch.now", queue="wrong")
    until(lambda: database.states(time) == ["COMPLETED"])
    [[off]] = database.rows(
        "SELECT abs(%s - extract(epoch FROM clock_timestamp())) > 10000", database.task(time)["result"]
    )
    assert off, "its clock is right"
    tomorrow = database.add("count", "too early", queue="wrong", run_at="tomorrow")
    own = database.add("own", "own", 6.0, function="watch.wait", queue="wrong")  # longer than its lease
    until(lambda: database.states(long, own) == ["COMPLETED"] * 2)
    assert [database.effects(name) for name in ("long", "own", "too early")] == [1, 1, 0]
    assert database.states(tomorrow) == ["PENDING"]
    lost = database.add("doze", "lost", NEVER, queue="right", max_attempts=1)
    until(lambda: database.effects("lost") == 1)
    right.kill()
    until(lambda: database.states(lost) == ["DEAD"])  # rescued by the worker with the wrong clock
    assert database.history(lost) == ["LOST"]
    assert wrong.stop() == 0


@pytest.fixture
def moved_clock(tmp_path):
    """Yield a crew, a database, and a function that sets how many seconds the server's clock is ahead."""
    with an_own_server() as server:
        server.stop()
        clock = ServerClock(server.folder)
        server.cluster.environment |= clock.environment
        server.start()
        crew = Crew(tmp_path, server.connect(), **server.env)
        yield crew, server.database, clock.set_offset
        crew.end()
        server.database.close()


@pytest.mark.lease(2)
@needs_compiler
def test_a_jump_of_the_database_clock_causes_at_most_one_extra_run(moved_clock):  # H12
    crew, database, move_clock = moved_clock
    workers = [crew.start() for _ in range(2)]
    hours = "SELECT extract(epoch FROM clock_timestamp()) / 3600"
    before = database.value(hours)
    tasks = [database.add("doze", f"forward {n}", 4.0) for n in range(6)]
    until(lambda: all(database.effects(f"forward {n}") for n in range(6)))
    move_clock(3600)
    assert 0.9 < database.value(hours) - before < 1.1, "the clock did not step"
    until(lambda: database.states(*tasks) == ["COMPLETED"] * 6)
    assert max(database.effects(f"forward {n}") for n in range(6)) <= 2
    assert max(database.task(task)["lost"] for task in tasks) <= 1
    tasks = [database.add("doze", f"backward {n}", 4.0) for n in range(6)]
    until(lambda: all(database.effects(f"backward {n}") for n in range(6)))
    move_clock(0)
    after = database.add("count", "after")
    until(lambda: database.states(after, *tasks) == ["COMPLETED"] * 7)
    assert [database.effects(f"backward {n}") for n in range(6)] == [1] * 6
    assert [worker.stop() for worker in workers] == [0, 0]


def test_a_task_that_waits_longer_than_a_lease_runs_once_and_not_too_early(crew, database):  # H13
    task = database.value(
        "INSERT INTO dhara_task (id, backend, queue, function, payload, run_at) SELECT gen_random_uuid(), 'default',"
        " 'default', 'tests.app.tasks.count', '{\"args\": [\"once\"], \"kwargs\": {}}', now() + interval '4 seconds'"
        " RETURNING id"
    )
    for _ in range(3):
        crew.start(DHARA_LEASE_SECONDS=1)
    until(lambda: database.states(task) == ["COMPLETED"])
    row = database.task(task)
    assert row["started_at"] >= row["run_at"]
    for_as_long_as(1.5, lambda: database.effects("once") == 1)


def test_a_short_delay_does_not_wait_for_the_next_poll(crew, database):  # H16
    crew.start("--poll-interval", str(NEVER))
    ready = database.add("count", "ready")
    until(lambda: database.states(ready) == ["COMPLETED"])
    task = database.value(
        "INSERT INTO dhara_task (id, backend, queue, function, payload, run_at) SELECT gen_random_uuid(), 'default',"
        " 'default', 'tests.app.tasks.count', '{\"args\": [\"soon\"], \"kwargs\": {}}', now() + interval '0.6 seconds'"
        " RETURNING id"
    )
    database.rows("SELECT pg_notify('dhara_default', 'default')")
    until(lambda: database.states(task) == ["COMPLETED"])
    assert database.value("SELECT started_at >= run_at FROM dhara_task WHERE id = %s", task)
