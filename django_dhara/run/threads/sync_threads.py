"""Lends a thread to each `async def` function for its `sync_to_async` calls, which is how it uses the ORM.

By default, asgiref runs these calls on one shared thread, where one slow query would delay all other functions. It can
also start a thread for each function, but that takes longer than a typical query, so threads are reused.
"""

from __future__ import annotations

import threading
from asyncio import Task, current_task
from collections import deque
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, nullcontext, suppress
from dataclasses import dataclass
from functools import partial
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any, ParamSpec, TypeVar

from django_dhara.run.interrupts import Alarm

P = ParamSpec("P")
T = TypeVar("T")

#: A thread exits if no function has borrowed it for this many seconds.
IDLE_SECONDS = 10.0

_Calls = SimpleQueue[tuple[Future[Any], Callable[[], Any]]]
#: The call queues of the threads that are not lent to a function.
_idle: deque[_Calls] = deque()
#: The latest call of each thread that is lent to a function, until that call has returned.
_pending: set[Future[Any]] = set()
#: The threads that must make no further calls.
_damaged: set[int] = set()


@dataclass(slots=True)
class _Times:
    """The seconds that recent calls have waited for their threads to wake up, and their total duration."""

    waited: float = 0.0
    total: float = 0.0


_times = _Times()


def take_waiting_fraction() -> float:
    """Return the fraction of their time that calls have waited for the GIL or a core, since this was last called."""
    fraction = _times.waited / _times.total if _times.total else 0.0
    _times.waited = _times.total = 0.0
    return fraction


def count_busy() -> int:
    """Return how many threads are running a call, in the whole process."""
    return len(_pending)


class BorrowedThread(Executor):
    """Runs the calls of one function in order. A thread is borrowed for the first call, and kept until `give_back`."""

    def __init__(self) -> None:
        self._calls: _Calls | None = None
        self._latest: Future[Any] | None = None
        #: The alarm of each call that has not returned, with the asyncio task that has made the call.
        self.alarms: dict[Alarm, Task[Any] | None] = {}

    @property
    def is_used(self) -> bool:
        return self._calls is not None

    def submit(self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> Future[T]:
        if self._calls is None:
            self._calls = _borrow()
        future: Future[T] = Future()
        self.alarms[alarm := Alarm()] = current_task()
        future.add_done_callback(lambda _: self.alarms.pop(alarm))
        call = partial(alarm.call, partial(function, *args, **kwargs))
        if self._latest not in _pending:  # otherwise, the call also waits for the earlier ones
            call = partial(_call_and_measure, call, monotonic())
        _pending.discard(self._latest)
        _pending.add(future)
        self._latest = future
        future.add_done_callback(_pending.discard)
        self._calls.put((future, call))
        return future

    def call_in_between(self, function: Callable[[], None]) -> None:
        """Run `function` after the pending calls, without counting it as a call. Any thread may use this method."""
        if (calls := self._calls) is not None:
            calls.put((Future(), function))

    def awaiting_step(self) -> AbstractContextManager[None]:
        """Wrap the coroutine of a step. The thread is then inside a call, but only waits for that coroutine."""
        return nullcontext()

    def give_back(self, clean_up: Callable[[], None]) -> Future[None]:
        """Run `clean_up` after the calls that are still pending, and then let other functions borrow the thread.

        If no call is pending, the thread can be borrowed at once, and the next function's calls follow the cleanup. The
        returned future cannot be canceled, so the cleanup always takes place.
        """
        is_free = self._latest is not None and self._latest.done() and not self._latest.cancelled()
        calls, self._calls, self._latest = self._calls, None, None
        assert calls is not None

        def finish() -> None:
            try:
                clean_up()
            finally:
                if not is_free:
                    _idle.append(calls)

        future: Future[None] = Future()
        future.set_running_or_notify_cancel()
        calls.put((future, finish))
        if is_free:
            _idle.append(calls)
        return future


def _call_and_measure(call: Callable[[], T], submitted_at: float) -> T:
    started_at = monotonic()
    try:
        return call()
    finally:
        _times.waited += started_at - submitted_at
        _times.total += monotonic() - submitted_at


def _borrow() -> _Calls:
    with suppress(IndexError):
        return _idle.pop()
    calls = _Calls()
    _start_thread(calls)
    return calls


def replace_this_thread() -> None:
    """Have a new thread take over when the current call has returned."""
    _damaged.add(threading.get_ident())


def _start_thread(calls: _Calls) -> None:
    threading.Thread(target=_serve, args=(calls,), name="dhara-sync", daemon=True).start()


def _serve(calls: _Calls) -> None:
    thread = threading.get_ident()
    while thread not in _damaged:
        try:
            _call(*calls.get(timeout=IDLE_SECONDS))
        except Empty:
            with suppress(ValueError):  # the thread is lent to a function that is waiting for something else
                _idle.remove(calls)
                if calls.empty():
                    return
                _idle.append(calls)  # it was given back after the wait had timed out, and still has to clean up
    _damaged.remove(thread)
    _start_thread(calls)


def _call(future: Future[Any], function: Callable[[], Any]) -> None:
    if not future.running() and not future.set_running_or_notify_cancel():
        return
    try:
        value = function()
    except BaseException as error:
        future.set_exception(error)
        del future, function  # the traceback refers to this frame, so these references would form a cycle
    else:
        future.set_result(value)
