"""The table of a worker's runs, from their claims until their outcomes are stored.

Each run has a `Phase`, and any number of reasons to stop (`Stop`). Only `ClaimedRuns` changes them, and only on the
control loop. `run/stops.py` says what follows from each reason. A thread whose function has ended appends the run to a
queue, and wakes the loop.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable
from enum import StrEnum
from functools import partial
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.errors import TaskTimeout
from django_dhara.lifecycle import Claim, Ending
from django_dhara.logs import warn
from django_dhara.run import cutoff, execution, stops
from django_dhara.run.announcements import HeldException, clear_locals
from django_dhara.run.host import background, stacks
from django_dhara.run.processes.child_starter import ChildStarter
from django_dhara.run.state import Refusal, Reporter, Run
from django_dhara.run.stops import Place, Stop
from django_dhara.run.threads import timeouts
from django_dhara.states import Discarded, Failed, HandedBack, Outcome, TimedOut
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.floods import Floods
from django_dhara.telemetry.task_warnings import WarningKind
from django_dhara.worker.claim.prefetch import Demand, Load, UnknownFunctions
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.dispatcher import Dispatcher
from django_dhara.worker.lease.lease_backup import LeaseBackup

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend

#: The worker stops claiming while this many outcomes are waiting to be written.
MAX_ENDINGS = 3000


class Phase(StrEnum):
    #: An executor has the run. It waits for a slot until `run.picked` is set, and then its function runs.
    ACTIVE = "active"
    #: The run had not started when an outage began. It is handed back when the outage ends.
    SUSPENDED = "suspended"
    #: The function has exceeded its timeout, and another thread is building the outcome.
    OVERDUE = "overdue"
    #: The lease is lost, so nothing will be written. The function keeps its slot until it ends or times out.
    LOST = "lost"
    #: The run has an outcome, which waits to be written. The lease is still renewed.
    ENDED = "ended"
    #: The run has left the table.
    DONE = "done"


NEXT_PHASES = {
    Phase.ACTIVE: {Phase.ENDED, Phase.SUSPENDED, Phase.OVERDUE, Phase.LOST},
    Phase.SUSPENDED: {Phase.ENDED, Phase.DONE},
    Phase.OVERDUE: {Phase.ENDED, Phase.LOST},
    Phase.LOST: {Phase.DONE},
    Phase.ENDED: {Phase.DONE},
    Phase.DONE: set(),
}
#: The phases in which a run counts toward the worker's capacity, and those in which it holds its lease.
WITH_SLOT = {Phase.ACTIVE, Phase.SUSPENDED, Phase.OVERDUE, Phase.LOST}
WITH_LEASE = {Phase.ACTIVE, Phase.SUSPENDED, Phase.OVERDUE, Phase.ENDED}


class IllegalTransition(RuntimeError):
    """A bug in the worker. It exits, and hands back or interrupts its runs."""


class RunOrigin(NamedTuple):
    """The values that all runs of a worker share."""

    worker: UUID
    backend: type
    alias: str
    options: Options


class ClaimedRuns:
    """The runs of one worker.

    Args:
        reporter: receives the progress, checkpoints and start reports of running functions.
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
        starter: ChildStarter | None = None,
    ) -> None:
        self.origin = RunOrigin(worker, type(backend), backend.alias, options)
        self._run_arguments, self._options, self._waker = (*self.origin, reporter), options, waker
        self._phases: dict[Run, Phase] = {}
        #: How many runs have ever entered the table.
        self.total = 0
        #: The errors of recent runs. Only the signal thread uses them.
        self.floods = Floods()
        #: The outcomes and exceptions of the ENDED runs.
        self.endings = Endings()
        self._exceptions: dict[Run, HeldException] = {}
        #: The outcomes that other threads have reported. Each is written only if its run is still in the given phase.
        self._inbox: deque[tuple[Run, Phase, Outcome | None, HeldException | None]] = deque()
        #: The timed-out runs whose functions go on, with the time from which each counts. They may have left the table.
        self._unstopped: dict[Run, float] = {}
        self._unknown = UnknownFunctions()
        #: How many runs may have a slot while the worker is at a connection limit; see `Prober`.
        self.limit: int | None = None
        # A run has a slot, is prefetched, or has an outcome that is not written yet.
        max_held_runs = options.slots + options.async_concurrency + 2 * options.max_prefetch + MAX_ENDINGS
        self._lease_backup = LeaseBackup(options, waker, max_held_runs)
        self.dispatcher = Dispatcher(options, self._on_ended, waker.wake, fail, starter)

    def phase_of(self, run: Run) -> Phase:
        return self._phases.get(run, Phase.DONE)

    def _in_phase(self, *phases: Phase) -> list[Run]:
        return [run for run, phase in self._phases.copy().items() if phase in phases]

    def _move(self, run: Run, new: Phase) -> None:
        old = self._phases.get(run, Phase.DONE)
        if new not in NEXT_PHASES[old]:
            raise IllegalTransition(f"The run of task {run.claim.id} cannot go from {old} to {new}.")
        if new is Phase.DONE:
            del self._phases[run]
        else:
            self._phases[run] = new
        if old in WITH_SLOT and new not in WITH_SLOT:
            self.dispatcher.free_slot(run)
        if new not in WITH_LEASE:  # after LOST too, since the function may have started just as the lease was lost
            self.dispatcher.suspects.drop(run)
            self._lease_backup.drop(run)

    # --------------------------------------------------------------------------------------------------- the usual path

    def demand(self, at_most: int | None) -> Demand:
        """Return how many tasks to claim now, and of which kinds."""
        if self.limit is not None:
            at_most = min(max(self.limit - self.running, 0), self.limit if at_most is None else at_most)
        return self.dispatcher.demand(0 if len(self.endings) >= MAX_ENDINGS else at_most, self._unknown.paths())

    def take(self, claims: Iterable[Claim], lease_ends: float, *, may_start: bool = True) -> None:
        """new -> active. Start each claimed task as soon as an executor has a free slot, or else hand it back."""
        on_begin, now = self._lease_backup.add, monotonic()
        runs = [Run(claim, *self._run_arguments, lease_ends, on_begin, now) for claim in claims]
        self._phases |= dict.fromkeys(runs, Phase.ACTIVE)
        self.total += len(runs)
        self.dispatcher.add(runs)
        if not may_start:
            self._hand_back(runs)
            return
        if self.dispatcher.can_block_interpreter:
            self._lease_backup.start()
        self.dispatcher.start(runs)

    def set_limit(self, limit: int | None) -> None:
        """Run at most this many functions at once, plain and async together. None restores the configured numbers."""
        self.limit = limit
        self.dispatcher.limit_slots(limit)

    def _on_ended(self, run: Run) -> None:
        """Called by an executor, on its own thread."""
        if run.exception is not None and run.secrets:
            clear_locals(run.exception)  # error reports would show them
        exception = None if run.exception is None else HeldException(run.exception)
        run.exception = None
        self._inbox.append((run, Phase.ACTIVE, run.outcome, exception))
        if self._waker.is_asleep and self.is_urgent:
            self._waker.wake()

    def collect_ended_runs(self) -> None:
        """Process the outcomes that other threads have reported since the last call."""
        self._lease_backup.record_iteration()
        while self._inbox:
            run, expected_phase, outcome, exception = self._inbox.popleft()
            phase, is_interrupted = self.phase_of(run), Stop.INTERRUPTED in run.stop_reasons
            if expected_phase is Phase.ACTIVE:
                self._unstopped.pop(run, None)
            if exception is not None:
                self._keep_exception(run, exception, is_needed=phase is expected_phase and not is_interrupted)
            if outcome is not None and phase in (expected_phase, Phase.LOST):
                self._end(run, _interruption(run) if is_interrupted else outcome)
        self.dispatcher.share_estimates()

    def _keep_exception(self, run: Run, exception: HeldException, *, is_needed: bool) -> None:
        if not is_needed:
            self.run_on_signal_thread(exception.forget)
            return
        self._exceptions[run] = exception
        if run.unknown:
            self._unknown.add(run.claim.function, exception.exception)

    def _end(self, run: Run, outcome: Outcome) -> None:
        """active, suspended or overdue -> ended; lost -> done."""
        if Stop.LEASE_LOST in run.stop_reasons:
            self._move(run, Phase.DONE)
            return
        if (seconds := run.seconds) is not None:
            self.dispatcher.record_duration(run, seconds)
        self._move(run, Phase.ENDED)
        seconds = None if isinstance(outcome, HandedBack) else seconds
        self.endings.add(run, Ending(run.claim.id, run.claim.lease, outcome, seconds, monotonic()))

    def _hand_back(self, runs: Iterable[Run]) -> None:
        for run in runs:
            if run.abandoned:  # a coroutine that timed out during its import has an outcome already
                self._unstopped.pop(run, None)
            else:
                self._end(run, HandedBack())

    def forget(self, run: Run) -> Ending:
        """ended -> done. Return the outcome, which the database has accepted or rejected."""
        self._move(run, Phase.DONE)
        return self.endings.take(run)

    def pop_exception(self, run: Run) -> HeldException | None:
        """Remove and return the run's exception. The caller must then have the signal thread call `forget()` on it."""
        return self._exceptions.pop(run, None)

    def postpone_write(self, run: Run, seconds: float, *, is_hopeless: bool) -> None:
        """Delay an outcome that could not be written. If that is hopeless, its lease is allowed to expire."""
        run.refusal = Refusal(monotonic() + seconds, is_hopeless)

    # ------------------------------------------------------------------------------- cancellations, leases and timeouts

    def cancel(self, run: Run) -> None:
        """Ask the function of a canceled task to stop. The phase stays the same, and the outcome is written as usual.

        `Commands` calls this. A run that has not started is handed back when its turn comes.
        """
        run.stop_reasons |= {Stop.CANCELED}
        self._respond(run, Stop.CANCELED)

    def _respond(self, run: Run, reason: Stop) -> None:
        """Respond in this process. The thread that serves a child notices the reason, and passes it on."""
        executor = self.dispatcher.executor_of(run)
        if executor.location.is_in_worker:
            stops.respond(run, reason, executor.location, executor.raise_canceled)

    def renewed(self, run: Run, lease_ends: float) -> None:
        run.lease_ends, run.at_risk = lease_ends, False

    def lose(self, run: Run) -> None:
        """active or overdue -> lost; otherwise -> done. The run is cut off, and its function is asked to stop.

        `Leases` calls this when a renewal is refused. It leaves ENDED runs to the `Settler`.
        """
        self._move(run, Phase.LOST if self.phase_of(run) in (Phase.ACTIVE, Phase.OVERDUE) else Phase.DONE)
        run.stop_reasons |= {Stop.LEASE_LOST}
        self.endings.pop(run, None)
        self.endings.decide(run)
        if run.cutoff is None:
            self._respond(run, Stop.LEASE_LOST)

    def check(self, now: float) -> None:
        """Check for timeouts, and hand back the tasks that have waited too long to start."""
        for run in self._in_phase(Phase.ACTIVE, Phase.LOST):
            started_at = run.picked if run.started is None else run.started
            if started_at is not None and not run.abandoned and now - started_at > run.timeout:
                self._time_out(run)
        self._hand_back(self.dispatcher.take_back_stale(now))
        self.dispatcher.check()
        if self.dispatcher.can_block_interpreter:
            self._lease_backup.start()

    def _time_out(self, run: Run) -> None:
        """active -> overdue; lost -> done.

        The run is cut off. Building its outcome may call user code, so `timeouts.end_run()` has its own thread.
        """
        run.stop_reasons |= {Stop.TIMED_OUT}
        executor = self.dispatcher.executor_of(run)
        traceback = executor.get_traceback(run)
        if run.cutoff is None:
            self._respond(run, Stop.TIMED_OUT)
        if not executor.time_out(run):
            self._unstopped[run] = monotonic() + stops.grace_seconds(Stop.TIMED_OUT, executor.location, run.options)
        self._move(run, Phase.DONE if run.lost else Phase.OVERDUE)
        if run.lost:
            executor.stop(run)
        else:
            background.start(partial(timeouts.end_run, run, executor, traceback, partial(self._on_timed_out, run)))

    def _on_timed_out(self, run: Run, outcome: Outcome, error: TaskTimeout) -> None:
        self._inbox.append((run, Phase.OVERDUE, outcome, HeldException(error)))
        self._waker.wake()

    # -------------------------------------------------------------------------------------------- outages and shutdowns

    def suspend(self) -> None:
        """active -> suspended, for the runs that have not started when an outage begins.

        All leases are then at risk, which functions see as `context.lease_at_risk`.
        """
        for run in self.dispatcher.take_back():
            if self.phase_of(run) is Phase.ACTIVE:
                self._move(run, Phase.SUSPENDED)
            else:
                self._hand_back([run])
        for run in self.runs:
            run.at_risk = True

    def resume(self) -> None:
        """suspended -> ended. The tasks are handed back, since they may have been canceled or paused by now."""
        self._hand_back(self._in_phase(Phase.SUSPENDED))

    def hand_back_waiting(self) -> None:
        """active -> ended, for the runs that have not started."""
        self._hand_back(self.dispatcher.take_back())

    def drain(self) -> None:
        """Hand back the tasks that have not started, and notify running functions that the worker is stopping."""
        self._hand_back([*self._in_phase(Phase.SUSPENDED), *self.dispatcher.take_back()])
        for run in self._in_phase(*WITH_SLOT):
            run.stop_reasons |= {Stop.DRAINING}

    def interrupt(self) -> None:
        """Cut off all runs, and raise CancelledError in their functions.

        A run keeps its phase and its lease while its function cleans up, so that its task cannot start elsewhere.
        """
        self.collect_ended_runs()
        self.drain()
        for run in self._in_phase(Phase.ACTIVE, Phase.LOST):
            if run.abandoned:
                continue
            run.stop_reasons |= {Stop.INTERRUPTED}  # before `started` is read; see `executors.try_mark_started`
            if run.started is None:
                self._end(run, HandedBack())
            else:
                self._respond(run, Stop.INTERRUPTED)

    def release(self) -> None:
        """End all runs, without waiting for their functions. Any outcome that those return later is ignored."""
        self.interrupt()
        for run in self._in_phase(*WITH_SLOT):
            executor = self.dispatcher.executor_of(run)
            log_lines.CLEANUP_CUT_SHORT.log(task_id=run.claim.id, function=run.claim.function)
            message = "The function's `finally` blocks may not have run."
            run.add_warning(warn.new_warning(WarningKind.CLEANUP_UNFINISHED, message))
            self._end(run, _interruption(run))
            executor.stop(run)

    def close(self, seconds_left: Callable[[], float] | None = None) -> None:
        self._lease_backup.close()
        self.dispatcher.close(seconds_left)

    # ---------------------------------------------------------------------------------------------------------- queries

    @property
    def runs(self) -> list[Run]:
        """The runs whose leases must be renewed. This includes runs that have ended but are not settled yet."""
        return self._in_phase(*WITH_LEASE)

    @property
    def running(self) -> int:
        return self.dispatcher.count

    @property
    def is_busy(self) -> bool:
        return self.dispatcher.count > 0

    @property
    def abandoned(self) -> int:
        """The number of timed-out functions that are still running. Each occupies a thread until it returns."""
        now = monotonic()
        return sum(since <= now for since in self._unstopped.copy().values())

    @property
    def cleanup_seconds(self) -> float:
        """The longest grace period of an interrupted run."""
        return max(stops.grace_seconds(Stop.INTERRUPTED, place, self._options) for place in Place)

    @property
    def exhausted_pool(self) -> str | None:
        """The alias of a connection pool that timed-out functions have used up, and have had time to release."""
        before = monotonic() - cutoff.CLEANUP_SECONDS
        return cutoff.find_exhausted_pool(run for run, since in self._unstopped.items() if since <= before)

    @property
    def has_ended_runs(self) -> bool:
        return bool(self._inbox)

    @property
    def is_urgent(self) -> bool:
        """Whether the control loop should process ended runs now, rather than when it next writes outcomes.

        This is true if no write is scheduled, or if there is capacity for another claim. If every ended run woke the
        loop, the loop and the executor threads would have to wait for each other after each task.
        """
        ended_count = len(self._inbox)
        threshold = self.dispatcher.refill_threshold
        return ended_count > 0 and (not self.endings or self.dispatcher.count - ended_count <= threshold)

    def load(self) -> Load:
        """Return the worker's current run counts, for the metrics. Safe to call from any thread."""
        active_runs = self._in_phase(*WITH_SLOT)
        return Load(
            running=sum(run.started is not None for run in active_runs),
            waiting=sum(run.started is None for run in active_runs),
            ended=len(self.endings),
            abandoned=self.abandoned,
            receivers=self.dispatcher.signal_thread.waiting,
        )

    def find(self, task: UUID, lease: int) -> Run | None:
        return next((run for run in self.runs if run.key == (task, lease)), None)

    def to_renew(self, before: float) -> list[Run]:
        """Return the runs whose leases expire before the given monotonic time."""
        return [run for run in self.runs if run.lease_ends < before and not run.refusal.is_hopeless]

    def show_stack(self, run: Run, callback: stacks.AnswerCallback) -> None:
        """Request the current stack of the run's function. It is passed to `callback`, possibly later."""
        if run in self.endings or run.outcome is not None:
            callback(stacks.ENDED)
        elif run.picked is None:
            callback(stacks.WAITS)
        else:
            self.dispatcher.executor_of(run).show_stack(run, callback)

    def run_on_signal_thread(self, *calls: Callable[[], Any]) -> None:
        """Schedule these calls on the thread that runs signal receivers; see `run/announcements.py`."""
        for call in calls:
            self.dispatcher.signal_thread.submit(call)


