"""Runs `async def` functions on a single event loop. See `executors.py` for what all executors have in common."""

from __future__ import annotations

import asyncio
import contextvars
import threading
from collections.abc import Callable, Coroutine, MutableMapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from time import monotonic
from typing import Any

from asgiref.sync import SyncToAsync, ThreadSensitiveContext, sync_to_async
from django.urls import get_script_prefix, set_script_prefix

from django_dhara.errors import SoftTimeout
from django_dhara.run import cutoff, execution
from django_dhara.run.connections import isolation
from django_dhara.run.connections.lost_writes import outcome_after_rollback
from django_dhara.run.host import stacks
from django_dhara.run.state import Run
from django_dhara.run.stops import Place
from django_dhara.run.threads import pace, sync_threads
from django_dhara.run.threads.connection_bound import BoundedThread, ConnectionBound
from django_dhara.run.threads.executors import (
    DoneCallback,
    Executor,
    FailCallback,
    record_start,
    start_thread,
    try_mark_started,
)
from django_dhara.run.threads.sync_threads import BorrowedThread
from django_dhara.states import HandedBack, Outcome
from django_dhara.telemetry import log_lines

#: The event loop counts as blocked (by a function that does not await) if it has not run for this many seconds.
BLOCKED_SECONDS = 1.0
#: While `Pace` holds runs back, it is asked again at least this often.
RETRY_SECONDS = 0.004
#: A run that starts within this many seconds of its claim shows that the event loop has time for more runs.
PROMPT_SECONDS = 0.05


