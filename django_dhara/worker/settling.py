"""Writes the outcomes of runs in batches, or one by one if a batch contains an outcome that cannot be stored.

If an outcome cannot be stored, that must not cause the task to run again or delay the other outcomes.

An outcome stays in the table of runs until the database has answered. During an outage, outcomes simply wait there.
Each write carries the run's lease number, so repeating it is harmless. There are three possible answers:

- The task's new state. If the task was canceled during the run, that is CANCELED, unless the function has succeeded.
- A refusal, because the run has lost its lease. The outcome is dropped.
- Nothing, because another transaction has locked the row. The write is repeated.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Collection, Iterable, Iterator, Sequence
from functools import partial
from logging import INFO
from math import inf
from time import monotonic
from typing import TYPE_CHECKING

import psycopg

from django_dhara import lifecycle
from django_dhara.compat import task_finished
from django_dhara.database.session import Busy, Disconnected
from django_dhara.database.sql import UNSTORABLE_ERRORS, Execute
from django_dhara.lifecycle import Ending, RescuedTask, SettleResult
from django_dhara.lifecycle.running import get_owned_runs
from django_dhara.logs.warn import new_warning, warn_after_commit, warn_before_retry
from django_dhara.run import announcements
from django_dhara.run.state import Run
from django_dhara.signals import has_active_receivers
from django_dhara.states import FINAL, Completed, Error, HandedBack, Lost, Snoozed, State
from django_dhara.stats.record import Recorder, events_for_ending
from django_dhara.telemetry import counters, log_lines
from django_dhara.telemetry.task_warnings import WarningKind
from django_dhara.worker.settle.batch_size import BatchSize
from django_dhara.worker.settle.breaker_tracker import BreakerTracker
from django_dhara.worker.settle.lasting_failures import LastingFailures
from django_dhara.worker.settle.settle_thread import Job, SettleThread, WriteResult

if TYPE_CHECKING:
    from django_dhara.worker.runs import ClaimedRuns
    from django_dhara.worker.settle.held_tasks import Releaser
    from django_dhara.worker.settle.reports import Reports

_COMPLETED = SettleResult(State.COMPLETED)

#: While other functions are running, an outcome waits this long so that it can be batched with their outcomes.
FLUSH_SECONDS = 0.005
#: While the worker has a backlog, an outcome waits longer: until about `TARGET_RUNS` have ended, but at most this long.
MAX_FLUSH_SECONDS, TARGET_RUNS = 0.04, 50
#: How long to wait before a retry: after a failed statement, and after the database has rejected a single outcome.
RETRY_SECONDS, REFUSED_SECONDS = 0.1, 1.0
#: The maximum number of runs and bytes in one statement. PostgreSQL rejects values larger than 1 GB, and a statement
#: has to finish within its deadline.
MAX_RUNS, MAX_BYTES = 1000, 4_000_000
#: How often to try an outcome that is larger than that by itself, before it is stored without its result or error.
MAX_TIMEOUTS = 5
#: Batches of at least this size are written by the settle thread. At this size, the write takes ten times as long as
#: passing the batch to the thread.
MIN_RUNS_FOR_THREAD = 100


class Settler:
    """Settles the ended runs of a worker.

    Args:
        reports: the runs' progress reports, which are written before their outcomes.
        releaser: is told what has been settled.
    """

    def __init__(
        self, runs: ClaimedRuns, reports: Reports, recorder: Recorder, settle_thread: SettleThread, releaser: Releaser
    ) -> None:
        self._runs, self._reports, self._recorder = runs, reports, recorder
        self._settle_thread, self._releaser = settle_thread, releaser
        self._worker, options = runs.origin.worker, runs.origin.options
        self._max_interrupted = options.max_interrupted
        self.failures = LastingFailures(options.report_after_failures, recorder, runs.run_on_signal_thread)
        self.breakers = BreakerTracker(runs, recorder, releaser.rescued)
        #: The start time and the runs of each job on the settle thread, oldest first.
        self._jobs: deque[tuple[float, list[Run]]] = deque()
        self._batch_size = BatchSize(MAX_RUNS)
        self._settle_at = 0.0
        self._settled = self._failed = 0
        #: Whether a log line is written for each run. This is checked once per batch.
        self._logs_runs = False

    def due_at(self, *, at_once: bool) -> float:
        """Return the monotonic time at which to settle next. The settle thread wakes the loop when a job is done.

        Args:
            at_once: do not wait for more runs to end.
        """
        unwritten_count = len(self._runs.endings) - sum([len(runs) for _, runs in self._jobs])
        unwritten_count -= len(self._runs.endings.undecided)
        if not unwritten_count:
            return inf
        if self._jobs and not at_once and (unwritten_count < MIN_RUNS_FOR_THREAD or not self._settle_thread.is_free):
            return max(self._settle_at, self._jobs[0][0] + RETRY_SECONDS)  # the settle thread may be waiting for a lock
        should_wait = self._runs.is_busy and len(self._runs.endings) < MAX_RUNS and not at_once
        return max(self._settle_at, self._runs.endings.waiting_since + self._flush_seconds() if should_wait else 0.0)

    def _flush_seconds(self) -> float:
        rate = self._runs.dispatcher.backlog_rate
        if rate * MAX_FLUSH_SECONDS < 2:
            return FLUSH_SECONDS  # waiting would not gather more outcomes, or the worker may run out of tasks
        return min(max(TARGET_RUNS / rate, FLUSH_SECONDS), MAX_FLUSH_SECONDS)

    def count(self) -> tuple[int, int]:
        """Return how many runs were settled since the last call, and how many of them failed."""
        counts, self._settled, self._failed = (self._settled, self._failed), 0, 0
        return counts

    def settle(self, execute: Execute, *, at_once: bool) -> None:
        """Write the outcomes that are due as one batch. If no function is running, they are written without delay."""
        endings = self._runs.endings
        now = monotonic()
        if not endings or now < self.due_at(at_once=at_once):
            return
        self._settle_at = now + RETRY_SECONDS
        self._logs_runs = log_lines.RUN_ENDED.is_enabled
        left_out = {run for _, runs in self._jobs for run in runs} | endings.undecided.keys()
        runs = select_batch(endings, now, without=left_out, most=self._batch_size.size)
        if self._reports.has_progress_for(runs):
            self._reports.write(execute)
            # Progress cannot be stored once the task has ended, so an outcome waits until its progress is written.
            runs = [run for run in runs if run not in self._reports.skipped_runs]
        self._reports.logs.warnings.write(execute)  # first, so that a caller who sees the outcome sees them too
        if atomic_runs := [run for run in runs if run.settled is not None]:
            self._on_results(atomic_runs, [SettleResult(run.settled) for run in atomic_runs])
        unsettled_runs = [run for run in runs if run in endings]
        job = partial(self._write, [endings[run] for run in unsettled_runs])
        if len(unsettled_runs) >= MIN_RUNS_FOR_THREAD and not at_once and self._settle_thread.is_free:
            self._jobs.append((now, unsettled_runs))
            self._settle_thread.start(partial(self._write_in_thread, job, unsettled_runs))
            self._settle_at = 0.0
            return
        try:
            self._on_results(unsettled_runs, job(execute))
        except (Busy, Disconnected) as error:
            self._on_write_failed(unsettled_runs, error)
            raise
        self._batch_size.succeeded()
        self._pause_if_none_settled(bool(runs), unsettled_runs, now)

    def _write(self, endings: Sequence[Ending], execute: Execute) -> Iterator[WriteResult]:
        """Settle runs and yield the results in the order of `endings`. This may run on the settle thread.

        Each result is yielded as soon as it is known, so that a later failure does not lose it. If not even a minimal
        version of an outcome could be stored, the exception is yielded instead of a result.
        """
        if not endings:
            return
        sent_at = monotonic()
        try:
            results = self._store(execute, endings)
        except UNSTORABLE_ERRORS as error:
            if len(endings) == 1:
                yield self._write_minimal(execute, endings[0], error)
            else:
                for ending in endings:
                    yield from self._write([ending], execute)
            return
        counters.SETTLE_SECONDS.observe(monotonic() - sent_at)
        counters.SETTLE_RUNS.observe(len(endings))
        yield from results

    def _write_minimal(self, execute: Execute, ending: Ending, error: Exception) -> WriteResult:
        minimal_ending = ending.minimal()
        log_lines.OUTCOME_MINIMAL.log_throttled(ending.id, task_id=ending.id, exc_info=error)
        if minimal_ending == ending:
            return error
        try:
            [result] = self._store(execute, [minimal_ending])
        except UNSTORABLE_ERRORS as second_error:
            return second_error
        if result.state:
            self._warn_of_lost_result(ending)
        return result

    def _store(self, execute: Execute, endings: Sequence[Ending]) -> list[SettleResult]:
        return lifecycle.settle(execute, self._worker, endings, max_interrupted=self._max_interrupted)

    def _on_write_failed(self, runs: Sequence[Run], error: Busy | Disconnected) -> None:
        """A very large outcome may never be written in time. Let others go first, and in the end drop its details."""
        if isinstance(error, Busy):
            self._batch_size.failed(len(runs))
        endings = self._runs.endings
        if not error.is_overdue or len(runs) != 1 or _outcome_size(endings[run := runs[0]]) <= MAX_BYTES:
            return
        self._runs.postpone_write(run, REFUSED_SECONDS, is_hopeless=run.refusal.is_hopeless)
        if endings.count_timeout(run) >= MAX_TIMEOUTS:
            log_lines.OUTCOME_MINIMAL.log_throttled(run.claim.id, task_id=run.claim.id, exc_info=error)
            endings[run] = endings[run].minimal()
            self._warn_of_lost_result(endings[run])

    def _warn_of_lost_result(self, ending: Ending) -> None:
        if isinstance(ending.outcome, Completed):
            message = "The database refused the result, or took too long to store it."
            self._reports.logs.warnings.add(ending.id, new_warning(WarningKind.RESULT_LOST, message))

    def _write_in_thread(self, job: Job, runs: list[Run], execute: Execute) -> Iterator[WriteResult]:
        ended_ids = []
        for run, result in zip(runs, job(execute), strict=True):
            if isinstance(result, SettleResult) and result.state in FINAL:
                ended_ids.append(run.claim.id)
            yield result
        self._releaser.follow_up_in_thread(execute, ended_ids)

    def process_finished_job(self) -> None:
        """Process a finished job of the settle thread, if there is one.

        Raises:
            Exception: any error that the job raised on the settle thread.
        """
        if not self._settle_thread.has_finished_job:
            return
        started_at, runs = self._jobs.popleft()
        results, error = self._settle_thread.take()
        self._on_results(runs, results)
        if isinstance(error, Busy):
            self._batch_size.failed(len(runs))
        elif results:
            self._batch_size.succeeded()
        if error is None and not results:
            return  # the settle thread could not connect, so the control loop will settle these runs
        self._pause_if_none_settled(True, runs, monotonic())
        self._runs.endings.waiting_since = started_at  # the write may have skipped some outcomes
        if error is not None:
            raise error

    def _pause_if_none_settled(self, had_runs: bool, runs: Sequence[Run], now: float) -> None:
        """Delay the next write if no outcome in the batch was stored.

        There is no delay if only some were skipped. That is normal, because other workers' claims often lock rows
        briefly.
        """
        has_progressed = had_runs and not (runs and all(run in self._runs.endings for run in runs))
        self._settle_at = 0.0 if has_progressed else now + RETRY_SECONDS

    def requeue_unconfirmed_claims(self, execute: Execute) -> None:
        """Requeue tasks that were assigned to this worker by a claim whose response never arrived."""
        tracked_keys = {run.key for run in self._runs.runs}
        endings = [Ending(*key, HandedBack(), None) for key in get_owned_runs(execute, self._worker) - tracked_keys]
        if endings:
            log_lines.STRAYS_RETURNED.log(count=len(endings))
            self._store(execute, endings)

    def _on_results(self, runs: Sequence[Run], results: Iterable[WriteResult]) -> None:
        """Process the results of a settle job. If the job failed, there are fewer results than runs.

        Successful runs take a fast path, unless they must be logged or a signal must be sent.
        """
        use_fast_path = not self._logs_runs and not has_active_receivers(task_finished, INFO)
        for run, result in zip(runs, results, strict=False):
            if use_fast_path and result == _COMPLETED and type(run.outcome) is Completed and not run.stop_reasons:
                self._settled += 1
                self._recorder.count_completed(run.alias, run.claim, self._runs.forget(run).seconds)
                self._releaser.settled(run.claim, State.COMPLETED)
                if run.claim.line:
                    self.breakers.add(run, run.outcome, State.COMPLETED)
            else:
                self._on_result(run, result)

    def _on_result(self, run: Run, result: WriteResult) -> None:
        if isinstance(result, Exception):
            self._on_unstorable(run, result)
        elif result.state is not None:
            self._on_settled(run, result.state)
        elif result.refused:
            self._runs.forget(run)
            self.on_lost(run)
        # Otherwise, another transaction has the row locked, and the write is retried later.

    def _on_settled(self, run: Run, state: State) -> None:
        ending = self._runs.forget(run)
        # A hand-back is not a run. It counts only if it ends a canceled task, which may release others in a burst.
        self._settled += state in FINAL or not isinstance(ending.outcome, HandedBack)
        self._releaser.settled(run.claim, state)
        if state is State.PENDING and isinstance(ending.outcome, HandedBack):
            self._releaser.handed_back(run.claim)
        elif isinstance(ending.outcome, Snoozed) and ending.outcome.step is not None:
            self._releaser.suspended(run.claim, ending.outcome.delay)
        elif state is State.COMPLETED and not isinstance(ending.outcome, Completed):
            warn_after_commit(run, ending.outcome)
            if error := getattr(ending.outcome, "error", None):
                log_lines.FAILED_AFTER_COMMIT.log(task_id=run.claim.id, error_class=error.class_path)
        warn_before_retry(run, ending.outcome, state, run.effects.function)
        for event in events_for_ending(run.claim, ending, state, run.alias):
            self._failed += event.what == "failed"
            self._recorder.add(event)
        if isinstance(ending.outcome, Lost):
            self._announce_loss(run, state)
            return
        if self._logs_runs:
            log_lines.RUN_ENDED.log(**announcements.run_log_fields(run, ending.outcome, state))
        raised = self._runs.pop_exception(run)
        self.breakers.add(run, ending.outcome, state, raised)
        self._runs.run_on_signal_thread(
            *announcements.settled_run_signals(run, ending.outcome, state, raised, self._runs.floods),
            *self.failures.add(run, ending.outcome, state, raised),
        )

    def _announce_loss(self, run: Run, state: State) -> None:
        """Report the death of a shared child in the same way as that of a worker."""
        task = RescuedTask(run.claim.id, run.claim.function, run.claim.queue, state)
        counters.RESCUED.add(run.alias, task.queue)
        calls = announcements.rescued_task_signals(run.backend, run.options.database, [task], self._runs.floods)
        self._runs.run_on_signal_thread(*calls)

    def _on_unstorable(self, run: Run, error: Exception) -> None:
        """Handle a run whose outcome cannot be stored. Retry the write after a pause, until the lease expires."""
        log_lines.OUTCOME_REFUSED.log_throttled(run.claim.id, task_id=run.claim.id, reason=error)
        self._runs.postpone_write(run, REFUSED_SECONDS, is_hopeless=not isinstance(error, psycopg.ProgrammingError))

    def on_lost(self, run: Run) -> None:
        """Send the signals for a run that has lost its lease, and drop its reports."""
        self._reports.refuse(run)
        counters.LEASES_LOST.add(run.alias, run.claim.queue)
        self._runs.run_on_signal_thread(*announcements.lost_lease_signals(run))
        if exception := self._runs.pop_exception(run):
            self._runs.run_on_signal_thread(exception.forget)


def select_batch(endings: dict[Run, Ending], now: float, without: Collection[Run], most: int) -> list[Run]:
    """Return at most `most` runs whose outcomes fit into one statement, oldest first, except those in `without`."""
    batch: list[Run] = []
    size = 0
    for run, ending in endings.items():
        if run.refusal.until > now or run in without:
            continue
        size += _outcome_size(ending)
        if batch and (size > MAX_BYTES or len(batch) >= most):
            break
        batch.append(run)
    return batch


def _outcome_size(ending: Ending) -> int:
    outcome = ending.outcome
    if isinstance(outcome, Completed):
        return len(outcome.result)
    error: Error | None = getattr(outcome, "error", None)
    return len(error.message) + len(error.traceback) if error else 0
