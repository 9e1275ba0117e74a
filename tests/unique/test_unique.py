"""Unique tasks: at most one is waiting, and no change is missed."""

from datetime import UTC, datetime, timedelta
from functools import partial
from threading import Thread

import pytest
from django.db import connection, transaction

from django_dhara import Limit, Unique, cancel, enqueue_many, lifecycle, revive, task
from django_dhara.compat import InvalidTask, task_backends
from django_dhara.database import sql
from django_dhara.lifecycle import ClaimSettings, QueueSelection, claim
from django_dhara.models import Task
from django_dhara.operate.tasks import change
from django_dhara.testing import run_all, run_one
from tests.app import limited
from tests.app.models import Note
from tests.support.limits import taken
from tests.support.polling import TIMEOUT
from tests.support.rows import WORKER, ago, an_ending, fresh
from tests.support.verbs import rescue, settle

HELD = {}


@task(unique=Unique("product_id"))
def reindex(product_id, reason=""):
    return product_id


@task(unique=Unique(compare="none", until="ended"))
def rebuild(*anything):
    HELD.get("during", lambda: None)()


@task(unique=Unique("product_id", replace=True, max_wait=60))
def export(product_id, version):
    return version


@task(unique=Unique("product"), limits=Limit(1, per="product"))
def count_notes(product):
    return Note.objects.count()


def take(execute=None):
    """Claim tasks as a worker would, optionally on another connection."""
    execute = execute or sql.on("default")
    return claim(execute, "default", QueueSelection("default"), ClaimSettings(WORKER, 60), limit=100).claims


def test_no_task_is_added_if_an_equal_one_is_waiting(db):
    first = reindex.enqueue(7, reason="price")
    again = reindex.enqueue(product_id=7)
    assert (again.id, again.duplicate, first.duplicate) == (first.id, True, False)
    assert reindex.enqueue(8).id != first.id
    assert Task.objects.count() == 2


def test_a_started_task_does_not_prevent_a_new_one(db):
    first = reindex.enqueue(7)
    assert [str(claimed.id) for claimed in take()] == [first.id]
    second = reindex.enqueue(7)
    assert second.id != first.id
    assert reindex.enqueue(7).id == second.id


def test_a_task_waiting_for_a_retry_does_not_conflict_with_a_new_one(db):
    first = reindex.enqueue(7)
    take()
    settle("fail", sql.on("default"), Task.objects.get())
    second = reindex.enqueue(7)
    assert second.id != first.id
    Task.objects.update(run_at=ago(1))
    assert len(take()) == 2


def test_canceled_and_revived_tasks_do_not_conflict_with_a_new_one(db):
    first = reindex.enqueue(7)
    cancel(first)
    second = reindex.enqueue(7)
    assert second.id != first.id
    assert revive(first)
    assert {row.state for row in Task.objects.all()} == {"PENDING"}


def end(verb, rows):
    lifecycle.settle(sql.on("default"), WORKER, [an_ending(row, verb) for row in rows], max_interrupted=9)


def lose(rows):
    Task.objects.running().update(lease_until=ago(600))
    rescue(sql.on("default"), rows[0])


def operate(ending, verb, rows, **arguments):
    end(ending, rows)
    [changed] = change(verb, [row.id for row in rows], database="default", **arguments).changed.values()
    assert len(changed) == len(rows)


#: All the ways in which a batch of running tasks can return to the queue.
WAYS_BACK = {
    "retry": partial(end, "fail"),
    "timeout": partial(end, "time out"),
    "snooze": partial(end, "snooze"),
    "release": partial(end, "interrupt"),
    "hand back": partial(end, "hand back"),
    "rescue": lose,
    "revive": partial(operate, "discard", "revive"),
    "copy": partial(operate, "discard", "copy"),
    "another queue": partial(operate, "fail", "change_queue", queue="mail"),
    "another priority": partial(operate, "fail", "change_priority", priority=7),
    "put off": partial(operate, "fail", "snooze", seconds=600),
    "run now": partial(operate, "fail", "run_now"),
}


@pytest.mark.parametrize("way", WAYS_BACK)
@pytest.mark.parametrize("twins", [0, 1])
@pytest.mark.parametrize(("function", "state"), [(reindex, "PENDING"), (limited.reindex, "HELD")], ids=["", "limited"])
def test_requeuing_a_batch_never_fails_on_a_duplicate(db, function, state, twins, way):
    enqueue_many([function.bind(7), function.bind(8)])
    assert len(taken(2) if function.limits else take()) == 2
    rows = list(Task.objects.all())
    twin = twins and function.enqueue(7)
    WAYS_BACK[way](rows)
    assert [row.state for row in Task.objects.cancelable()] == [state] * (2 + twins)
    if twin:
        assert function.enqueue(7).id == twin.id


