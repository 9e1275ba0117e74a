"""A worker under load: its prefetch is bounded, and the lease backup process sees every run."""

from asyncio import CancelledError
from contextlib import closing
from dataclasses import replace
from math import inf
from threading import Event
from uuid import uuid4

import pytest

from django_dhara import task
from django_dhara.compat import task_backends
from django_dhara.run import cutoff
from django_dhara.run.processes import process_executor
from django_dhara.run.threads.signal_thread import SignalThread
from django_dhara.states import HandedBack
from django_dhara.worker import runs as claimed_runs
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.lease.lease_backup_process import Renewer
from django_dhara.worker.runs import MAX_ENDINGS, ClaimedRuns
from django_dhara.worker.settle.reports import Reports
from tests.support.polling import TIMEOUT, until
from tests.support.rows import WORKER, a_task
from tests.support.runs import a_run
from tests.support.verbs import claim


@pytest.fixture
def runs(request):
    backend = task_backends["default"]
    options = replace(backend.settings, lease_seconds=600.0, **getattr(request, "param", {}))
    with closing(Waker()) as waker:
        waker.handles_signals = True
        reports = Reports(waker.wake)
        with closing(ClaimedRuns(WORKER, backend, options, reports, waker=waker, fail=pytest.fail)) as runs:
            yield runs
            gather_all(runs)  # otherwise, its threads would go on running tasks during the next tests


@pytest.fixture
def take(runs, execute):
    """Return a function that gives the worker `count` short tasks, which are never settled."""
    [first] = claim(execute, a_task(), WORKER)
    return lambda count, **fields: runs.take([replace(first, id=uuid4(), **fields) for _ in range(count)], inf)


def gather_all(runs):
    """Wait for all runs to end, and treat their functions as fast even if the machine was busy."""
    until(lambda: runs.collect_ended_runs() or not runs.is_busy)
    runs.dispatcher._prefetch._mean_seconds = 0.0


def test_large_arguments_reduce_the_prefetch(runs, take):
    take(1, payload='{"args": [1, 2], "kwargs": {}}'.ljust(1_000_000))
    gather_all(runs)
    assert runs.demand(None).limit == runs.dispatcher.slots + 32


def test_after_running_out_of_work_a_worker_prefetches_nothing_until_a_run_has_ended_for_each_slot(runs):
    """A burst of slow tasks would otherwise wait in the first worker that hears of it, if it includes a short one."""
    dispatcher = runs.dispatcher
    for _ in range(200):
        dispatcher.record_duration(a_run(), 0.0001)
    assert runs.demand(None).limit > dispatcher.slots
    dispatcher.record_empty_queue()
    for _ in range(dispatcher.slots):
        assert runs.demand(None).limit == dispatcher.slots
        dispatcher.record_duration(a_run(), 0.0001)
    assert runs.demand(None).limit > dispatcher.slots


def test_task_deleted_before_its_arguments_are_read_only_discards_its_own_run(runs, take):
    take(1, payload=None)
    gather_all(runs)
    assert [ending.outcome.verb for ending in runs.endings.values()] == ["discard"]


def test_worker_full_of_fast_functions_claims_no_async_tasks_until_they_stall(runs, take):
    gather_all(runs)
    take(1010)
    assert runs.demand(None).limit == 0
    runs.dispatcher._prefetch.stalled()
    assert runs.demand(None).limit > 0


@pytest.mark.parametrize("runs", [{"max_prefetch": 0}], indirect=True)
def test_without_a_prefetch_coroutines_never_wait_for_busy_threads(runs, take):
    """Without a prefetch no task waits, so the worker could not notice that its functions have stalled."""
    gather_all(runs)
    take(runs.dispatcher.slots)
    assert runs.demand(None).limit > 0


@pytest.mark.thorough
def test_the_lease_backup_sees_all_runs_while_outcomes_wait_for_the_database(runs, take):
    take(MAX_ENDINGS - 1)
    take(1010)
    gather_all(runs)
    seen = Renewer({"memory": runs._lease_backup._file})._get_active_runs()
    assert sorted(seen) == sorted(run.key for run in runs.runs)


