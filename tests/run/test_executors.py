"""When executors start runs, which runs share a batch, and when the event loop counts as blocked."""

import asyncio
from contextlib import closing
from queue import SimpleQueue
from unittest.mock import Mock

import pytest
from django.core.exceptions import ImproperlyConfigured
from django.test.utils import override_script_prefix
from django.urls import get_script_prefix

from django_dhara.conf import Options
from django_dhara.run.processes.child_starter import ChildStarter
from django_dhara.run.processes.process_executor import EXPECTED_BATCH_SECONDS, MAX_BATCH_RUNS, ProcessExecutor
from django_dhara.run.stops import Stop
from django_dhara.run.threads import async_executor
from django_dhara.run.threads.async_executor import BLOCKED_SECONDS, AsyncExecutor
from django_dhara.run.threads.signal_thread import SignalThread
from django_dhara.worker.claim.suspects import Suspects
from tests.support.polling import TIMEOUT
from tests.support.runs import a_run


@pytest.fixture
def processes(monkeypatch):
    """An executor for two children, which starts neither threads nor processes."""
    monkeypatch.setattr(ProcessExecutor, "_start_thread", Mock())
    return ProcessExecutor(2, Mock(), pytest.fail, wake=Mock(), fail=pytest.fail, starter=ChildStarter(Options()))


def batch_size_after(processes, durations):
    for seconds in durations:
        processes._record_duration(a_run(started=1.0, ended=1.0 + seconds))
    runs = [a_run() for _ in range(2 * MAX_BATCH_RUNS)]
    for run in runs:
        processes.submit(run)
    batch = processes._next_batch(Mock(tasks=0))
    assert batch + processes.take_back() == runs
    return len(batch)


def test_each_new_run_wakes_a_child_until_all_are_awake(processes):
    for wakeups in (1, 2, 2):
        processes.submit(a_run())
        assert processes._wakeups.qsize() == wakeups


@pytest.mark.parametrize(("share", "size"), [(0, MAX_BATCH_RUNS), (0.24, 4), (0.26, 3), (1.01, 0)])
def test_a_batch_has_as_many_runs_as_are_expected_to_fit_its_time(processes, share, size):
    assert batch_size_after(processes, [share * EXPECTED_BATCH_SECONDS] * 3) == size


def test_the_batch_size_gradually_follows_the_duration_of_a_function(processes):
    short, long = EXPECTED_BATCH_SECONDS / 10.5, EXPECTED_BATCH_SECONDS / 2.5
    assert batch_size_after(processes, []) == 0
    assert batch_size_after(processes, [short]) == 10
    assert 2 < batch_size_after(processes, [long]) < 10
    assert batch_size_after(processes, [long] * 30) == 2
    assert batch_size_after(processes, [short] * 30) == 10


def test_only_a_function_that_does_not_await_is_reported_as_blocking_the_event_loop(monkeypatch):
    executor, run, clock = AsyncExecutor(1, Mock(), pytest.fail), a_run(), Mock(return_value=0.0)
    monkeypatch.setattr(async_executor, "monotonic", clock)

    async def function():
        executor._tasks[run] = asyncio.current_task()
        executor._record_tick()
        for _ in range(40):
            clock.return_value += BLOCKED_SECONDS / 8
            assert executor.blocked_by() is None
            await asyncio.sleep(0)
        clock.return_value += 2 * BLOCKED_SECONDS
        return executor.blocked_by()

    with closing(asyncio.new_event_loop()) as executor._loop:
        executor._loop.time = clock
        assert executor._loop.run_until_complete(function()) == (run, pytest.approx(2 * BLOCKED_SECONDS, rel=0.25))


@pytest.fixture
def busy_loop(monkeypatch):
    """An executor with ten slots, one running function and five waiting runs. Its event loop never runs."""
    monkeypatch.setattr(async_executor, "monotonic", Mock(return_value=0.0))
    monkeypatch.setattr(AsyncExecutor, "_run", Mock())
    executor = AsyncExecutor(10, Mock(), pytest.fail)
    executor._loop, executor._context, executor.on_room = Mock(), Mock(), Mock()
    executor._start(a_run(taken=0.0))
    executor._waiting.extend(a_run(taken=0.0) for _ in range(5))
    return executor