def test_until_ended_prevents_duplicates_while_the_task_runs(db):
    first = rebuild.enqueue(1)
    assert rebuild.enqueue(2).id == first.id
    take()
    running = rebuild.enqueue(3)
    assert (running.id, running.duplicate) == (first.id, True)
    settle("complete", sql.on("default"), Task.objects.get())
    assert rebuild.enqueue(4).id != first.id


def test_a_running_task_can_enqueue_its_own_successor(db):
    results = []
    HELD["during"] = lambda: (
        results.extend([rebuild.enqueue("next"), rebuild.enqueue("again")]) if not results else None
    )
    try:
        first = rebuild.enqueue()
        run_all()
    finally:
        HELD.clear()
    following, again = results
    assert following.id != first.id
    assert (again.id, again.duplicate) == (following.id, True)
    assert [row.state for row in Task.objects.all()] == ["COMPLETED"] * 2


def test_replace_uses_the_last_call_and_postpones_the_run_up_to_max_wait(db):
    later = timedelta(seconds=30)
    first = export.using(run_after=later).enqueue(7, version=1)
    Task.objects.update(run_at=ago(0), enqueued_at=ago(20))
    again = export.using(run_after=later).enqueue(7, version=2)
    assert (again.id, again.duplicate, again.kwargs) == (first.id, True, {"version": 2})
    row = Task.objects.get()
    assert timedelta(seconds=49) < row.run_at - row.enqueued_at < timedelta(seconds=51)
    Task.objects.update(enqueued_at=ago(50))
    export.using(run_after=later).enqueue(7, version=3)
    row = Task.objects.get()
    assert row.run_at - row.enqueued_at == timedelta(seconds=60)  # max_wait


def test_a_bulk_enqueue_adds_one_task_per_key(db):
    before = reindex.enqueue(1)
    results = enqueue_many([reindex.bind(number % 3) for number in range(9)])
    assert Task.objects.count() == 3
    assert [result.id for result in results[:3]] == [result.id for result in results[6:]]
    assert [result.duplicate for result in results] == [False, True, False] + [True] * 6
    assert results[1].id == before.id
    replaced = enqueue_many([export.bind(7, version=number) for number in range(3)])
    assert [result.kwargs["version"] for result in replaced] == [2, 2, 2]
    assert len({result.id for result in replaced}) == 1


def test_the_manual_backend_supports_unique_tasks(settings):
    settings.TASKS = {"default": {"BACKEND": "django_dhara.testing.ManualBackend"}}
    backend = task_backends["default"]
    first, again, other = (reindex.enqueue(number) for number in (7, 7, 8))
    assert (again.id, again.duplicate, other.duplicate) == (first.id, True, False)
    assert export.enqueue(7, version=1).id == export.enqueue(7, version=2).id
    results = []
    HELD["during"] = lambda: results or results.extend([rebuild.enqueue(1), rebuild.enqueue(2)])
    try:
        rebuild.enqueue()
        backend.run_all()
    finally:
        HELD.clear()
    assert results[0].id == results[1].id
    assert [call.kwargs.get("version") for call in backend.calls] == [None, None, 2, None, None]
    assert not reindex.enqueue(7).duplicate


# --------------------------------------------------------------------------------------------------- several sessions


@pytest.mark.quick
def test_the_existing_task_does_not_start_until_the_duplicate_call_commits(sessions):
    """Otherwise the task would read the data before the caller's change, and nothing would process that change."""
    first = reindex.enqueue(7)
    [other] = sessions(1)
    with transaction.atomic():
        assert reindex.enqueue(7).id == first.id
        assert other.start(take).result(TIMEOUT) == []
    assert [str(claimed.id) for claimed in other.start(take).result(TIMEOUT)] == [first.id]


def test_an_existing_limited_task_waits_for_the_duplicates_commit_even_if_its_slot_is_freed(sessions):
    count_notes.enqueue(7)
    [before], [other] = taken(), sessions(1)
    waiting = count_notes.enqueue(7)
    with transaction.atomic():
        Note.objects.create()
        assert count_notes.enqueue(7).id == waiting.id
        assert settle("complete", other.execute, before).state == "COMPLETED"
        assert taken(execute=other.execute) == []
    assert [(result.id, result.return_value) for result in run_all()] == [(waiting.id, 1)]