@pytest.mark.parametrize(("has_outage", "verb"), [(True, "hand back"), (False, "complete")])
def test_a_suspect_whose_child_fails_to_start_is_not_stranded(runs, take, monkeypatch, has_outage, verb):
    monkeypatch.setattr(process_executor, "EXTRA_START_SECONDS", 0.0)
    take(1, lost=1)
    assert runs.dispatcher.suspects.isolated
    until(lambda: not runs.dispatcher._pool.extra_slots)
    if has_outage:
        runs.suspend()
    runs.dispatcher.check()
    runs.resume()
    gather_all(runs)
    assert [ending.outcome.verb for ending in runs.endings.values()] == [verb]
    take(1, lost=1)
    assert not runs.dispatcher.suspects.isolated  # no other child is tried for a while


steps = {}


@task
def outstay(*args, **kwargs):
    try:
        steps["started"].set()
        steps["go"].wait(TIMEOUT)
        cutoff.raise_if_cut_off()
        steps["query"] = "ran"
    except CancelledError:
        steps["query"] = "was stopped"


def test_a_thread_that_has_lost_its_lease_is_stopped(runs, take):
    steps.update(started=Event(), go=Event(), query=None)
    take(1, function=outstay.module_path)
    until(steps["started"].is_set)
    runs.lose(*runs.runs)
    steps["go"].set()
    until(lambda: steps["query"])
    assert steps["query"] == "was stopped"


@pytest.fixture
def occupy_thread(runs, take):
    """Return a function that starts a task like `outstay`, which runs until the test ends."""

    def start(function):
        take(1, function=function.module_path)
        until(steps["started"].is_set)

    steps.update(started=Event(), go=Event())
    yield start
    steps["go"].set()
    until(lambda: runs.collect_ended_runs() or not runs.abandoned)


@pytest.mark.parametrize("runs", [{"concurrency": 1}], indirect=True)
def test_a_task_that_waits_too_long_for_a_thread_is_handed_back(runs, take, occupy_thread):
    occupy_thread(outstay)
    take(1)
    _, waiting = runs.runs
    runs.check(waiting.taken + 0.24)
    assert not runs.endings
    runs.check(waiting.taken + 0.26)
    assert {run: ending.outcome for run, ending in runs.endings.items()} == {waiting: HandedBack()}


@task(backoff=lambda error, result: 60)
def outstay_with_backoff(*args, **kwargs):
    outstay.func()


def test_a_timeout_with_a_custom_backoff_does_not_wait_for_receivers(runs, occupy_thread):
    occupy_thread(outstay_with_backoff)
    runs.run_on_signal_thread(steps["go"].wait)
    runs.check(inf)
    gather_all(runs)
    assert [ending.outcome.delay for ending in runs.endings.values()] == [60]


@pytest.mark.parametrize("runs", [{"concurrency": 2, "max_prefetch": 0}], indirect=True)
def test_ended_runs_wake_the_loop_only_if_no_write_is_scheduled_or_few_runs_are_left(runs, take, monkeypatch):
    def is_urgent_after(run):
        run.outcome = HandedBack()
        runs._on_ended(run)
        return runs.is_urgent

    monkeypatch.setattr(runs.dispatcher._plain, "submit", lambda run: None)
    take(6)
    first, *others = runs.runs
    without_write = [runs.is_urgent, is_urgent_after(first)]
    runs.collect_ended_runs()
    assert [*map(is_urgent_after, others)] == [False, False, True, True, True]
    assert without_write == [False, True]


def test_a_worker_claims_nothing_while_too_many_outcomes_are_unwritten(runs, take, monkeypatch):
    monkeypatch.setattr(claimed_runs, "MAX_ENDINGS", 2)
    take(2)
    gather_all(runs)
    assert runs.demand(None).limit == 0
    runs.forget(runs.runs[0])
    assert runs.demand(None).limit > 0


def test_a_worker_claims_nothing_until_slow_receivers_catch_up(runs, monkeypatch):
    monkeypatch.setattr(SignalThread, "FULL", 2)
    go = Event()
    runs.run_on_signal_thread(*[go.wait] * 4)
    try:
        assert runs.demand(None).limit == 0
    finally:
        go.set()
    until(lambda: runs.demand(None).limit)