class AsyncExecutor(Executor):
    """Runs all `async def` functions on one event loop. The loop has its own thread, which is started on first use.

    Args:
        size: the number of functions that run at the same time.
        done: called with each finished run, on the event loop's thread or on the thread that the function borrowed.
        fail: called when the event loop's thread has crashed.
        connections: the number of connections that the functions share, or 0 for no bound.
        paces: whether runs may have to wait for `Pace`.
    """

    location = Place.EVENT_LOOP

    def __init__(
        self, size: int, done: DoneCallback, fail: FailCallback, connections: int = 0, *, paces: bool = True
    ) -> None:
        super().__init__()
        self._size, self._done, self._fail = size, done, fail
        #: Called when the last waiting run has started, while `take_back_late()` has reduced the slots.
        self.on_room: Callable[[], None] = lambda: None
        #: How many runs may wait for the event loop to start them.
        self._max_waiting = size
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: int | None = None
        self._tasks: dict[Run, asyncio.Task[None]] = {}
        self._contexts: dict[Run, contextvars.Context] = {}
        self._last_tick = monotonic()
        self._loop_lock = threading.Lock()
        self._closed = False
        self._pace, self._paces = pace.Pace(), paces
        self._bound = ConnectionBound(connections) if connections else None
        #: The functions whose latest run made no `sync_to_async` call.
        self._functions_without_threads: set[str] = set()
        self._next_check: asyncio.TimerHandle | None = None
        self._is_waking = False
        #: Read now, because a run may start the loop's thread after its own module has changed the prefix.
        self._script_prefix = get_script_prefix()

    @property
    def slots(self) -> int:
        """How many functions can run at once at the moment."""
        max_waiting = 0 if self._max_waiting < self._size and self._is_stalled() else self._max_waiting
        paced = self._pace.limit if self._pace.is_in_effect else self._size
        return min(len(self._tasks) + min(max_waiting, paced), self._size)

    def take_back_late(self) -> list[Run]:
        """Remove and return the waiting runs, because the oldest one has waited too long.

        If slots are free, functions are keeping the event loop busy, and the next claim would wait just as long. So
        only one run may wait from now on, and one more after each prompt start. The oldest run stays, unless the loop
        is blocked.
        """
        if len(self._tasks) >= self._size:
            return self.take_back()
        self._max_waiting, runs = 1, []
        kept_count = 0 if self._is_stalled() else 1
        with suppress(IndexError):  # the event loop has started the last one
            while len(self._waiting) > kept_count:
                runs.append(self._waiting.pop())
        return runs

    def _is_stalled(self) -> bool:
        """Unlike `blocked_by()`, this includes the asyncio tasks that functions have created."""
        return bool(self._tasks) and monotonic() - self._last_tick >= 1.5 * BLOCKED_SECONDS

    def submit(self, run: Run) -> None:
        self._waiting.append(run)
        if not self._is_waking:
            self._is_waking = True
            self.call_soon(self._on_woken)

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Have the event loop call this. Safe to call from any thread."""
        self._get_or_start_loop().call_soon_threadsafe(callback)

    def _on_woken(self) -> None:
        self._is_waking = False  # reset before checking for runs, so that the next `submit()` wakes the loop
        self._start_waiting_runs()

    def raise_canceled(self, run: Run) -> None:
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._cancel, run)

    def stop(self, run: Run) -> None:
        self.raise_canceled(run)

    def _stack(self, run: Run) -> stacks.Frames:
        """Return the coroutine's stack, which shows where it is waiting or where it is blocking the event loop."""
        task = self._tasks.get(run)
        if task is None or self._loop is None:
            return []
        if task is asyncio.current_task(self._loop):
            return stacks.thread_frames(self._thread)
        return stacks.coroutine_frames(task.get_coro())

    def blocked_by(self) -> tuple[Run, float] | None:
        """Return the run that is blocking the event loop and for how many seconds, or None if it is not blocked."""
        blocked_seconds = monotonic() - self._last_tick - BLOCKED_SECONDS / 2
        if self._loop is None or not self._tasks or blocked_seconds < BLOCKED_SECONDS:
            return None
        current_task = asyncio.current_task(self._loop)
        for run, task in list(self._tasks.items()):
            if task is current_task:
                return run, blocked_seconds
        return None

    def close(self) -> None:
        self._closed = True
        if self._loop is not None:
            self._loop.call_soon_threadsafe(self._loop.stop)

    def _get_or_start_loop(self) -> asyncio.AbstractEventLoop:
        with self._loop_lock:
            if self._loop is None:
                self._loop = asyncio.new_event_loop()
                self._loop.set_exception_handler(_report_unless_stopped)
                self._thread = start_thread("dhara-async", self._serve, self._fail).ident
            return self._loop

    def _serve(self) -> None:
        assert self._loop is not None
        asyncio.set_event_loop(self._loop)
        set_script_prefix(self._script_prefix)
        self._context = contextvars.copy_context()
        self._record_tick()
        while not self._closed:
            try:
                self._loop.run_forever()
            except Exception:
                raise  # not caused by a function: the loop's selector is broken, or the loop was closed
            except BaseException:
                # The loop also stops when an asyncio task started by a function raises SystemExit or KeyboardInterrupt.
                log_lines.LOOP_STOPPED.log_throttled("", exc_info=True)
        self._loop.close()  # closes its selector and sockets, which would outlive a worker that runs in a test

    def _record_tick(self) -> None:
        assert self._loop is not None
        self._last_tick = monotonic()
        self._loop.call_later(BLOCKED_SECONDS / 2, self._record_tick)

    def _start_waiting_runs(self) -> None:
        """Start runs while there are free slots.

        Functions that may use threads are started one per iteration of the event loop, and only if `Pace` allows it. By
        the next iteration, a function has made its first `sync_to_async` call, which then counts toward the limit.
        """
        while len(self._tasks) < self._size and (oldest_run := self.oldest()) is not None:
            is_paced = self._paces and oldest_run.claim.function not in self._functions_without_threads
            if is_paced and not self._pace.allows_start(sync_threads.count_busy()):
                self._start_later(RETRY_SECONDS)
                return
            if (run := self._next()) is not None:
                self._start(run)
            if is_paced:
                self._start_later(0)
                return

    def _start_later(self, seconds: float) -> None:
        """Check for waiting runs after this delay. This replaces any check that is already scheduled."""
        assert self._loop is not None
        if self._next_check is not None:
            self._next_check.cancel()
        self._next_check = self._loop.call_later(seconds, self._start_waiting_runs) if self._waiting else None

    def _start(self, run: Run) -> None:
        assert self._loop is not None
        thread = BoundedThread(self._bound, run) if self._bound else BorrowedThread()
        self._contexts[run] = context = self._context.copy()
        task = self._loop.create_task(self._run(run, thread), context=context)
        self._tasks[run] = task
        task.add_done_callback(partial(self._on_task_done, run, thread))
        if self._max_waiting < self._size:
            self._max_waiting += monotonic() - run.taken < PROMPT_SECONDS
            if not self._waiting:
                self.on_room()

    def _cancel(self, run: Run) -> None:
        if run in self._tasks:
            cutoff.allow_cleanup_queries(run, self._contexts[run])
            self._tasks[run].cancel()
            for alarm in run.sync_context.alarms.copy() if run.cutoff and run.sync_context else ():
                alarm.set(asyncio.CancelledError)

    async def _run(self, run: Run, thread: BorrowedThread) -> None:
        run.picked = monotonic()
        result = execution.run_task(run, partial(_start_coroutine, thread))
        run.outcome = await result if isinstance(result, Coroutine) else result

    def _on_task_done(self, run: Run, thread: BorrowedThread, task: asyncio.Task[None]) -> None:
        del self._tasks[run], self._contexts[run]
        error = asyncio.CancelledError() if task.cancelled() else task.exception()
        if run.outcome is None:  # the asyncio task was canceled before it started
            run.outcome = execution.outcome_for_exception(run, error or asyncio.CancelledError())
        if thread.is_used:
            self._functions_without_threads.discard(run.claim.function)
            _give_back(thread, run).add_done_callback(lambda _: self._done(run))
        else:
            if run.started is not None:
                self._functions_without_threads.add(run.claim.function)
            self._done(run)
        self._start_waiting_runs()


