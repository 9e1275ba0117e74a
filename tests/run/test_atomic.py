"""With `atomic=True`, the function's writes and the task's completion commit together or not at all."""

import threading
from dataclasses import replace
from datetime import timedelta
from importlib import import_module
from unittest import mock

import pytest
from django.db import connections, transaction
from django.utils import timezone

from django_dhara.compat import InvalidTask, task_backends
from django_dhara.database import prepared, sql
from django_dhara.errors import Discard, Retry, Snooze
from django_dhara.lifecycle import QueueSelection
from django_dhara.models import Attempt, Task
from django_dhara.states import State
from django_dhara.tasks import registry, task
from django_dhara.worker import Worker
from tests.app.models import Effect, Note
from tests.support.polling import TIMEOUT
from tests.support.rows import OTHER_WORKER
from tests.support.verbs import cancel_task

pytestmark = pytest.mark.django_db(transaction=True)

RAISES = {
    "error": ValueError("no"),
    "snooze": Snooze(60),
    "retry": Retry(60),
    "discard": Discard("never"),
    "exit": SystemExit(1),
}
hook = None


@task(atomic=True, max_attempts=1)
def write(how="return"):
    Effect.objects.create(task="write")
    if hook is not None:
        hook()
    if how in RAISES:
        raise RAISES[how]
    return how


@task(atomic=True, max_attempts=1)
def swallow_a_broken_query():
    Effect.objects.create(task="swallow")
    try:
        with transaction.atomic(savepoint=False), connections["default"].cursor() as cursor:
            cursor.execute("SELECT 1/0")
    except Exception:  # the mistake under test
        return "all is well"


@pytest.fixture
def set_hook():
    def install(function):
        global hook
        hook = function

    yield install
    install(None)


def run_worker(**options):
    backend = task_backends["default"]
    return Worker(backend, backend.settings, QueueSelection("default"), burst=True, **options).run()


def test_a_success_commits_its_writes_and_its_state_together():
    result = write.enqueue()
    assert run_worker() == 0
    result.refresh()
    assert (result.state, result.return_value, Effect.objects.count()) == (State.COMPLETED, "return", 1)


@pytest.mark.parametrize(
    ("how", "state"),
    [("error", "DEAD"), ("snooze", "PENDING"), ("retry", "DEAD"), ("discard", "DEAD"), ("exit", "DEAD")],
)
def test_any_exception_rolls_back_the_writes_and_the_outcome_is_still_stored(how, state):
    result = write.enqueue(how)
    run_worker()
    result.refresh()
    assert (result.state, Effect.objects.count()) == (state, 0)


def test_a_run_whose_lease_was_lost_changes_nothing(set_hook):
    result = write.enqueue()
    set_hook(lambda: take_over(result.id))
    run_worker()
    assert Effect.objects.count() == 0
    assert Task.objects.get().lease == 2


def take_over(task_id, **columns):
    """Simulates another worker claiming the task while this thread's transaction is open."""

    def elsewhere():
        Task.objects.filter(id=task_id).update(lease=2, **columns)
        connections.close_all()

    thread = threading.Thread(target=elsewhere)
    thread.start()
    thread.join()


def test_without_the_lease_in_the_guard_a_lost_run_would_commit(set_hook, monkeypatch):
    """Shows that the test above can fail."""
    settle = import_module("django_dhara.lifecycle.settle")  # not the function of that name

    result = write.enqueue()
    set_hook(lambda: take_over(result.id))
    monkeypatch.setattr(settle, "_COMPLETE_ONE", settle._COMPLETE_ONE.replace("AND task.lease = %(lease)s", ""))
    run_worker()
    assert Effect.objects.count() == 1


def test_swallowing_a_database_error_fails_the_task():
    result = swallow_a_broken_query.enqueue()
    run_worker()
    result.refresh()
    assert (result.state, Effect.objects.count(), Attempt.objects.count()) == (State.DEAD, 0, 1)


def test_a_lock_on_the_row_is_waited_for(set_hook):
    """Another transaction locks the row, as an uncommitted cancel would. The worker waits, then stores the success."""
    result = write.enqueue()
    locked, go_on = threading.Event(), threading.Event()

    def hold_the_row():
        with transaction.atomic():
            Task.objects.select_for_update().get(id=result.id)
            locked.set()
            go_on.wait(TIMEOUT)
        connections.close_all()

    holder = threading.Thread(target=hold_the_row)

    def start_holding():
        holder.start()
        locked.wait(TIMEOUT)
        threading.Timer(0.3, go_on.set).start()

    set_hook(start_holding)
    run_worker()
    holder.join()
    result.refresh()
    assert (result.state, Effect.objects.count()) == (State.COMPLETED, 1)


