"""Executes task functions: the base class of all executors, and the executor that uses threads.

An executor accepts runs and passes each finished run to `done`, a callback of the control loop. It does not use the
queue's database. Each run has a fresh context, so that its language, time zone and context variables do not affect the
next run.
"""

from __future__ import annotations

import contextvars
import threading
from asyncio import CancelledError
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from time import monotonic, sleep
from types import TracebackType

from django.urls import get_script_prefix, set_script_prefix

from django_dhara.run import execution
from django_dhara.run.connections import isolation
from django_dhara.run.connections.lost_writes import outcome_after_rollback
from django_dhara.run.host import stacks, stuck_handlers
from django_dhara.run.state import Run
from django_dhara.run.stops import Place
from django_dhara.states import HandedBack, Outcome
from django_dhara.telemetry import log_lines

#: When functions are very short, only `BRIEF_THREADS` threads are used to run them. Another thread is woken if no run
#: has started for `MAX_WAIT_SECONDS`.
BRIEF_THREADS, MAX_WAIT_SECONDS = 2, 0.002

DoneCallback = Callable[[Run], None]
#: Calls the function of a run and returns its outcome, or None if the function has to run on the event loop.
Call = Callable[[Run], Outcome | None]
#: Stops the worker with exit code 1 and logs the reason.
FailCallback = Callable[[str], None]


def start_thread(name: str, serve: Callable[[], None], fail: FailCallback) -> threading.Thread:
    """Start a thread that is essential to the worker. If the thread crashes, the worker stops."""
    prefix = get_script_prefix()  # Django applies FORCE_SCRIPT_NAME only to the thread that has set it up

    def run() -> None:
        try:
            set_script_prefix(prefix)
            serve()
        except BaseException as error:  # whatever the cause, the worker cannot continue without the thread
            stuck_handlers.call_briefly(partial(log_lines.THREAD_DIED.log, thread=name, exc_info=error))
            fail(f"its thread {name} has crashed")

    thread = threading.Thread(target=run, name=name, daemon=True)
    thread.start()
    return thread


class Executor:
    """Queues runs until a slot is free, and then executes them."""

    #: Where this executor runs functions.
    location = Place.THREAD

    def __init__(self) -> None:
        self._waiting: deque[Run] = deque()

    def submit(self, run: Run) -> None:
        """Execute the run as soon as a slot is free."""
        raise NotImplementedError

    def time_out(self, run: Run) -> bool:
        """Make room for another run, because this one has timed out. Return whether its function is certain to stop."""
        return False

    def raise_canceled(self, run: Run) -> None:
        """Raise CancelledError in the function. A child process does that itself, when it is sent the run's reasons."""

    def stop(self, run: Run) -> None:
        """Stop the function if possible, because the worker has given up waiting for it."""

    def wait_until_stopped(self, run: Run) -> None:
        """Wait for the end of a function if `time_out()` has promised to stop it. Never called on the control loop."""

    def take_back(self) -> list[Run]:
        """Remove and return the runs that have not started."""
        runs = []
        while (run := self._next()) is not None:
            runs.append(run)
        return runs

    def oldest(self) -> Run | None:
        """Return the run that has been waiting the longest, or None if no run is waiting."""
        try:
            return self._waiting[0]
        except IndexError:
            return None

    def show_stack(self, run: Run, callback: stacks.AnswerCallback) -> None:
        """Pass the current stack of the run's function to the given callback, possibly later and on another thread."""
        stacks.request_stack(callback, lambda: self._describe_stack(run, self.location))

    def get_traceback(self, run: Run) -> TracebackType | None:
        """Return a traceback that shows where the run's function currently is, or None if it is not running."""
        traceback = stacks.as_traceback(self._stack(run))
        return traceback if run.outcome is None else None  # otherwise, the thread may have moved on to another run

    def _describe_stack(self, run: Run, place: Place) -> dict[str, str]:
        stack = stacks.format_frames(self._stack(run))
        return {"where": str(place), "stack": stack} if stack and run.outcome is None else stacks.ENDED

    def _stack(self, run: Run) -> stacks.Frames:
        return stacks.thread_frames(run.thread)

    def _next(self) -> Run | None:
        try:
            return self._waiting.popleft()
        except IndexError:
            return None


class PlainExecutor(Executor):
    """Runs synchronous functions, a fixed number at a time.

    Args:
        size: the number of functions that run at the same time.
        done: called with each finished run, on the thread that executed it.
        pass_on: called with a run whose function turns out to be `async def`.
        fail: called when one of the executor's threads has crashed.
    """

    def __init__(self, size: int, done: DoneCallback, pass_on: DoneCallback, fail: FailCallback) -> None:
        super().__init__()
        self.size = size
        self._done, self._pass_on, self._fail = done, pass_on, fail
        self._wakeups: SimpleQueue[bool] = SimpleQueue()
        #: True if recent functions took less than a millisecond. Set by the control loop.
        self.are_brief = False
        #: The threads that rest because only `_limit` slots may be used. The condition guards both.
        self._resting: set[int] = set()
        self._limit, self._limit_changed = size, threading.Condition()

    @property
    def is_ready(self) -> bool:
        return True

    @property
    def slots(self) -> int:
        """How many functions can run at once at the moment."""
        return self.size

    def submit(self, run: Run) -> None:
        self._waiting.append(run)
        self._wake_one()  # wake a thread, but leave the run in the queue so `take_back()` can remove it

    def _wake_one(self) -> None:
        self._wakeups.put(True)

    def set_limit(self, slots: int | None) -> None:
        """Use at most this many slots. The others close their connections, and rest until the limit is raised."""
        with self._limit_changed:
            self._limit = self.size if slots is None else slots
            self._limit_changed.notify_all()
            for _ in range(self.size - len(self._resting) - self._limit):
                self._wakeups.put(True)

    def _must_rest(self) -> bool:
        """Return whether too many slots are in use. If so, this thread must close its connections and `_rest()`."""
        with self._limit_changed:
            if is_surplus := self.size - len(self._resting) > self._limit:
                self._resting.add(threading.get_ident())
            return is_surplus

    def _rest(self) -> None:
        self._wake_one()  # this thread may have been woken for a run
        with self._limit_changed:
            while threading.get_ident() in self._resting and self.size - len(self._resting) >= self._limit:
                self._limit_changed.wait()
            self._resting.discard(threading.get_ident())

    def close(self) -> None:
        """Stop idle threads immediately, and busy threads after their current run."""
        self.set_limit(None)
        for _ in range(self.size):
            self._wakeups.put(False)

    def _process_run(self, run: Run, call: Call) -> None:
        """Process one run from start to finish. `call` must start the function through `_start`."""
        run.picked = now = monotonic()
        run.thread = threading.get_ident()
        run.outcome = execution.run_task(run, call) if should_start(run, now) else HandedBack()
        if run.outcome is None:
            self._pass_on(run)
        else:
            self._done(run)

    def _start(self, call: Callable[[Run], Outcome], run: Run) -> Outcome | None:
        """Start the function, or return None if it has to run on the event loop."""
        return None if run.is_async else start_function(call, run)