class Endings(dict[Run, Ending]):
    """Maps each run to its unwritten outcome, in the order in which the runs ended."""

    def __init__(self) -> None:
        super().__init__()
        #: When the oldest outcome began waiting to be written.
        self.waiting_since = 0.0
        #: How often the write of a very large outcome has taken too long.
        self._timeouts: Counter[Run] = Counter()
        #: The runs whose outcomes wait for the `Prober`, with the databases whose errors they have met.
        self.undecided: dict[Run, frozenset[str]] = {}

    def add(self, run: Run, ending: Ending) -> None:
        if not self:
            self.waiting_since = monotonic()
        self[run] = ending
        if isinstance(outcome := ending.outcome, (Failed, TimedOut, Discarded)) and outcome.error.breakers:
            self.waiting_since = -inf  # the breaker must count this failure before the next claim
        if isinstance(outcome, (Failed, Discarded)) and outcome.error.databases:
            self.undecided[run] = outcome.error.databases

    def decide(self, run: Run) -> None:
        """Stop holding the run's outcome back for a probe."""
        self.undecided.pop(run, None)

    def take(self, run: Run) -> Ending:
        """Remove an outcome that the database has accepted or rejected, and reset `waiting_since`."""
        self.waiting_since = monotonic()
        self._timeouts.pop(run, None)
        self.undecided.pop(run, None)
        return self.pop(run)

    def count_timeout(self, run: Run) -> int:
        self._timeouts[run] += 1
        return self._timeouts[run]


def _interruption(run: Run) -> Outcome:
    """Return the outcome of an interrupted run. A function that returns now may have skipped some of its work."""
    if run.settled is not None and run.outcome is not None:
        return run.outcome
    return HandedBack() if run.started is None else execution.interrupt(run)
