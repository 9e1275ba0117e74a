"""What each promise means for a task that a worker has claimed, but not started."""

from math import inf
from time import monotonic
from types import SimpleNamespace
from unittest.mock import Mock
from uuid import UUID

import pytest

from django_dhara import lifecycle
from django_dhara.database import sql
from django_dhara.lifecycle.running import decide_starts
from django_dhara.models import Queue, Task
from django_dhara.worker.settle.reports import Reports
from tests.app import limited
from tests.app.models import Effect
from tests.support.polling import for_as_long_as, until
from tests.support.rows import MAX_INTERRUPTED, WORKER, a_task, ago, ahead, an_ending, fresh
from tests.support.verbs import record_starts

pytestmark = pytest.mark.thorough

THREADS, LATER = ("--concurrency", "1"), "2100-01-01Z"
EXPIRES_AT_ITS_CLAIM = """
CREATE FUNCTION expire() RETURNS trigger LANGUAGE plpgsql
    AS $$ BEGIN NEW.expires_at = statement_timestamp() + interval '1 microsecond'; RETURN NEW; END $$;
CREATE TRIGGER expire BEFORE UPDATE ON dhara_task FOR EACH ROW WHEN (OLD.lease = 0 AND OLD.priority = 1)
    EXECUTE FUNCTION expire()"""
END_SESSION = """SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE datname = current_database() AND application_name LIKE 'dhara%%'"""


@pytest.fixture
def prefetch(crew, database, tmp_path):
    """Starts a worker whose only thread is busy until `finish()`, and has it claim a task with these columns."""

    def prefetch(call=None, **columns):
        worker = crew.start(*THREADS)
        database.add("seem_fast", False)
        until(lambda: database.states() == {"COMPLETED"})
        database.add("hold", "busy", str(tmp_path / "go"))
        until(lambda: database.effects("busy"))
        task = UUID(call().id) if call else database.add("count", "prefetched", **columns)
        until(lambda: database.states(task) == ["RUNNING"])
        return worker, task

    return prefetch


@pytest.fixture
def finish(database, tmp_path):
    """Frees the thread, and returns the final state of the task and how often it has run."""

    def finish(task):
        (tmp_path / "go").touch()
        until(lambda: database.task(task)["finished_at"])
        return database.task(task)["state"], database.effects("prefetched")

    return finish


def expire(task):
    Task.objects.filter(id=task).update(expires_at=ago(1))


def test_a_task_that_expires_while_it_is_prefetched_does_not_start(prefetch, finish):
    _, task = prefetch(expires_at=LATER)
    expire(task)
    assert finish(task) == ("CANCELED", 0)


@pytest.mark.quick
def test_a_prefetched_task_expires_although_its_worker_was_killed(prefetch, finish, crew):
    worker, task = prefetch(expires_at=LATER)
    worker.kill()
    expire(task)
    crew.rescue(worker)
    crew.start()
    assert finish(task) == ("CANCELED", 0)


def test_the_death_of_its_worker_does_not_use_up_the_only_attempt(prefetch, finish, crew):
    worker, task = prefetch(expires_at=LATER, max_attempts=1)
    crew.rescue(worker)
    crew.start()
    assert finish(task) == ("COMPLETED", 1)


def test_a_task_that_was_canceled_during_an_outage_does_not_start(prefetch, finish, database):
    worker, task = prefetch()
    Task.objects.filter(id=task).update(cancel_requested_at=ago(0))  # without the command that tells the worker
    database.rows(END_SESSION)
    worker.says("has reconnected")
    assert finish(task) == ("CANCELED", 0)


def test_after_an_outage_a_task_is_back_in_its_place_and_obeys_a_pause(prefetch, database):
    _, task = prefetch()
    before = database.task(task)
    Queue.objects.update_or_create(backend="default", name="default", defaults={"paused_at": ago(0)})
    database.rows(END_SESSION)
    until(lambda: database.states(task) == ["PENDING"])
    after = database.task(task)
    assert all(after[name] == before[name] for name in ("run_at", "priority", "failures", "lost", "interrupted"))
    assert (after["started_at"], database.effects("prefetched")) == (None, 0)


def test_a_start_whose_response_was_lost_is_refused_once_the_task_has_expired(db):
    execute, task = sql.on("default"), a_task("RUNNING", expires_at=ahead(60), started_at=None, attempted_at=None)
    key = task.id, task.lease
    for _ in range(2):
        assert 0 < decide_starts(execute, [key])[key] <= 60
    expire(task.id)
    assert decide_starts(execute, [key]) == {key: 0}
    lifecycle.settle(execute, WORKER, [an_ending(task, "hand back", seconds=None)], max_interrupted=MAX_INTERRUPTED)
    assert (fresh(task).state, fresh(task).started_at) == ("PENDING", None)


