"""The pool of child processes, in which functions can be killed and cannot block the worker's interpreter.

A child is never a fork of the running worker, whose connections, locks and threads would be in an arbitrary state; see
`child_starter.py`. For each child, a thread in the worker sends it runs and waits for their outcomes. Functions that
are known to be short are sent in batches (see `child_gate.py`). The control loop works the same way as with threads,
and never waits for a child.

A function that times out is killed along with its child. A canceled function gets a CancelledError, and is killed if it
is still running after CANCEL_SECONDS. If a child crashes, only the task that it was running uses up an attempt.

The pool has PROCESSES regular children, which run synchronous functions. It starts *extra* children for suspects (tasks
that may have killed a worker) that would otherwise run in the worker's own process. These run coroutines too, and exit
when they have not been needed for a while. One more extra child is lent to `shared_child.py`.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from math import inf
from pathlib import Path
from queue import Empty
from time import monotonic, sleep
from types import TracebackType

from django.core.exceptions import ImproperlyConfigured

from django_dhara.run import execution
from django_dhara.run.connections import isolation
from django_dhara.run.host import stacks
from django_dhara.run.processes.child_process import ChildProcess
from django_dhara.run.processes.child_starter import ChildStarter
from django_dhara.run.processes.sent_run import HALT_SECONDS
from django_dhara.run.state import Run
from django_dhara.run.stops import Place
from django_dhara.run.threads.executors import (
    DoneCallback,
    FailCallback,
    PlainExecutor,
    should_start,
    start_function,
    start_thread,
    try_mark_started,
)
from django_dhara.states import HandedBack, Outcome
from django_dhara.telemetry import log_lines

#: How often a thread checks whether its idle child is alive.
IDLE_TICK_SECONDS = 1.0
#: If a child process is not ready after this many seconds, the delay is logged and the child stops counting toward the
#: worker's capacity.
LATE_SECONDS = 5.0
#: The worker stops after this many consecutive failures to start a child. The pause between attempts grows with each
#: failure.
MAX_FAILURES, PAUSE_SECONDS = 5, 0.5
#: How long idle children are given to exit before they are killed. They give up sooner; see `child_main.STOP_SECONDS`.
CLOSE_SECONDS = 12.0
#: The runs of a batch are expected to take at most this many seconds together, and there are at most this many of them.
EXPECTED_BATCH_SECONDS, MAX_BATCH_RUNS = 0.06, 50
#: Only runs with at least this timeout, in seconds, and with at most this many bytes of arguments are sent in batches.
MIN_BATCH_TIMEOUT, MAX_BATCH_PAYLOAD = 1.0, 20_000
#: An extra child has this many seconds to become ready, and exits if it has not been needed for this many.
EXTRA_START_SECONDS, EXTRA_IDLE_SECONDS = 20.0, 60.0
#: After an extra child has failed to start, no other is started for this many seconds.
FALLBACK_SECONDS = 60.0

_NO_SETTINGS = "PROCESSES requires DJANGO_SETTINGS_MODULE, because child processes cannot use settings.configure()."


class ProcessExecutor(PlainExecutor):
    """Runs functions in child processes.

    Args:
        size: the number of regular children.
        done, pass_on: see `PlainExecutor`.
        wake: a callback that wakes the control loop when a child is ready.
        fail: called with a reason if child processes fail to start, or if a thread that serves one has crashed.
        max_tasks: a child is replaced after this many runs, or never if this is 0.
        is_too_large: called with a child's process id between runs. The child is replaced if this returns True.

    Raises:
        ImproperlyConfigured: a child has no way of loading the settings.
    """

    location = Place.CHILD

    def __init__(
        self,
        size: int,
        done: DoneCallback,
        pass_on: DoneCallback,
        *,
        wake: Callable[[], None],
        fail: FailCallback,
        max_tasks: int = 0,
        is_too_large: Callable[[int], bool] | None = None,
        starter: ChildStarter,
    ) -> None:
        self.starter = starter
        if size and not self.starter.can_start:
            raise ImproperlyConfigured(_NO_SETTINGS)
        super().__init__(size, done, pass_on, fail)
        self._on_ready = wake
        self._max_tasks, self._is_too_large = max_tasks, is_too_large
        #: The working directory for new child processes. It is saved at startup, because an async task function may
        #: later change the worker's directory.
        self._working_directory = _current_directory()
        self._closed = False
        #: Maps each child that is ready to whether it is an extra one.
        self._children: dict[ChildProcess, bool] = {}
        #: The children that have been told to exit.
        self._retiring: set[ChildProcess] = set()
        #: Maps each thread that is currently starting a regular child to the time at which it began.
        self._starting_since: dict[int, float] = {}
        #: Maps each run whose function is being imported to whether its child is an extra one.
        self._importing: dict[Run, bool] = {}
        #: The runs that were abandoned because the import took too long.
        self._abandoned_imports: set[Run] = set()
        self._lock = threading.Lock()
        #: The moving average of each function's duration in seconds.
        self._durations: dict[str, float] = {}
        #: The suspects that wait for an extra child. The condition guards them and `extra_slots`.
        self._suspects: deque[Run] = deque()
        self._suspects_changed = threading.Condition()
        #: How many extra children are running or starting.
        self.extra_slots = 0
        #: For each number of extra children, when that many were last needed at once.
        self._needed_at: dict[int, float] = {}
        self._fallback_until, self._is_lending = 0.0, False
        for _ in range(size):
            self._start_thread(is_extra=False)

    @property
    def is_ready(self) -> bool:
        return not all(list(self._children.values()))

    @property
    def slots(self) -> int:
        """The number of regular children. A child that is being replaced counts too, unless that is taking too long."""
        cutoff = monotonic() - LATE_SECONDS
        return max(self.size - sum(started_at < cutoff for started_at in list(self._starting_since.values())), 0)

    @property
    def children(self) -> list[int]:
        return [child.pid for child in list(self._children)]

    def take_back(self) -> list[Run]:
        return [run for child in list(self._children) for run in child.take_back()] + super().take_back()

    def time_out(self, run: Run) -> bool:
        """Leave a timed-out run to the thread that serves its child, which kills the child and starts a new one.

        A function is first imported in the worker's own process. If the run times out during that import, its thread is
        abandoned and replaced instead.
        """
        with self._lock:
            if (is_extra := self._importing.get(run)) is not None:
                self._abandoned_imports.add(run)
                self._start_thread(is_extra=is_extra)
                return False
        return True

    def wait_until_stopped(self, run: Run) -> None:
        """Kill the child if its own thread does not, for example because that thread is storing a checkpoint."""
        deadline = monotonic() + HALT_SECONDS
        while run.outcome is None and monotonic() < deadline:
            sleep(0.01)
        self.stop(run)

    def stop(self, run: Run) -> None:
        for child in list(self._children):
            child.kill(run)

    def show_stack(self, run: Run, callback: stacks.AnswerCallback) -> None:
        """Request the stack of the run's child process, and pass it to the given callback.

        While the function is still being imported, the stack of the importing thread is used instead.
        """
        if run in self._importing:
            stacks.request_stack(callback, lambda: self._describe_stack(run, Place.THREAD))
        elif not any(child.request_stack(run, callback) for child in list(self._children)):
            callback(stacks.ENDED)

    def get_traceback(self, run: Run) -> TracebackType | None:
        """Return a traceback only while the function is being imported.

        After that, the child sends its stack shortly before the timeout; see `SentRun.send_changes()`.
        """
        return super().get_traceback(run) if run in self._importing else None

    def close(self, seconds_left: Callable[[], float] = lambda: inf) -> None:
        """Let idle children exit normally while there is time, and kill those that are busy or still starting."""
        self._closed = True
        super().close()
        self.starter.close()
        children, began = {*self._children, *self._retiring}, monotonic()
        for child in children:
            child.close()
        for child in children:
            while child.is_alive and monotonic() < began + CLOSE_SECONDS and seconds_left() > 0:
                sleep(0.01)
            if child.is_alive:
                log_lines.CHILD_STOP_CUT_OFF.log(child=child.pid, seconds=round(monotonic() - began, 1))
            child.end(0.0)
        self.starter.unload()

    def _start_thread(self, *, is_extra: bool) -> None:
        start_thread("dhara-child", partial(self._serve, is_extra=is_extra), self._fail)

    def _serve(self, *, is_extra: bool) -> None:
        keep_running = True
        while keep_running and (child := self._new_extra_child() if is_extra else self._new_regular_child()):
            with self._using(child, is_extra=is_extra):
                keep_running = self._serve_suspects(child) if is_extra else self._serve_child(child)
            self._rest()
        self._unload_if_unused()

    @contextmanager
    def _using(self, child: ChildProcess, *, is_extra: bool) -> Iterator[None]:
        self._children[child] = is_extra
        self.starter.starting.discard(child)
        self._on_ready()
        yield
        self._retiring.add(child)
        del self._children[child]
        child.close()
        child.end(CLOSE_SECONDS)
        self._retiring.discard(child)

    def _unload_if_unused(self) -> None:
        """A worker with threads keeps a preloaded process only while it has children."""
        if not (self.size or self.extra_slots or self._is_lending or self._retiring):
            self.starter.unload()

    def _serve_child(self, child: ChildProcess) -> bool:
        """Send runs to the child for as long as it can accept them. Return False if this thread should exit."""
        while self.can_take_run(child) and not self._must_rest():
            if not self._waiting:
                with suppress(Empty):
                    if not self._wakeups.get(timeout=IDLE_TICK_SECONDS):
                        return False
            elif batch := self._next_batch(child):
                self._serve_batch(child, batch)
            elif (run := self._next()) is not None and not self._serve_one(child, run):
                return False
        self._wake_one()  # this thread may have been woken for a run that its child can no longer take
        return True

    def _wake_one(self) -> None:
        if self._wakeups.qsize() < self.size:  # busy threads take further runs without being woken
            self._wakeups.put(True)

    def can_take_run(self, child: ChildProcess) -> bool:
        if not (child.is_alive and child.is_usable) or 0 < self._max_tasks <= child.tasks:
            return False
        # A new child always gets one run. Otherwise, a limit below its initial size would keep all tasks from starting.
        return not (self._is_too_large and child.tasks and self._is_too_large(child.pid))

    def _serve_one(self, child: ChildProcess, run: Run) -> bool:
        self._importing[run] = is_extra = self._children[child]
        start: Callable[..., Outcome | None] = start_function if is_extra else self._start
        self._process_run(run, partial(start, partial(self._run_in_child, child)))
        isolation.close_all()  # importing the function or calling its backoff policy may have opened connections
        with self._lock:
            self._importing.pop(run, None)
            was_abandoned = run in self._abandoned_imports
            self._abandoned_imports.discard(run)
        return not was_abandoned

    def _run_in_child(self, child: ChildProcess, run: Run) -> Outcome:
        self._importing.pop(run, None)
        outcome = child.perform(run)
        self._record_duration(run)
        return outcome

    def _record_duration(self, run: Run) -> None:
        if (seconds := run.seconds) is not None and not run.unknown:
            mean = self._durations.get(run.claim.function, seconds)
            self._durations[run.claim.function] = mean + (seconds - mean) * 0.25

    def _next_batch(self, child: ChildProcess) -> list[Run]:
        """Remove and return the short runs at the front of the queue, but leave the other children their share."""
        size = min(len(self._waiting) // self.size + 1, MAX_BATCH_RUNS)
        if self._max_tasks:
            size = min(size, self._max_tasks - child.tasks)
        batch: list[Run] = []
        seconds_left, now = EXPECTED_BATCH_SECONDS, monotonic()
        while size > max(len(batch), 1) and (run := self._next()) is not None:
            seconds_left -= self._durations.get(run.claim.function, inf)
            if seconds_left < 0 or not _prepare_for_batch(run, now):
                self._waiting.appendleft(run)
                self._wake_one()  # another thread may have found the queue empty in the meantime
                break
            batch.append(run)
        return batch

    def _serve_batch(self, child: ChildProcess, runs: list[Run]) -> None:
        runs[0].picked = monotonic()
        if not try_mark_started(runs[0]):
            self._put_back(runs)
            return
        for run, outcome in child.perform_batch(runs, self._put_back):
            run.outcome = outcome
            self._record_duration(run)
            self._done(run)

    def _put_back(self, runs: list[Run]) -> None:
        """Return unstarted runs to the front of the queue, or to the database if the worker is stopping."""
        for run in reversed(runs):
            if run.stopping:
                run.outcome = HandedBack()
                self._done(run)
            else:
                run.picked = None
                self._waiting.appendleft(run)
                self._wake_one()

    def _new_regular_child(self) -> ChildProcess | None:
        self._starting_since[threading.get_ident()] = monotonic()
        if child := self._new_child(inf, self._fail):
            del self._starting_since[threading.get_ident()]
        return child

    def _new_child(self, deadline: float, on_failure: FailCallback) -> ChildProcess | None:
        """Start a child. Returns None if the worker is stopping or no child can be started."""
        reason = ""
        for failures in range(MAX_FAILURES):
            sleep(PAUSE_SECONDS * failures)
            if self._closed:
                return None
            try:
                return self.starter.start(self._working_directory, deadline - monotonic())
            except OSError as error:  # also if memory, file descriptors or processes have run out
                reason = str(error)
            if monotonic() >= deadline:
                break
        if not self._closed:
            on_failure(f"child processes failed to start: {reason}")
        return None

    # --------------------------------------------------------------------------------------------------- extra children

    def submit_suspect(self, run: Run, children: int = 1) -> bool:
        """Execute the run in one of at least this many extra children. Return False if they cannot be started."""
        with self._suspects_changed:
            if has_child := self.start_extra_children(children):
                self._suspects.append(run)
                self._suspects_changed.notify_all()
            return has_child

    def start_extra_children(self, count: int) -> bool:
        may_start = self.may_start_extra_children()
        with self._suspects_changed:
            self._needed_at |= dict.fromkeys(range(1, count + 1), monotonic())
            while self.extra_slots < count and may_start:
                self._start_thread(is_extra=True)
                self.extra_slots += 1
            return self.extra_slots >= count

    @property
    def has_given_up(self) -> bool:
        """Whether an extra child has recently failed to start."""
        return monotonic() < self._fallback_until

    def may_start_extra_children(self) -> bool:
        if not self.starter.can_start:
            self._give_up_on_extra_children(_NO_SETTINGS)
        return not self.has_given_up

    def lend_extra_child(self, use: Callable[[ChildProcess], None]) -> bool:
        """Start one more extra child, pass it to `use`, and then end it. Return False if it could not be started."""
        self._is_lending = True
        if child := self._new_child(monotonic() + EXTRA_START_SECONDS, self._give_up_on_extra_children):
            with self._using(child, is_extra=True):
                use(child)
        self._is_lending = False
        self._unload_if_unused()
        return child is not None

    def take_back_suspects(self, at_most: int) -> list[Run]:
        """Remove and return the suspects that were submitted last, if they have not started."""
        with self._suspects_changed:
            return [self._suspects.pop() for _ in range(min(at_most, len(self._suspects)))]

    def _new_extra_child(self) -> ChildProcess | None:
        child = self._new_child(monotonic() + EXTRA_START_SECONDS, self._give_up_on_extra_children)
        if child is None:
            with self._suspects_changed:
                self.extra_slots -= 1
        return child

    def _give_up_on_extra_children(self, reason: str) -> None:
        self._fallback_until = monotonic() + FALLBACK_SECONDS
        log_lines.SUSPECTS_TOGETHER.log_throttled("", reason=reason)

    def _serve_suspects(self, child: ChildProcess) -> bool:
        """Like `_serve_child`, for an extra child."""
        while self.can_take_run(child):
            with self._suspects_changed:
                if self._suspects:
                    run = self._suspects.popleft()
                elif self._closed or monotonic() - self._needed_at[self.extra_slots] > EXTRA_IDLE_SECONDS:
                    self.extra_slots -= 1
                    return False
                else:
                    self._suspects_changed.wait(IDLE_TICK_SECONDS)
                    continue
            if not self._serve_one(child, run):
                return False
        return True


def _prepare_for_batch(run: Run, now: float) -> bool:
    """Find the run's function, which has been imported before, and return whether the run may be part of a batch.

    The worker learns about the start and end of such runs a little late. That rules out tasks whose start is
    recorded, and very short timeouts.
    """
    claim = run.claim
    return (
        should_start(run, now)
        and not (claim.must_record_start or claim.lost)
        and not (claim.is_expired or claim.is_paused or run.stopping)
        and len(claim.payload or "") <= MAX_BATCH_PAYLOAD
        and (execution.find(run) or execution.decode(run)) is None
        and not run.is_async
        and run.survives_loss
        and run.timeout >= MIN_BATCH_TIMEOUT
    )


def _current_directory() -> str | None:
    try:
        return str(Path.cwd())
    except OSError:  # the directory was deleted
        return None
