"""In a large group of workers, only a few listen for notifications. No task has to wait because of that."""

import signal
from datetime import timedelta
from uuid import UUID

import psycopg
import pytest
from django.utils.timezone import now

from django_dhara.worker.claim.standby import MIN_WORKERS
from example_project.localdb.place import PROJECT
from tests.app.limited import mail
from tests.support.polling import NEVER, TIMEOUT, until

pytestmark = pytest.mark.thorough

#: With this poll interval, a task that had to wait for a regular poll would make its test fail.
RARE_POLLS = {"DHARA_POLL_SECONDS": NEVER, "DHARA_LEASE_SECONDS": 60, "DHARA_SWEEP_SECONDS": NEVER}
_LISTENING = """
SELECT worker.pid FROM dhara_worker AS worker JOIN pg_stat_activity AS session
    ON session.application_name = left('dhara listen ' || worker.id, 21)
WHERE session.query LIKE 'LISTEN%'
"""


@pytest.fixture
def long_standby(tmp_path):
    """Variables for workers whose standby does not end by itself. That would let them claim, too."""
    (tmp_path / "long_standby.py").write_text(
        "from django_dhara.worker.claim import standby\nstandby.STANDBY_SECONDS *= 100"
    )
    (tmp_path / "own_settings.py").write_text("from tests.settings import *\nDHARA['TASK_MODULES'] = ['long_standby']")
    return {"DJANGO_SETTINGS_MODULE": "own_settings", "PYTHONPATH": f"{tmp_path}:{PROJECT}"}


def listening(database):
    """The process ids of the workers that listen."""
    return {pid for (pid,) in database.rows(_LISTENING)}


def start_group(crew, *flags, size=MIN_WORKERS, **env):
    workers = [crew.run("dhara_worker", *flags, **RARE_POLLS, **env) for _ in range(size)]
    until(lambda: listening(crew.database) >= {worker.pid for worker in workers})
    return workers


def send_to_standby(database):
    """Send notifications without tasks until no worker listens."""
    until(lambda: database.rows("SELECT pg_notify('dhara_default', 'default')") and not listening(database))


def completes(database, name="count", **columns):
    task = database.add(name, "task", **columns)
    until(lambda: database.states(task) == ["COMPLETED"])
    return task


def elect_listener(database, workers):
    """Return the only worker that listens, because it got a task that had to wait."""
    send_to_standby(database)
    earlier = database.value("SELECT now() - interval '0.1 s'")
    task = completes(database, enqueued_at=earlier, run_at=earlier)
    pid = database.value("SELECT pid FROM dhara_worker WHERE id = %s", database.task(task)["worker_id"])
    until(lambda: listening(database) == {pid})
    return next(worker for worker in workers if worker.pid == pid)


def add_burst(database, count, *args):
    payload = psycopg.types.json.Json({"args": args, "kwargs": {}})
    database.rows(
        "INSERT INTO dhara_task (id, backend, queue, function, payload) SELECT gen_random_uuid(), 'default', 'default',"
        " 'tests.app.tasks.doze', %s FROM generate_series(1, %s)",
        payload,
        count,
    )
    database.rows("SELECT pg_notify('dhara_default', 'default')")


def test_other_workers_step_in_if_the_listener_is_frozen_full_draining_or_dead(crew, database, long_standby):
    workers = start_group(crew, "--concurrency", "1", size=MIN_WORKERS + 1, **long_standby)
    with elect_listener(database, workers).frozen():
        completes(database)

    elect_listener(database, workers)
    slow = database.add("doze", "slow", 600)
    until(lambda: database.effects("slow"))
    completes(database)

    [full] = [worker for worker in workers if crew.id_of(worker) == database.task(slow)["worker_id"]]
    full.signal(signal.SIGTERM)
    until(lambda: database.value("SELECT count(draining_at) FROM dhara_worker"))
    completes(database)

    elect_listener(database, workers).kill()
    completes(database)


def test_workers_on_standby_get_bursts_delayed_tasks_limited_tasks_and_commands(crew, database, long_standby):
    mail.using(run_after=now() + timedelta(days=1)).enqueue("later")  # tells the workers that there are limits
    workers = start_group(crew, "--concurrency", "2", **long_standby)
    send_to_standby(database)
    completes(database, run_at=database.value("SELECT now() + interval '0.3 s'"))

    send_to_standby(database)
    limited = UUID(mail.enqueue("limited").id)
    until(lambda: database.states(limited) == ["COMPLETED"])

    elect_listener(database, workers)
    add_burst(database, 2 * len(workers), "burst", 600)
    until(lambda: database.effects("burst") == 2 * len(workers))

    send_to_standby(database)
    database.rows("INSERT INTO dhara_command (worker_id, verb) SELECT id, 'STACKS' FROM dhara_worker")
    until(lambda: database.value("SELECT count(answered_at) FROM dhara_command") == len(workers))


def test_a_function_that_the_listener_lacks_runs_on_a_worker_on_standby(crew, database, tmp_path):
    (tmp_path / "of_tomorrow.py").write_text("from django_dhara import task\n@task\ndef new(name): pass\n")
    old = start_group(crew, size=MIN_WORKERS - 1)
    [new] = start_group(crew, size=1, PYTHONPATH=f"{tmp_path}:{__file__.rpartition('/tests/')[0]}")
    send_to_standby(database)
    with new.frozen():
        elect_listener(database, old)
        task = database.add("new", "task", function="of_tomorrow.new")
        until(lambda: database.task(task)["lease"] and database.states(task) == ["PENDING"])
        database.rows("UPDATE dhara_task SET run_at = now() WHERE id = %s", task)
    until(lambda: database.states(task) == ["COMPLETED"])


def test_prefetched_tasks_that_are_handed_back_wake_other_workers(crew, database):
    start_group(crew, "--concurrency", "1", size=1)
    database.add("seem_fast")
    until(lambda: database.states() == {"COMPLETED"})
    with psycopg.connect(**database.parameters, autocommit=True) as other:
        other.execute("LISTEN dhara_default")
        add_burst(database, 2, "slow", 600)
        assert [each.payload for each in other.notifies(timeout=TIMEOUT, stop_after=2)] == ["default", "default"]
    assert database.rows("SELECT lease FROM dhara_task WHERE state = 'PENDING'") == [(1,)]
