"""Claims that a crash has undone: either the worker repeats them, or the outcomes of its runs are refused."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from unittest.mock import Mock

import pytest

from django_dhara import lifecycle
from django_dhara.compat import task_backends
from django_dhara.errors import LeaseLost
from django_dhara.lifecycle import SettleResult
from django_dhara.lifecycle.reclaim import reclaim
from django_dhara.models import UniqueKey
from django_dhara.states import State
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.lease.leases import Leases
from django_dhara.worker.runs import ClaimedRuns
from django_dhara.worker.settle.reports import Reports
from tests.support.polling import until
from tests.support.rows import MAX_LOST, OTHER_WORKER, WORKER, a_task, ahead, an_ending, fresh, row
from tests.support.sessions import at_once, wait
from tests.support.verbs import VERBS, claim, record_starts, settle

REFUSED = SettleResult(None, refused=True)


@pytest.fixture
def session(sessions):
    return sessions(1)[0]


def undone(session, **columns):
    """Claim a new task as `WORKER` and roll back, which leaves the same row as a crash would."""
    task = a_task(**columns)
    session.begin()
    [claimed] = claim(session.execute, task, WORKER)
    session.end("ROLLBACK")
    task.lease, task.claim = claimed.lease, claimed
    return task


def is_kept(execute, task):
    return not reclaim(execute, WORKER, [(task.id, task.lease)], lease_seconds=60.0, max_lost=MAX_LOST)


@pytest.mark.parametrize(("durable", "setting"), [(True, "on"), (False, "off")])
def test_non_durable_claim_turns_off_synchronous_commit_only_for_itself(session, durable, setting):
    task = a_task()
    session.connection.execute("SET synchronous_commit = on")
    session.begin()
    claim(session.execute, task, durable=durable)
    assert session.execute("SHOW synchronous_commit", {}) == [(setting,)]
    session.end()
    assert session.execute("SHOW synchronous_commit", {}) == [("on",)]


def test_an_undone_claim_is_repeated_once(session):
    task = undone(session, lease=4)
    assert is_kept(session.execute, task)
    repeated = row(task)
    assert (repeated["state"], repeated["lease"], repeated["worker_id"]) == (State.RUNNING, 5, WORKER)
    assert is_kept(session.execute, task)
    assert row(task) == repeated
    assert settle("complete", session.execute, task) == SettleResult(State.COMPLETED)


@pytest.mark.parametrize(("owner", "verb"), [(WORKER, "complete"), (OTHER_WORKER, "hand back")])
def test_a_run_that_was_settled_is_not_claimed_again(session, owner, verb):
    task = a_task(State.RUNNING, worker_id=owner)
    lifecycle.settle(session.execute, owner, [an_ending(task, verb)], max_interrupted=1)
    before = row(task)
    assert is_kept(session.execute, task) == (owner == WORKER)
    assert row(task) == before


def test_a_task_with_one_attempt_still_has_to_store_its_start(session):
    task = undone(session, max_attempts=1)
    assert not record_starts(session.execute, [(task.id, 1)])
    assert is_kept(session.execute, task)
    assert fresh(task).attempted_at is None
    assert record_starts(session.execute, [(task.id, 1)])


@pytest.mark.parametrize("verb", ["claim", "cancel"])
def test_claim_is_not_repeated_after_another_claim_or_a_cancel(session, verb):
    task = undone(session)
    VERBS[verb](session.execute, task)
    before = row(task)
    assert not is_kept(session.execute, task)
    assert row(task) == before


def test_claim_is_not_repeated_if_the_task_was_postponed(session):
    task = undone(session)
    assert VERBS["put off"](session.execute, task)
    assert not is_kept(session.execute, task)
    assert fresh(task).state == State.PENDING


@pytest.mark.parametrize("lock", ["UPDATE", "KEY SHARE"])
def test_reclaim_gives_up_a_locked_task_without_waiting(sessions, lock):
    mine, other, watcher = sessions(3)
    task = undone(mine)
    other.begin()
    other.execute(f"SELECT 1 FROM dhara_task FOR {lock}", {})
    assert not at_once(mine, watcher, is_kept, task)
    other.end()
    assert fresh(task).state == State.PENDING


def test_a_unique_task_starts_anew_and_its_old_run_cannot_end_it(session):
    """An enqueue was deduplicated against the task, and relies on it starting after that enqueue commits."""
    task = undone(session)
    UniqueKey.objects.create(key=b"key", task_id=task.id, patience=10, expires_at=ahead(60))
    assert not is_kept(session.execute, task)
    assert settle("fail", session.execute, task) == REFUSED
    assert claim(session.execute, task, WORKER)
    with pytest.raises(LeaseLost):
        lifecycle.settle_in_transaction(session.execute, WORKER, an_ending(task))


@pytest.mark.parametrize("state", [State.RUNNING, State.COMPLETED])
@pytest.mark.parametrize("verb", ["complete", "fail"])
def test_settle_by_another_worker_with_the_same_lease_number_is_refused(session, verb, state):
    task = a_task(state, worker_id=OTHER_WORKER)
    before = row(task)
    assert settle(verb, session.execute, task) == REFUSED
    assert row(task) == before


def test_only_one_of_two_atomic_runs_with_the_same_lease_and_worker_commits(sessions):
    first, second, watcher = sessions(3)
    ending = an_ending(a_task(State.RUNNING))
    first.begin()
    second.begin()
    assert lifecycle.settle_in_transaction(first.execute, WORKER, ending) is State.COMPLETED
    late = second.start(lifecycle.settle_in_transaction, WORKER, ending)
    assert not wait(late, second, watcher)
    first.end()
    with pytest.raises(LeaseLost):
        late.result()


@pytest.fixture
def worker():
    """The runs of a worker, and their leases."""
    backend = task_backends["default"]
    options = replace(backend.settings, durable_claims=False)
    with (
        closing(Waker()) as waker,
        closing(ClaimedRuns(WORKER, backend, options, Reports(waker.wake), waker=waker, fail=pytest.fail)) as runs,
    ):
        yield runs, Leases(runs, on_lost=pytest.fail, register=pytest.fail)


def test_an_old_outcome_does_not_settle_the_next_claim_of_the_same_worker(sessions, worker):
    """If the old outcome requeued the task during the next run, even a task with one attempt would start twice."""
    (mine, other), (runs, leases) = sessions(2), worker
    task = undone(mine)
    runs.take([task.claim], lease_ends=0.0)
    until(lambda: runs.collect_ended_runs() or runs.endings)
    other.begin()
    other.execute("SELECT 1 FROM dhara_task FOR UPDATE", {})
    leases.reclaim(mine.execute)
    other.end()
    assert claim(mine.execute, task, WORKER)[0].lease == task.lease
    assert lifecycle.settle(mine.execute, WORKER, [*runs.endings.values()], max_interrupted=1) == [REFUSED]


def test_lost_run_cannot_write_reports_to_a_new_run_with_the_same_lease_number(session):
    task, reports = a_task(State.RUNNING, worker_id=OTHER_WORKER, attempted_at=None), Reports(lambda: None)
    run, before = Mock(key=(task.id, task.lease), worker=WORKER, lost=True, timeout=600, picked=None), row(task)
    reports.progress(run, "1")
    with ThreadPoolExecutor() as threads:
        start, checkpoint = threads.submit(reports.start, run), threads.submit(reports.checkpoint, run, "1")
        until(lambda: reports.write(session.execute) or (start.done() and checkpoint.done()))
    assert row(task) == before
    assert not start.result()
    assert isinstance(checkpoint.exception(), LeaseLost)