def test_a_retry_may_start_after_the_expiry(db):
    task = a_task("RUNNING", expires_at=ago(1), started_at=ago(60), attempted_at=None)
    assert decide_starts(sql.on("default"), [(task.id, task.lease)]) == {(task.id, task.lease): inf}


def test_a_start_that_cannot_be_recorded_costs_no_attempt(prefetch, finish, database, tmp_path, other_session):
    _, task = prefetch(expires_at=LATER, timeout=1)
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN; SELECT FROM dhara_task WHERE id = %s FOR UPDATE", [task])
        (tmp_path / "go").touch()
        for_as_long_as(2.0, lambda: not database.effects("prefetched"))
        cursor.execute("UPDATE dhara_task SET timeout = 60 WHERE id = %s; COMMIT", [task])
    assert (finish(task), database.task(task)["failures"]) == (("COMPLETED", 1), 0)


@pytest.mark.parametrize("flags", [THREADS, ("--processes", "1")], ids=["threads", "processes"])
def test_the_start_is_checked_however_a_function_runs(crew, database, flags):
    database.rows(EXPIRES_AT_ITS_CLAIM)
    try:
        tasks = [database.add(name, "a", 0, expires_at=LATER, priority=n) for name in ("doze", "anap") for n in (0, 1)]
        crew.start(*flags)
        until(lambda: all(database.task(task)["finished_at"] for task in tasks))
    finally:
        database.rows("DROP FUNCTION expire CASCADE")
    assert database.states(*tasks) == ["COMPLETED", "CANCELED"] * 2


def test_an_async_task_does_not_start_if_it_expires_while_the_event_loop_is_blocked(crew, database):
    crew.start()
    first = database.add("block_loop_after_starts", 3.5)
    until(lambda: database.states(first) == ["COMPLETED"])
    task = database.add("anap", "late", 0, expires_at=database.value("SELECT now() + interval '3 s'"))
    until(lambda: database.task(task)["attempted_at"])  # the database has allowed the start
    until(lambda: database.task(task)["finished_at"])
    assert (database.states(task), database.effects("late")) == (["CANCELED"], 0)


def marks():
    return [*Effect.objects.exclude(task__startswith="busy").order_by("id").values_list("task", flat=True)]


def test_a_task_keeps_its_slot_and_its_place_in_line_although_its_worker_is_killed(prefetch, finish, crew, database):
    limited.sync.enqueue("imports the limits")  # until then, the worker claims their tasks only to put them back
    worker, _ = prefetch(call=lambda: limited.book.enqueue("a", 1))
    second, other = (UUID(limited.refund.enqueue(account, 2).id) for account in "ab")
    until(lambda: database.states(other) == ["RUNNING"])
    assert database.states(second) == ["HELD"]
    crew.rescue(worker)
    crew.start()
    assert finish(second)[0] == finish(other)[0] == "COMPLETED"
    assert [mark for mark in marks() if mark != "b 2"] == ["a 1", "a 2"]


def test_a_more_urgent_task_overtakes_a_task_that_was_put_back(prefetch, finish, database):
    _, task = prefetch()
    Queue.objects.update_or_create(backend="default", name="default", defaults={"paused_at": ago(0)})
    database.rows(END_SESSION)
    until(lambda: database.states(task) == ["PENDING"])
    database.add("count", "urgent", priority=5)
    Queue.objects.update(paused_at=None)
    assert (finish(task), marks()) == (("COMPLETED", 1), ["urgent", "prefetched"])


def test_a_start_pauses_before_it_tries_a_locked_row_again(transactional_db, other_session):
    task = a_task("RUNNING", started_at=None, attempted_at=None)
    claim = SimpleNamespace(confirms_start=True)
    run = Mock(key=(task.id, task.lease), worker=WORKER, lost=False, claim=claim, picked=None, timeout=0)
    reports, began = Reports(lambda: None), monotonic()
    reports.start(run)
    with other_session.cursor() as cursor:
        cursor.execute("BEGIN; SELECT FROM dhara_task WHERE id = %s FOR UPDATE", [task.id])
        reports.write_if_due(sql.on("default"))
        cursor.execute("ROLLBACK")
    assert began < reports.due_at < inf


def test_the_start_of_a_canceled_task_is_refused(db):
    task = a_task("RUNNING", cancel_requested_at=ago(0), started_at=None, attempted_at=None)
    key = task.id, task.lease
    assert decide_starts(sql.on("default"), [key]) == {key: 0}
    assert (record_starts(sql.on("default"), [key]), fresh(task).started_at) == (set(), None)
