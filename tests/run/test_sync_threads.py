"""The threads that `async def` functions borrow, and the pace at which such functions start."""

import threading
from collections import deque
from queue import Empty, SimpleQueue

import pytest

from django_dhara.run.threads import pace, sync_threads
from django_dhara.run.threads.sync_threads import BorrowedThread
from tests.support.polling import TIMEOUT, until


@pytest.fixture(autouse=True)
def _no_other_threads(monkeypatch):
    monkeypatch.setattr(sync_threads, "_idle", deque())
    monkeypatch.setattr(sync_threads, "_pending", set())
    monkeypatch.setattr(sync_threads, "current_task", lambda: None)  # most of these tests have no event loop
    monkeypatch.setattr(sync_threads, "IDLE_SECONDS", 1.0)


def thread_of(borrowed):
    return borrowed.submit(threading.current_thread).result(TIMEOUT)


def test_the_next_function_gets_the_same_thread_after_its_cleanup():
    first, may_finish, order = BorrowedThread(), threading.Event(), []
    thread = thread_of(first)
    first.give_back(lambda: may_finish.wait(TIMEOUT) and order.append("cleanup"))
    call = BorrowedThread().submit(lambda: order.append(threading.current_thread()))
    may_finish.set()
    call.result(TIMEOUT)
    assert order == ["cleanup", thread]


def test_a_thread_is_reused_only_after_it_was_given_back():
    first, second = BorrowedThread(), BorrowedThread()
    thread = thread_of(first)
    assert thread_of(second) is not thread is thread_of(first)
    first.give_back(lambda: None).result(TIMEOUT)
    assert thread_of(BorrowedThread()) is thread


def test_a_thread_exits_when_it_is_idle_but_not_while_it_is_lent(monkeypatch):
    monkeypatch.setattr(sync_threads, "IDLE_SECONDS", 0.01)
    lent, returned = BorrowedThread(), BorrowedThread()
    lent_thread, idle_thread = thread_of(lent), thread_of(returned)
    returned.give_back(lambda: None)
    until(lambda: not idle_thread.is_alive())
    assert thread_of(lent) is lent_thread
    assert thread_of(BorrowedThread()) is not idle_thread
    lent.give_back(lambda: None)


def test_the_cleanup_runs_if_a_thread_is_given_back_just_as_its_wait_times_out(monkeypatch):
    has_timed_out, is_given_back = threading.Event(), threading.Event()

    class Calls(SimpleQueue):
        def get(self, timeout):
            try:
                return super().get(timeout=timeout)
            except Empty:
                has_timed_out.set()
                is_given_back.wait(TIMEOUT)  # as if another thread held the GIL
                raise

    monkeypatch.setattr(sync_threads, "_Calls", Calls)
    borrowed = BorrowedThread()
    thread = thread_of(borrowed)
    assert has_timed_out.wait(TIMEOUT)
    monkeypatch.setattr(sync_threads, "IDLE_SECONDS", 0.01)
    cleanup = borrowed.give_back(lambda: None)
    is_given_back.set()
    until(lambda: not thread.is_alive())
    assert cleanup.done()
    assert not sync_threads._idle


def test_the_cleanup_follows_the_pending_calls_and_cannot_be_canceled():
    borrowed, go, calls = BorrowedThread(), threading.Event(), []
    borrowed.submit(go.wait, 5)
    assert borrowed.submit(calls.append, "canceled").cancel()
    failed = borrowed.submit(int, "no number")
    borrowed.submit(calls.append, "pending")
    cleanup = borrowed.give_back(lambda: calls.append("cleanup"))
    assert not cleanup.cancel()
    assert not sync_threads._idle
    go.set()
    cleanup.result(TIMEOUT)
    assert calls == ["pending", "cleanup"]
    assert isinstance(failed.exception(), ValueError)


def test_a_thread_counts_as_busy_once_however_many_calls_are_pending():
    borrowed, go = BorrowedThread(), threading.Event()
    for _ in range(10):
        borrowed.submit(go.wait, 5)
    assert sync_threads.count_busy() == 1
    go.set()
    until(lambda: sync_threads.count_busy() == 0)


class Clock:
    def __init__(self):
        self.now = self.cpu_seconds = 0.0

    def advance(self, seconds=0.025, *, cores):
        self.now += seconds
        self.cpu_seconds += seconds * cores


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr(pace, "monotonic", lambda: clock.now)
    monkeypatch.setattr(pace, "process_time", lambda: clock.cpu_seconds)
    monkeypatch.setattr(sync_threads, "_times", sync_threads._Times())
    return clock


def pace_in_effect(limit):
    made = pace.Pace()
    made.limit = limit
    assert made.allows_start(limit - 1)
    assert not made.is_in_effect
    assert not made.allows_start(limit)
    assert made.is_in_effect
    return made


@pytest.mark.parametrize(
    ("limit", "cores", "expected"), [(8, 0.1, 12), (8, 0.7, 8), (8, 1.0, 6), (8, 1.8, 12), (3, 1.0, pace.MIN_CALLS)]
)
def test_the_limit_shrinks_only_while_one_core_is_busy(clock, limit, cores, expected):
    subject = pace_in_effect(limit)
    subject.allows_start(0)
    clock.advance(cores=cores)
    assert subject.allows_start(limit) == (expected > limit)
    assert subject.limit == expected


def test_the_limit_shrinks_if_threads_are_slow_to_wake_although_the_process_gets_little_time(clock, monkeypatch):
    subject = pace_in_effect(8)
    monkeypatch.setattr(sync_threads, "monotonic", iter([1.0, 1.002, 1.01]).__next__)
    thread_of(BorrowedThread())
    clock.advance(cores=0.3)
    assert not subject.allows_start(8)
    assert subject.limit == 6


def test_the_limit_grows_if_no_function_could_start_although_the_core_is_busy(clock):
    subject = pace_in_effect(8)
    clock.advance(cores=1.0)
    assert subject.allows_start(8)


@pytest.mark.parametrize(("seconds", "calls"), [(0.01, 8), (0.025, 7), (1.0, 8)], ids=["too soon", "unused", "stale"])
def test_the_limit_stays_without_a_valid_measurement(clock, seconds, calls):
    subject = pace_in_effect(8)
    clock.advance(seconds, cores=0.0)
    subject.allows_start(calls)
    assert subject.limit == 8