#: It has its own threads, because functions can keep those of the event loop busy.
_arecord_start = sync_to_async(record_start, thread_sensitive=False, executor=ThreadPoolExecutor(8, "dhara-start"))


async def _start_coroutine(thread: BorrowedThread, run: Run) -> Outcome:
    """Call an `async def` function, unless the run was canceled, was abandoned or has lost its lease."""
    is_recorded = not run.claim.must_record_start or await _arecord_start(run)
    return await _call_with_thread(thread, run) if is_recorded and try_mark_started(run) else HandedBack()


async def call_coroutine(run: Run) -> Outcome:
    """Call an `async def` function, and release the connections that it has opened through `sync_to_async`."""
    thread = BorrowedThread()
    run.outcome = await _call_with_thread(thread, run)
    if thread.is_used:
        with suppress(asyncio.CancelledError):  # the function has ended, so there is nothing left to cancel
            await asyncio.wrap_future(_give_back(thread, run))
    return run.outcome


async def _call_with_thread(thread: BorrowedThread, run: Run) -> Outcome:
    isolation.begin(run)
    # The public `executor` argument is only a fallback. Older releases of asgiref lack it, and it rejects the calls of
    # asyncio tasks that outlive the function.
    threads: Any = getattr(SyncToAsync, "context_to_thread_executor", None)
    threads, options = (threads, {}) if isinstance(threads, MutableMapping) else ({}, {"executor": thread})
    async with ThreadSensitiveContext(**options) as context:
        run.sync_context = threads[context] = thread
        try:
            return await execution.aexecute(run)
        finally:
            run.ended, run.sync_context = monotonic(), None
            del threads[context]


def _give_back(thread: BorrowedThread, run: Run) -> Future[None]:
    """Release the connections of the run's thread once its last call has returned, and give the thread back.

    If that rolls writes back, `run.outcome` may change.
    """

    def release_connections() -> None:
        function = run.claim.function
        try:
            if isolation.leave_event_loop(function):
                sync_threads.replace_this_thread()
            if (databases := isolation.release_all(function, reuse=run.options.reuse_connections)) and run.outcome:
                run.outcome = outcome_after_rollback(run, run.outcome, databases)
        except BaseException:  # a connection failed to close; the run has ended either way
            log_lines.CONNECTIONS_STUCK.log_throttled(function, function=function, exc_info=True)

    return thread.give_back(release_connections)


def _report_unless_stopped(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Nobody awaits a `sync_to_async` call that a timeout has stopped, so asyncio would log its exception."""
    if not isinstance(context.get("exception"), SoftTimeout | asyncio.CancelledError):
        loop.default_exception_handler(context)