def test_a_success_after_a_cancel_request_is_completed(set_hook):
    result = write.enqueue()
    answers = []

    def cancel_elsewhere():
        def cancel():
            answers.append(cancel_task(sql.on("default"), Task.objects.get().id))
            connections.close_all()

        thread = threading.Thread(target=cancel)
        thread.start()
        thread.join()

    set_hook(cancel_elsewhere)
    run_worker()
    result.refresh()
    assert (answers, result.state, Effect.objects.count()) == (["requested"], State.COMPLETED, 1)


def test_on_commit_callbacks_run_after_the_settle(set_hook):
    seen = []
    set_hook(lambda: transaction.on_commit(lambda: seen.append(Task.objects.get().state)))
    write.enqueue()
    run_worker()
    assert seen == [State.COMPLETED]


def test_tasks_enqueued_by_a_failed_atomic_task_are_rolled_back(set_hook):
    set_hook(lambda: write.enqueue("return"))
    write.enqueue("error")
    run_worker()
    assert Task.objects.count() == 1


def test_async_functions_are_refused():
    async def coroutine():
        Note.objects.all()

    coroutine.__qualname__ = "coroutine"
    with pytest.raises(InvalidTask, match="atomic=True requires a synchronous function"):
        task(atomic=True)(coroutine)


# Prepared statements


@pytest.fixture
def run_on_used_connection(set_hook, monkeypatch):
    """Run a few tasks on one persistent connection, and then one that calls `last(its id)`.

    Returns that task's row and the number of its effects.
    """
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 60)
    monkeypatch.setattr(registry, "followers", {})  # with those of other tests, another statement would be used

    def run(last, **options):
        earlier = prepared.PREPARE_AFTER_STATEMENTS + 1
        result = [write.enqueue() for _ in range(earlier + 1)][-1]
        calls = iter([*[lambda _: None] * earlier, last])
        set_hook(lambda: next(calls)(result.id))
        backend = task_backends["default"]
        Worker(
            backend, replace(backend.settings, concurrency=1, **options), QueueSelection("default"), burst=True
        ).run()
        assert Task.objects.exclude(id=result.id).filter(state=State.COMPLETED).count() == earlier
        return Task.objects.get(id=result.id), Effect.objects.count() - earlier

    return run


def prepared_statements():
    return [text for (text,) in sql.on("default")("SELECT statement FROM pg_prepared_statements", {})]


@pytest.mark.parametrize("is_on", [False, True])
def test_the_completion_is_prepared_only_with_prepared_enqueues(run_on_used_connection, is_on):
    seen = []
    last, effects = run_on_used_connection(lambda _: seen.extend(prepared_statements()), prepared_enqueues=is_on)
    assert (last.state, last.result, effects) == (State.COMPLETED, "return", 1)
    assert ["dhara:settle" in text for text in seen] == [True] * is_on


def test_the_completion_is_not_prepared_if_the_backend_sets_up_its_cursors(run_on_used_connection, monkeypatch):
    seen, backend = [], type(connections["default"])
    monkeypatch.setattr(backend, "_cursor", lambda self, name=None: super(backend, self)._cursor(name))
    last, _ = run_on_used_connection(lambda _: seen.append(prepared_statements()), prepared_enqueues=True)
    assert (last.state, seen) == (State.COMPLETED, [[]])


def test_the_completion_is_not_prepared_without_persistent_connections(run_on_used_connection, monkeypatch):
    monkeypatch.setitem(connections.settings["default"], "CONN_MAX_AGE", 0)
    monkeypatch.setattr(prepared, "run", run := mock.Mock(return_value=None))
    last, _ = run_on_used_connection(lambda _: None, prepared_enqueues=True)
    assert (last.state, run.call_count) == (State.COMPLETED, 0)


def test_a_prepared_completion_fails_if_another_worker_has_the_task(run_on_used_connection):
    # Without these, a slow worker would have time to take the task back and run it again.
    other = {"worker_id": OTHER_WORKER, "lease_until": timezone.now() + timedelta(hours=1)}
    last, effects = run_on_used_connection(lambda id_: take_over(id_, **other), prepared_enqueues=True)
    assert (last.lease, last.state, effects) == (2, State.RUNNING, 0)


def test_the_completion_is_prepared_again_after_a_savepoint_is_rolled_back(run_on_used_connection):
    seen = []

    def roll_back(_):
        seen.append(len(prepared_statements()))
        with transaction.atomic():
            transaction.set_rollback(True)
        seen.append(len(prepared_statements()))

    last, effects = run_on_used_connection(roll_back, prepared_enqueues=True)
    assert (seen, last.state, effects) == ([1, 0], State.COMPLETED, 1)


def test_a_run_fails_without_effects_if_the_prepared_completion_is_gone(run_on_used_connection):
    last, effects = run_on_used_connection(
        lambda _: sql.on("default")("DO 'BEGIN DEALLOCATE ALL; END'", {}), prepared_enqueues=True
    )
    assert (last.state, effects) == (State.DEAD, 0)
    assert "Set PREPARED_ENQUEUES to False" in Attempt.objects.get().traceback