def test_an_overdue_task_is_no_longer_locked_by_duplicate_calls(sessions):
    first = reindex.enqueue(7)
    [other] = sessions(1)
    Task.objects.update(run_at=ago(11))
    with transaction.atomic():
        second = reindex.enqueue(7)
        assert second.id != first.id
        assert [str(claimed.id) for claimed in other.start(take).result(TIMEOUT)] == [first.id]


@pytest.mark.quick
@pytest.mark.parametrize("call", [reindex.bind(7), export.bind(7, version=1)], ids=["", "replace"])
def test_a_busy_task_is_ten_seconds_late_at_most_each_time(frozen_clock, call):
    [waiting] = enqueue_many([call])
    for _ in range(4):
        frozen_clock.advance(9)
        assert enqueue_many([call])[0].id == waiting.id
        frozen_clock.advance(2)
        [newer] = enqueue_many([call])
        assert (newer.duplicate, run_one().id) == (False, waiting.id)
        waiting = newer


@pytest.mark.parametrize("call", [reindex.bind(7), export.bind(7, version=1)], ids=["", "replace"])
def test_a_backlog_gets_two_tasks_at_most_and_does_not_delay_later_ones(frozen_clock, call):
    for _ in range(5):
        enqueue_many([call])
        frozen_clock.advance(600)
    first, _ = Task.objects.order_by("id")
    assert run_one().id == str(first.id)
    assert not enqueue_many([call])[0].duplicate


@pytest.mark.parametrize("columns", [{"queue": "paused"}, {"run_at": datetime(2100, 1, 1, tzinfo=UTC)}])
def test_an_older_task_that_waits_for_another_reason_is_no_backlog(frozen_clock, columns):
    first = reindex.enqueue(7)
    frozen_clock.advance(11)
    reindex.enqueue(7)
    Task.objects.filter(id=first.id).update(**columns)
    frozen_clock.advance(11)
    assert not reindex.enqueue(7).duplicate


@task(unique=Unique("product"), limits=Limit(2))
def in_pairs(product):
    pass


@pytest.mark.parametrize(("running", "is_duplicate"), [(1, False), (2, True)])
def test_only_a_full_limit_explains_why_a_task_is_overdue(db, running, is_duplicate):
    enqueue_many([in_pairs.bind(number) for number in range(running)])
    assert len(taken(running)) == running
    Task.objects.filter(id=in_pairs.enqueue(7).id).update(run_at=ago(11))
    assert in_pairs.enqueue(7).duplicate is is_duplicate


def test_a_running_task_that_is_being_canceled_takes_no_calls(db):
    first = rebuild.enqueue()
    take(), cancel(first)
    assert not rebuild.enqueue().duplicate


def test_calls_that_change_nothing_do_not_wait_for_each_other(callers):
    [other], later = callers(1), reindex.using(run_after=600)
    later.enqueue(7)
    with transaction.atomic():
        later.enqueue(7)
        assert other.start(later.enqueue, 7).result(TIMEOUT).duplicate


@pytest.mark.quick
def test_concurrent_enqueues_add_one_task_per_key(commits):
    results, errors = [], []

    def call():
        try:
            with transaction.atomic():
                results.extend(enqueue_many([reindex.bind(number) for number in (3, 1, 2)]))
        except Exception as error:
            errors.append(error)
        finally:
            connection.close()

    threads = [Thread(target=call) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert errors == []
    assert Task.objects.count() == 3
    assert len({result.id for result in results}) == 3
    assert sum(not result.duplicate for result in results) == 3


def test_a_key_is_free_again_when_its_transaction_is_rolled_back(db):
    with transaction.atomic():
        reindex.enqueue(7)
        transaction.set_rollback(True)
    result = reindex.enqueue(7)
    assert not result.duplicate
    assert fresh(Task(id=result.id)).function == reindex.module_path


# ------------------------------------------------------------------------------------------------------------ mistakes


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: Unique(until="done"), "'started' or 'ended'"),
        (lambda: Unique(compare="some"), "'all' or 'none'"),
        (lambda: Unique("product_id", compare="all"), "either argument names or"),
        (lambda: task(unique=Unique())(reindex.func), 'compare="all".*compare="none"'),
        (lambda: rebuild.using(unique=Unique(replace=True)), 'compare="all".*compare="none"'),
        (lambda: Unique(max_wait=3), "replace=True"),
        (lambda: Unique(replace=True, max_wait=-1), "max_wait"),
        (lambda: task(unique=Unique("product"))(reindex.func), "product_id"),
        (lambda: task(unique="product_id")(reindex.func), "Unique"),
        (lambda: reindex.using(idempotency_key="k"), "cannot be combined"),
    ],
)
def test_invalid_unique_arguments_raise_helpful_errors(make, words):
    with pytest.raises((ValueError, InvalidTask), match=words):
        make()
