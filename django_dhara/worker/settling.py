"""Writes the outcomes of runs in batches, or one by one if a batch contains an outcome that cannot be stored.

An outcome that cannot be stored must neither cause its work to be done again nor delay the other outcomes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from logging import INFO
from math import inf
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

import psycopg

from django_dhara import lifecycle, stats
from django_dhara.compat import task_finished
from django_dhara.conf import Options
from django_dhara.database.session import Busy
from django_dhara.database.sql import Execute
from django_dhara.lifecycle import Claim, Ending, SettleResult
from django_dhara.run import announcements
from django_dhara.run.execution import Run
from django_dhara.signals import has_active_receivers
from django_dhara.states import FINAL, Completed, Error, HandedBack, State
from django_dhara.telemetry import counters, log_lines
from django_dhara.worker.batch_size import BatchSize
from django_dhara.worker.settle_thread import Job, SettleThread

if TYPE_CHECKING:
    from django_dhara.worker.claimed_runs import ClaimedRuns
    from django_dhara.worker.reports import Reports

Answer = SettleResult | Exception
_COMPLETED = SettleResult(State.COMPLETED)

#: While other functions are running, an outcome waits this long so that it can be batched with theirs.
FLUSH_SECONDS = 0.005
#: Pause before outcomes are tried again: after a failed statement, and for an outcome that was refused on its own.
RETRY_SECONDS, REFUSED_SECONDS = 0.1, 1.0
#: The maximum number of runs and bytes in one statement. PostgreSQL accepts no value above 1 GB, and a statement has to
#: finish within its deadline.
MAX_RUNS, MAX_BYTES = 1000, 4_000_000
#: Batches of at least this size go to the settle thread: writing them takes ten times as long as the handover.
MIN_RUNS_FOR_THREAD = 100

#: Errors that a retry cannot fix: the server or psycopg rejects the data.
UNSTORABLE_ERRORS = (
    psycopg.DataError,
    psycopg.IntegrityError,
    psycopg.InternalError,
    psycopg.NotSupportedError,
    psycopg.ProgrammingError,
    psycopg.errors.ProgramLimitExceeded,
    psycopg.errors.StatementTooComplex,
    psycopg.errors.RaiseException,
    UnicodeError,
)


class Settler:
    """Settles the ended runs of a worker.

    Args:
        hand: the runs that the worker holds.
        reports: progress that is written before the outcome.
        clerk: the settle thread, which writes outcomes while the control loop claims.
    """

    def __init__(
        self,
        worker: UUID,
        hand: ClaimedRuns,
        reports: Reports,
        recorder: stats.Recorder,
        clerk: SettleThread[SettleResult | Exception],
        options: Options,
    ) -> None:
        self._worker, self._claimed, self._reports, self._recorder = worker, hand, reports, recorder
        self._settle_thread = clerk
        self._max_interrupted = options.max_interrupted
        #: The jobs of the settle thread, the oldest first: when each began, and its runs.
        self._jobs: deque[tuple[float, list[Run]]] = deque()
        self._in_settle_thread: set[Run] = set()
        self._batch_size = BatchSize(MAX_RUNS)
        self._settle_at = 0.0
        self._settled = self._failed = 0
        #: Is each run logged? Checked once for each batch.
        self._logs_runs = False
        #: Called with the claim and the new state of each task that was settled.
        self.on_settled: Callable[[Claim, State], None] = lambda claim, state: None
        #: Called on the settle thread, with the ids of the tasks that it has ended.
        self.on_ended_aside: Callable[[Execute, list[UUID]], None] = lambda execute, ids: None

    def due_at(self, *, at_once: bool) -> float:
        """When to settle next, by the monotonic clock. The settle thread wakes the loop itself.

        Args:
            at_once: do not wait for more runs to end.
        """
        remaining = len(self._claimed.endings) - len(self._in_settle_thread)
        if self._jobs and not remaining:
            return inf
        if self._jobs and not at_once and (remaining < MIN_RUNS_FOR_THREAD or not self._settle_thread.is_free):
            return max(self._settle_at, self._jobs[0][0] + RETRY_SECONDS)  # the settle thread may be waiting for a lock
        waits = self._claimed.is_busy and len(self._claimed.endings) < MAX_RUNS and not at_once
        return max(self._settle_at, self._claimed.endings.waiting_since + FLUSH_SECONDS if waits else 0.0)

    def count(self) -> tuple[int, int]:
        """How many runs were settled since the last call, and how many of them failed."""
        counted, self._settled, self._failed = (self._settled, self._failed), 0, 0
        return counted

    def settle(self, execute: Execute, *, at_once: bool) -> None:
        """Write the outcomes that are due, many in one statement, but without delay when nothing else runs."""
        endings = self._claimed.endings
        now = monotonic()
        if not endings or now < self.due_at(at_once=at_once):
            return
        self._settle_at = now + RETRY_SECONDS
        self._logs_runs = log_lines.RUN_ENDED.is_enabled
        runs = select_batch(endings, now, without=self._in_settle_thread, most=self._batch_size.size)
        if self._reports.concern(runs):
            self._reports.write(execute)
        for run in [run for run in runs if run.settled is not None]:
            self._on_answer(run, SettleResult(run.settled))
        remaining = [run for run in runs if run in endings]
        job = partial(
            write_outcomes,
            worker=self._worker,
            endings=[endings[run] for run in remaining],
            max_interrupted=self._max_interrupted,
        )
        if len(remaining) >= MIN_RUNS_FOR_THREAD and not at_once and self._settle_thread.is_free:
            self._jobs.append((now, remaining))
            self._in_settle_thread.update(remaining)
            self._settle_thread.start(partial(self._write_in_thread, job, remaining))
            self._settle_at = 0.0
            return
        try:
            for run, answer in zip(remaining, job(execute), strict=True):
                self._on_answer(run, answer)
        except Busy:
            self._batch_size.failed(len(remaining))
            raise
        self._batch_size.succeeded()
        self._pause_if_none_settled(bool(runs), remaining, now)

    def _write_in_thread(self, job: Job[Answer], runs: list[Run], execute: Execute) -> Iterator[Answer]:
        ended = []
        for run, answer in zip(runs, job(execute), strict=True):
            if isinstance(answer, SettleResult) and answer.state in FINAL:
                ended.append(run.claim.id)
            yield answer
        self.on_ended_aside(execute, ended)

    @property
    def has_news(self) -> bool:
        """Has the settle thread finished a job?"""
        return self._settle_thread.has_done

    def take_in(self) -> None:
        """Process a finished job of the settle thread, if there is one.

        Raises:
            Exception: what failed in that thread.
        """
        if not self._settle_thread.has_done:
            return
        began, runs = self._jobs.popleft()
        self._in_settle_thread.difference_update(runs)
        answers, error = self._settle_thread.take()
        self._on_answers(runs, answers)
        if isinstance(error, Busy):
            self._batch_size.failed(len(runs))
        elif answers:
            self._batch_size.succeeded()
        if error is None and not answers:
            return  # the settle thread has no session; the control loop settles these
        self._pause_if_none_settled(True, runs, monotonic())
        self._claimed.endings.remain(since=began)
        if error is not None:
            raise error

    def _pause_if_none_settled(self, anything: bool, runs: Sequence[Run], now: float) -> None:
        """Pause only if nothing was settled. Another worker's claim often locks a few rows of a batch briefly."""
        is_done = anything and not (runs and all(run in self._claimed.endings for run in runs))
        self._settle_at = 0.0 if is_done else now + RETRY_SECONDS

    def hand_back_strays(self, execute: Execute) -> None:
        """Requeue the tasks that this worker has claimed without knowing it, because the claim got no response."""
        held = {run.key for run in self._claimed.runs}
        unknown = [Ending(*key, HandedBack(), None) for key in lifecycle.get_owned_runs(execute, self._worker) - held]
        if unknown:
            log_lines.STRAYS_RETURNED.log(count=len(unknown))
            lifecycle.settle(execute, self._worker, unknown, max_interrupted=self._max_interrupted)

    def _on_answers(self, runs: Sequence[Run], answers: Sequence[Answer]) -> None:
        """Process a job's answers. Successful runs are only counted, unless they are logged or have signal receivers. A
        failed job has fewer answers than runs."""
        is_silent = not self._logs_runs and not has_active_receivers(task_finished, INFO)
        for run, answer in zip(runs, answers, strict=False):
            if is_silent and answer == _COMPLETED and type(run.outcome) is Completed and not run.abandoned:
                self._settled += 1
                self._recorder.add_completed(run, self._claimed.forget(run).seconds)
                self.on_settled(run.claim, State.COMPLETED)
            else:
                self._on_answer(run, answer)

    def _on_answer(self, run: Run, answer: SettleResult | Exception) -> None:
        if isinstance(answer, Exception):
            self._on_refused(run, answer)
        elif answer.state is not None:
            ending = self._claimed.forget(run)
            self._settled += 1
            self.on_settled(run.claim, answer.state)
            for event in stats.events_for_run(run, ending, answer.state, run.alias):
                self._failed += event.what == "failed"
                self._recorder.add(event)
            if self._logs_runs:
                log_lines.RUN_ENDED.log(**announcements.run_log_fields(run, ending.outcome, answer.state))
            self._claimed.tell(
                *announcements.settled_run_signals(run, ending.outcome, answer.state, self._claimed.take_raised(run))
            )
        elif answer.refused:
            self._claimed.forget(run)
            self.on_lost(run)
        # else another transaction has the row locked; the outcome is tried again

    def _on_refused(self, run: Run, error: Exception) -> None:
        """Handle a run whose outcome cannot be stored. It is retried after a pause, as long as its lease lasts."""
        log_lines.OUTCOME_REFUSED.log_throttled(run.claim.id, task_id=run.claim.id, reason=error)
        run.refused_until = monotonic() + REFUSED_SECONDS
        run.is_hopeless = not isinstance(error, psycopg.ProgrammingError)

    def on_lost(self, run: Run) -> None:
        """Announce that the run has lost its lease, and drop its reports."""
        self._reports.refuse(run)
        counters.LEASES_LOST.add(run.alias, run.claim.queue)
        self._claimed.tell(*announcements.lost_lease_signals(run))
        if raised := self._claimed.take_raised(run):
            self._claimed.tell(raised.forget)