def test_a_busy_event_loop_keeps_one_waiting_run_and_asks_for_no_more(busy_loop):
    oldest = busy_loop.oldest()
    assert (busy_loop.slots, len(busy_loop.take_back_late())) == (10, 4)
    assert (busy_loop.slots, busy_loop.take_back_late(), busy_loop.oldest()) == (2, [], oldest)


def test_a_blocked_event_loop_keeps_no_waiting_run_and_asks_for_none(busy_loop, monkeypatch):
    monkeypatch.setattr(asyncio, "current_task", lambda loop: loop.create_task.return_value)
    async_executor.monotonic.return_value = 2 * BLOCKED_SECONDS
    assert (len(busy_loop.take_back_late()), busy_loop.slots) == (5, 1)


def test_runs_that_only_waited_for_a_slot_do_not_reduce_the_slots(busy_loop):
    for _ in range(9):
        busy_loop._start(a_run(taken=0.0))
    assert len(busy_loop.take_back_late()) == 5
    busy_loop._tasks.clear()
    assert busy_loop.slots == 10


@pytest.mark.parametrize(("waited", "slots"), [(0.01, 4), (0.2, 3)])
def test_only_a_prompt_start_lets_more_runs_wait(busy_loop, waited, slots):
    busy_loop.take_back_late()
    async_executor.monotonic.return_value = waited
    busy_loop._start(busy_loop._next())
    assert (busy_loop.slots, busy_loop.on_room.call_count) == (slots, 1)


def test_suspects_wait_for_no_more_extra_children_than_their_limit(processes):
    suspects, runs = Suspects(2, processes, Mock(take_back=list)), [a_run() for _ in range(3)]
    assert all(map(suspects.isolate, runs))
    assert (processes.extra_slots, suspects.take_stranded(), processes.take_back()) == (2, [], [])
    assert suspects.take_back() == runs[::-1]


def test_an_extra_child_that_becomes_ready_after_the_pool_was_closed_exits(processes, monkeypatch):
    processes.start_extra_children(1)
    processes.close()
    monkeypatch.setattr(processes._suspects_changed, "wait", lambda seconds: pytest.fail("it waits for a suspect"))
    assert (processes._serve_suspects(Mock(tasks=0)), processes.extra_slots) == (False, 0)


def test_without_a_settings_module_there_are_no_children(monkeypatch):
    monkeypatch.setattr("django_dhara.run.processes.child_starter.settings", Mock(SETTINGS_MODULE=None))
    processes = ProcessExecutor(0, Mock(), pytest.fail, wake=Mock(), fail=pytest.fail, starter=ChildStarter(Options()))
    assert not processes.submit_suspect(a_run())
    with pytest.raises(ImproperlyConfigured, match="DJANGO_SETTINGS_MODULE"):
        ProcessExecutor(1, Mock(), pytest.fail, wake=Mock(), fail=pytest.fail, starter=ChildStarter(Options()))


def test_a_batch_that_cannot_start_during_a_drain_is_handed_back(processes):
    runs, child = [a_run(stop_reasons={Stop.CANCELED, Stop.DRAINING}), a_run(stop_reasons={Stop.DRAINING})], Mock()
    processes._serve_batch(child, runs)
    assert ([run.outcome.verb for run in runs], child.mock_calls) == (["hand back"] * 2, [])


def test_receivers_have_the_script_prefix_of_the_worker():
    seen = []
    with override_script_prefix("/shop/"):
        thread = SignalThread(pytest.fail)
    thread.submit(lambda: seen.append(get_script_prefix()))
    thread.close(60)
    assert seen == ["/shop/"]


def test_the_event_loop_does_not_take_the_script_prefix_of_the_thread_that_starts_it():
    with override_script_prefix("/shop/"):
        executor = AsyncExecutor(1, print, pytest.fail)
    with override_script_prefix("/other/"):
        loop = executor._get_or_start_loop()
    seen = SimpleQueue()
    loop.call_soon_threadsafe(lambda: seen.put(executor._context.run(get_script_prefix)))
    assert seen.get(timeout=TIMEOUT) == "/shop/"
    executor.close()