class ThreadExecutor(PlainExecutor):
    """Runs each synchronous function on one of a fixed number of threads.

    Threads that compete for the GIL slow each other down, and slow the control loop most of all. With short functions,
    twenty threads achieve half the throughput of three. So threads are woken one at a time, each by the previous one.
    While functions are very short, threads beyond `BRIEF_THREADS` are woken only if no run has started for
    `MAX_WAIT_SECONDS`.
    """

    def __init__(self, size: int, done: DoneCallback, pass_on: DoneCallback, fail: FailCallback) -> None:
        super().__init__(size, done, pass_on, fail)
        self._context = contextvars.copy_context()
        self._call = partial(self._start, _call_on_this_thread)
        #: True if a thread has been woken but has not checked for a run yet.
        self._is_waking = False
        self._active: set[int] = set()
        self._started_count = 0
        for _ in range(size):
            self._start_thread()

    def time_out(self, run: Run) -> bool:
        """Start a replacement thread, because the function may be in a call that blocks."""
        self._start_thread()
        return False

    def raise_canceled(self, run: Run) -> None:
        run.alarm.set(CancelledError)

    def _start_thread(self) -> None:
        start_thread("dhara-run", self._serve, self._fail)

    def _wake_one(self) -> None:
        if not self._is_waking:
            self._is_waking = True
            self._wakeups.put(True)

    def _serve(self) -> None:
        keep_running, context = True, isolation.make_thread_context(self._context)
        while keep_running and isolation.wait_for_work(self._wakeups):
            self._is_waking = False  # reset before checking for a run, so the next `submit()` wakes a thread
            if self._must_rest():
                isolation.close_all()
                self._rest()
            self._wait_until_needed()
            self._active.add(threading.get_ident())
            keep_running = self._work(context)
            self._active.discard(threading.get_ident())
        isolation.close_all()

    def _work(self, context: contextvars.Context) -> bool:
        """Execute the waiting runs one after another. Returns False if this thread has been replaced."""
        while (run := self._next()) is not None:
            self._started_count += 1
            if self._waiting:
                self._wake_one()
            context.copy().run(self._process_run, run, self._call)
            if run.abandoned:
                return False
            if run.has_left_loop:
                self._start_thread()
                self._wake_one()
                return False
            if self.are_brief and len(self._active) > BRIEF_THREADS:
                self._wake_one()
                break
        return True

    def _wait_until_needed(self) -> None:
        last_count = -1
        while (
            self._waiting
            and self.are_brief
            and len(self._active) >= BRIEF_THREADS
            and last_count != self._started_count
        ):
            last_count = self._started_count
            sleep(MAX_WAIT_SECONDS)


def _call_on_this_thread(run: Run) -> Outcome:
    isolation.begin(run)
    isolation.before_run()
    outcome = execution.execute(run)
    run.ended = monotonic()
    run.has_left_loop = isolation.leave_event_loop(run.claim.function)
    databases = isolation.after_run(run.claim.function, reuse=run.options.reuse_connections)
    return outcome_after_rollback(run, outcome, databases) if databases else outcome


def start_function(call: Callable[[Run], Outcome], run: Run) -> Outcome:
    """Call the function, unless the run is no longer allowed to start."""
    return call(run) if record_start(run) and try_mark_started(run) else HandedBack()


def should_start(run: Run, now: float) -> bool:
    """Whether the run should still start: its lease cannot have expired, and it is neither canceled nor abandoned."""
    return now <= run.lease_ends and not (run.stop_reasons and (run.canceled or run.abandoned))


def record_start(run: Run) -> bool:
    """Record the start in the database if the claim asks for that; see `Claim.must_record_start`.

    Returns False if the task has expired or was canceled, or if the lease has been lost.
    """
    return not run.claim.must_record_start or run.reporter.start(run)


def try_mark_started(run: Run) -> bool:
    """Mark the run as started, unless it was canceled, abandoned or lost its lease while its function was imported.

    The control loop may abandon a run while its function is being imported. It abandons the run before it reads
    `started`, while this function sets `started` before it reads `abandoned`. So at least one of them sees the other's
    change, and no function starts after its task has returned to the queue.
    """
    run.started = now = monotonic()
    if not should_start(run, now) or now > run.expires:
        run.started = None
        return False
    run.on_begin(run)
    return True