def select_batch(
    endings: dict[Run, Ending], now: float, without: Collection[Run] = (), most: int = MAX_RUNS
) -> list[Run]:
    """The runs whose outcomes fit into one statement, the oldest first.

    Args:
        without: runs to leave out.
        most: the largest number of runs.
    """
    chosen: list[Run] = []
    size = 0
    for run, ending in endings.items():
        if run.refused_until > now or run in without:
            continue
        size += _outcome_size(ending)
        if chosen and (size > MAX_BYTES or len(chosen) >= most):
            break
        chosen.append(run)
    return chosen


def _outcome_size(ending: Ending) -> int:
    outcome = ending.outcome
    if isinstance(outcome, Completed):
        return len(outcome.result)
    error: Error | None = getattr(outcome, "error", None)
    return len(error.message) + len(error.traceback) if error else 0


def write_outcomes(
    execute: Execute, worker: UUID, endings: Sequence[Ending], *, max_interrupted: int
) -> Iterator[SettleResult | Exception]:
    """Settle runs and yield the answers in the order of `endings`.

    Each answer is yielded as soon as it is known, so that a later failure does not lose it. An exception in place of an
    answer means that not even a minimal outcome could be stored.
    """
    try:
        answers = _settle(execute, worker, endings, max_interrupted) if endings else []
    except UNSTORABLE_ERRORS as error:
        if len(endings) == 1:
            yield _write_minimal(execute, worker, endings[0], error, max_interrupted=max_interrupted)
        else:
            for ending in endings:
                yield from write_outcomes(execute, worker, [ending], max_interrupted=max_interrupted)
        return
    yield from answers


def _settle(execute: Execute, worker: UUID, endings: Sequence[Ending], max_interrupted: int) -> list[SettleResult]:
    sent_at = monotonic()
    answers = lifecycle.settle(execute, worker, endings, max_interrupted=max_interrupted)
    counters.SETTLE_SECONDS.observe(monotonic() - sent_at)
    counters.SETTLE_RUNS.observe(len(endings))
    return answers


def _write_minimal(
    execute: Execute, worker: UUID, ending: Ending, error: Exception, *, max_interrupted: int
) -> SettleResult | Exception:
    minimal = ending.minimal()
    log_lines.OUTCOME_MINIMAL.log_throttled(ending.id, task_id=ending.id, exc_info=error)
    if minimal == ending:
        return error
    try:
        return lifecycle.settle(execute, worker, [minimal], max_interrupted=max_interrupted)[0]
    except UNSTORABLE_ERRORS as second_error:
        return second_error
