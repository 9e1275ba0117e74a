"""Tracks a worker's runs from the moment they are claimed until their outcomes are stored in the database.

Only the control loop calls this module. Threads that run functions append ended runs to a queue and wake the loop.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from types import TracebackType
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.health.memory_limits import child_limits
from django_dhara.lifecycle import Claim, Ending
from django_dhara.run import announcements, execution, overdue, stacks
from django_dhara.run.async_executor import AsyncExecutor
from django_dhara.run.executors import Executor, PlainExecutor, ThreadExecutor
from django_dhara.run.signal_thread import SignalThread
from django_dhara.run.state import Reporter, Run
from django_dhara.run.suspects import SuspectProcess
from django_dhara.states import HandedBack, Outcome
from django_dhara.tasks import Task, registry
from django_dhara.telemetry import log_lines
from django_dhara.worker.claim.prefetch import Demand, Load, MixedClaimSizer, Prefetch
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.endings import Endings
from django_dhara.worker.held_suspects import HeldSuspects
from django_dhara.worker.lease.lease_backup import LeaseBackup
from django_dhara.worker.unknown_functions import UnknownFunctions

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend

#: A claimed task that has not started after this many seconds is requeued, because another worker may be idle.
STALE_SECONDS = 0.25
#: The worker stops claiming while this many outcomes are waiting to be written.
MAX_ENDINGS = 3000


def max_held_runs(options: Options) -> int:
    """Return the maximum number of runs that a worker can hold: slots, prefetched tasks and unwritten outcomes."""
    return options.slots + options.async_concurrency + 2 * options.max_prefetch + MAX_ENDINGS


class ClaimedRuns:
    """The runs of one worker and the executors that run them.

    Args:
        reporter: receives the progress, checkpoints and start reports of running functions.
        waker: the `Waker` that wakes the control loop.
        fail: called with a reason when the worker cannot run functions, or a thread that it needs has died.
    """

    def __init__(
        self,
        worker: UUID,
        backend: DharaBackend,
        options: Options,
        reporter: Reporter,
        *,
        waker: Waker,
        fail: Callable[[str], None],
    ) -> None:
        self._worker, self._backend, self._options = worker, backend, options
        self._reporter, self._waker, self._wake = reporter, waker, waker.wake
        #: The outcomes that the database has not accepted yet.
        self.endings = Endings()

        self._runs: dict[Run, None] = {}  # used as an ordered set; a Run is cheaper to hash than its UUID
        self._active: set[Run] = set()
        self._active_async: set[Run] = set()
        self._abandoned: set[Run] = set()
        self._suspended: list[Run] = []
        self._unknown = UnknownFunctions()
        self._logged_blocking_runs: set[Run] = set()
        self._logged_slow_receivers = False
        #: True if a timed-out function blocks the event loop, so that no other `async def` function can run here.
        self.is_stuck = False
        self._ended_runs: deque[tuple[Run, Outcome | None, announcements.HeldException | None, bool]] = deque()
        #: The exceptions of runs that have ended and are not settled yet.
        self._exceptions: dict[Run, announcements.HeldException] = {}

        self._prefetch = Prefetch(options.slots, options.max_prefetch, in_children=options.processes > 0)
        self._async_prefetch = Prefetch(options.async_concurrency, options.max_prefetch)
        self._claim_sizer = MixedClaimSizer()
        self._lease_backup = LeaseBackup(options, waker, max_held_runs(options))
        self._signal_thread = SignalThread(fail, reuse_connections=options.reuse_connections)
        self._loop = AsyncExecutor(max(options.async_concurrency, 1), self._on_ended, fail)
        self._plain = self._create_plain_executor(fail)
        new_process = partial(SuspectProcess, self._on_ended, wake=self._wake, fail=fail, **child_limits(options))
        self._suspects = HeldSuspects(options.max_suspects, new_process)

    def _create_plain_executor(self, fail: Callable[[str], None]) -> PlainExecutor:
        options, on_ended, submit_async = self._options, self._on_ended, self._loop.submit
        if not options.processes:
            return ThreadExecutor(options.concurrency, on_ended, submit_async, fail)
        from django_dhara.run.process_executor import ProcessExecutor

        limits = child_limits(options)
        return ProcessExecutor(options.processes, on_ended, submit_async, wake=self._wake, fail=fail, **limits)

    # -------------------------------------------------------------------------------------------------------- state

    @property
    def is_ready(self) -> bool:
        """Whether plain (non-async) functions can run yet. Child processes need a moment to start."""
        return self._plain.is_ready

    @property
    def slots(self) -> int:
        """How many plain functions can run concurrently right now."""
        return self._plain.slots

    @property
    def free_slots(self) -> int:
        """How many more functions could start immediately, whether they are plain or async."""
        coroutines = len(self._active_async)
        return min(self.slots - len(self._active) + coroutines, self._options.async_concurrency - coroutines)

    @property
    def children(self) -> list[int]:
        """The ids of the worker's child processes."""
        return [*self._plain.children, *self._suspects.children]

    @property
    def runs(self) -> list[Run]:
        """The runs whose leases must be renewed. This includes runs that have ended but are not settled yet."""
        return list(self._runs)

    @property
    def is_busy(self) -> bool:
        return bool(self._active)

    @property
    def _can_block_interpreter(self) -> bool:
        """Whether any function is running in this process, where it could block the interpreter."""
        return bool(self._active_async if self._options.processes else self._active)

    @property
    def has_ended_runs(self) -> bool:
        return bool(self._ended_runs)

    @property
    def is_urgent(self) -> bool:
        """Whether the control loop should process ended runs now, rather than when it next writes outcomes.

        This is true if no write is scheduled, or if there is capacity for another claim. If every ended run woke the
        loop, the loop and the executor threads would have to wait for each other after each task.
        """
        ended_count = len(self._ended_runs)
        threshold = self._prefetch.refill_threshold
        threshold += self._async_prefetch.refill_threshold if self._active_async else 0
        return ended_count > 0 and (not self.endings or len(self._active) - ended_count <= threshold)

    @property
    def backlog_rate(self) -> float:
        """How many runs are expected to end each second, or 0 unless claimed runs are waiting for a slot."""
        pairs = (self._plain, self._prefetch), (self._loop, self._async_prefetch)
        return sum(prefetch.runs_per_second for executor, prefetch in pairs if executor.oldest() is not None)

    @property
    def running(self) -> int:
        return len(self._active)

    @property
    def abandoned(self) -> int:
        """The number of timed-out functions that are still running. Each occupies a thread until it returns."""
        return len(self._abandoned)

    def load(self) -> Load:
        """Return the worker's current run counts, for the metrics. Safe to call from any thread."""
        active_runs = list(self._active)
        return Load(
            running=sum(run.started is not None for run in active_runs),
            waiting=sum(run.started is None for run in active_runs),
            ended=len(self.endings),
            abandoned=len(self._abandoned),
            receivers=self._signal_thread.waiting,
        )

    def find(self, task: UUID, lease: int) -> Run | None:
        return next((run for run in self._runs if run.key == (task, lease)), None)

    def to_renew(self, before: float) -> list[Run]:
        """Return the runs whose leases expire before the given monotonic time."""
        return [run for run in self._runs if run.lease_ends < before and not run.is_hopeless]

    # ------------------------------------------------------------------------------------------------ claiming

    def demand(self, at_most: int | None) -> Demand:
        """Return how many tasks to claim now, and of which kinds.

        If there is capacity for only one kind of function (plain or async), the other kind is excluded. Such a claim
        has to scan past all excluded tasks, so it is skipped if a slot for the excluded kind will soon be free.
        """
        plain_capacity = (
            self._prefetch.free_capacity(len(self._active) - len(self._active_async)) if self._plain.is_ready else 0
        )
        async_capacity = self._async_prefetch.free_capacity(len(self._active_async))
        limit, excluded_paths, kinds = self._claim_sizer.choose(plain_capacity, async_capacity)
        wait_for_plain = not plain_capacity and self._prefetch.has_capacity_soon
        wait_for_async = not async_capacity and self._async_prefetch.has_capacity_soon
        if wait_for_plain or wait_for_async or self._signal_thread.is_full or len(self.endings) >= MAX_ENDINGS:
            limit = 0
        if at_most is not None:
            limit = min(limit, at_most)
        return self._suspects.demand(limit, [*self._unknown.paths(), *excluded_paths], kinds)

    def take(self, claims: Iterable[Claim], lease_ends: float) -> None:
        """Add claimed tasks and start them as soon as an executor has a free slot."""
        shared_args = (self._worker, type(self._backend), self._backend.alias, self._options, self._reporter)
        on_begin, now = self._lease_backup.add, monotonic()
        runs = [Run(claim, *shared_args, lease_ends, on_begin, now) for claim in claims]
        coroutines = {run for run in runs if run.claim.function in registry.async_paths}
        suspects = [run for run in runs if run.claim.lost and run.claim.is_suspect]
        self._claim_sizer.record_claim(len(coroutines), len(runs))
        size = sum([len(run.claim.payload or "") for run in runs])  # deleted rows have no payload
        for prefetch in (self._prefetch, self._async_prefetch):
            prefetch.record_claim(len(runs), size)
        self._runs |= dict.fromkeys(runs)
        self._active.update(runs)
        self._active_async |= coroutines
        for run in suspects:  # with PROCESSES, plain functions already run in child processes
            self._suspects.add(run, needs_child=not self._options.processes or run in coroutines)
        if self._can_block_interpreter:
            self._lease_backup.start()
        submit = self._submit if coroutines or suspects else self._plain.submit
        for run in runs:
            submit(run)

    def _submit(self, run: Run) -> None:
        self._get_executor(run).submit(run)

    def _get_executor(self, run: Run) -> Executor:
        """Return the executor that the run is assigned to."""
        default_executor = self._loop if run in self._active_async or run.is_async else self._plain
        return self._suspects.get_child_executor(run) or default_executor

    def _take_unstarted_runs(self) -> list[Run]:
        return [*self._plain.take_back(), *self._loop.take_back(), *self._suspects.take_back()]

    # ------------------------------------------------------------------------------------------------ ending

    def _on_ended(self, run: Run) -> None:
        exception = None if run.exception is None else announcements.HeldException(run.exception)
        run.exception = None
        self._ended_runs.append((run, run.outcome, exception, False))
        if self._waker.is_asleep and self.is_urgent:
            self._wake()

    def collect_ended_runs(self) -> None:
        """Process the runs that have ended since the last call."""
        self._lease_backup.record_iteration()
        while self._ended_runs:
            run, outcome, exception, is_timeout = self._ended_runs.popleft()
            if not is_timeout:
                self._abandoned.discard(run)
            is_accepted = not run.lost and run in self._active and (is_timeout or not run.abandoned)
            if is_accepted and exception is not None:
                self._exceptions[run] = exception
            elif exception is not None:
                self.run_on_signal_thread(exception.forget)
            if run.lost:
                self._close_run(run)
                self._lease_backup.drop(run)  # the function may have started just as the lease was lost
            elif outcome is not None and is_accepted:
                self._record_outcome(run, outcome)
        self._plain.are_brief = self._prefetch.is_brief
        self._async_prefetch.slots = min(self._loop.slots, self._options.async_concurrency)

    def _record_outcome(self, run: Run, outcome: Outcome) -> None:
        if run not in self._active:
            return
        if (seconds := run.seconds) is not None:
            # The run has also used its slot while its start was being recorded.
            waited = run.started - run.picked if run.claim.can_expire and run.started and run.picked else 0.0
            (self._async_prefetch if run in self._active_async else self._prefetch).record_duration(seconds + waited)
        self._close_run(run)
        if run.unknown:
            self._unknown.add(run.claim.function, self._exceptions[run].exception)
        seconds = None if isinstance(outcome, HandedBack) else seconds
        self.endings.add(run, Ending(run.claim.id, run.claim.lease, outcome, seconds, monotonic()))

    def _close_run(self, run: Run) -> None:
        self._active.discard(run)
        self._active_async.discard(run)
        self._suspects.end(run)
        self._logged_blocking_runs.discard(run)

    def forget(self, run: Run) -> Ending:
        """Stop tracking a run whose outcome the database has accepted or rejected, and return that outcome."""
        self._drop(run)
        return self.endings.take(run)

    def _drop(self, run: Run) -> None:
        self._runs.pop(run, None)
        self._suspects.drop(run)
        self._lease_backup.drop(run)

    def pop_exception(self, run: Run) -> announcements.HeldException | None:
        """Remove and return the run's exception. The caller must then have the signal thread call `forget()` on it."""
        return self._exceptions.pop(run, None)

    def lose(self, run: Run) -> None:
        """Handle a lost lease: ask the function to stop, and discard its outcome."""
        run.lost = run.canceled = True
        self._drop(run)
        self.endings.pop(run, None)
        if run in self._suspended:
            self._suspended.remove(run)
            self._close_run(run)
        self._stop_function(run)

    def cancel(self, run: Run) -> None:
        """Ask the function of a canceled task to stop."""
        run.canceled = True
        self._stop_function(run)

    def _stop_function(self, run: Run) -> None:
        if self._get_executor(run) is self._loop:
            self._loop.stop(run)

    # ------------------------------------------------------------------------------------------------------- checks

    def show_stack(self, run: Run, callback: stacks.AnswerCallback) -> None:
        """Request the current stack of the run's function. It is passed to `callback`, possibly later."""
        if run in self.endings or run.outcome is not None:
            callback(stacks.ENDED)
        elif run.picked is None:
            callback(stacks.WAITS)
        else:
            self._get_executor(run).show_stack(run, callback)

    def check(self, now: float) -> None:
        """Check for timeouts, tasks that have waited too long to start, and functions that block the event loop."""
        for run in list(self._active):
            started_at = run.picked if run.started is None else run.started
            if started_at is not None and not run.abandoned and now - started_at > run.timeout:
                self._time_out(run)
        self._check_waiting(self._plain, self._prefetch, now)
        self._check_waiting(self._loop, self._async_prefetch, now)
        for run in () if self._suspended else self._suspects.check(now):  # a suspended run would look like a crash
            self._submit(run)
        self._check_receivers()
        self._check_event_loop()
        if self._can_block_interpreter:
            self._lease_backup.start()

    def _check_waiting(self, executor: Executor, prefetch: Prefetch, now: float) -> None:
        oldest_run = executor.oldest()
        if oldest_run is not None and now - oldest_run.taken > STALE_SECONDS:
            prefetch.stalled()
            self._requeue(executor.take_back())

    def _time_out(self, run: Run) -> None:
        run.abandoned = True
        executor = self._get_executor(run)
        traceback = executor.place(run)
        if not executor.replace(run):
            self._abandoned.add(run)
        if run.lost:
            run.is_superseded = True  # another run of the task may have started; see `run/overdue.py`
            self._close_run(run)
        elif isinstance(run.task, Task) and run.task.backoff is not None:
            self._signal_thread.submit(
                partial(self._build_timeout_outcome, run, traceback)  # a custom backoff runs user code
            )
        else:
            stacks.run_in_thread(partial(self._build_timeout_outcome, run, traceback))

    def _build_timeout_outcome(self, run: Run, traceback: TracebackType | None) -> None:
        outcome, error = execution.time_out(run, traceback)
        overdue.supersede_if_retried(run, outcome)
        self._ended_runs.append((run, outcome, announcements.HeldException(error), True))
        self._wake()

    def _check_receivers(self) -> None:
        if self._signal_thread.is_full and not self._logged_slow_receivers:
            log_lines.RECEIVERS_SLOW.log_throttled("", count=self._signal_thread.FULL)
        self._logged_slow_receivers = self._signal_thread.is_full

    def _check_event_loop(self) -> None:
        blocker = self._loop.blocked_by()
        if blocker is None:
            return
        run, seconds = blocker
        self.is_stuck = run.abandoned
        if run not in self._logged_blocking_runs:
            self._logged_blocking_runs.add(run)
            log_fields = {"function": run.claim.function, "task_id": run.claim.id, "queue": run.claim.queue}
            log_lines.LOOP_BLOCKED.log_throttled(run.claim.function, duration=seconds, **log_fields)

    def _requeue(self, runs: Iterable[Run]) -> None:
        for run in runs:
            self._record_outcome(run, HandedBack())

    # ------------------------------------------------------------------------------------------------ stopping

    def suspend(self) -> None:
        """Handle a database outage: stop starting runs, and mark all leases as at risk."""
        self._suspended += self._take_unstarted_runs()
        for run in self._runs:
            run.at_risk = True

    def resume(self) -> None:
        """Requeue the runs that were suspended during an outage, since they may have been canceled or paused by now."""
        runs, self._suspended = self._suspended, []
        self._requeue(runs)

    def drain(self) -> None:
        """Requeue the tasks that have not started, and notify running functions that the worker is stopping."""
        suspended_runs, self._suspended = self._suspended, []
        self._requeue([*suspended_runs, *self._take_unstarted_runs()])
        for run in self._active:
            run.stopping = True

    def release(self) -> None:
        """Requeue all tasks. Running functions are interrupted, and any outcome they return later is ignored."""
        self.drain()
        for run in list(self._active):
            executor = self._get_executor(run)
            run.abandoned = True  # must be set before `started` is read; see `executors.try_mark_started`
            if run.lost:
                self._close_run(run)
            else:
                self._record_outcome(run, HandedBack() if run.started is None else execution.interrupt(run))
            executor.stop(run)

    def run_on_signal_thread(self, *calls: Callable[[], Any]) -> None:
        """Schedule these calls on the thread that runs signal receivers; see `run/announcements.py`."""
        for call in calls:
            self._signal_thread.submit(call)

    def is_signal_thread_alive(self) -> bool:
        """Return whether the thread that runs signal receivers is alive."""
        return self._signal_thread.is_alive

    def close(self) -> None:
        """Stop the executors' threads, except those that are stuck in a function."""
        self._lease_backup.close()
        self._suspects.close()
        self._plain.close()
        self._loop.close()
        self._signal_thread.close(timeout=2.0)
