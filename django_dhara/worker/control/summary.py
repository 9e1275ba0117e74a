"""Writes a worker's statistics to the database every ten seconds, and a summary to the log every minute."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.run import announcements
from django_dhara.stats.record import Recorder
from django_dhara.stats.tally import Tally
from django_dhara.telemetry import log_lines
from django_dhara.worker.claim.prefetch import Load
from django_dhara.worker.runs import ClaimedRuns

#: How often statistics are written, and how often a summary is logged.
STATS_SECONDS, SUMMARY_SECONDS = 10.0, 60.0


class WorkerState(NamedTuple):
    """A snapshot of a worker's state, for its metrics and liveness probe."""

    #: The counts of runs settled since the worker started, by backend, queue and function.
    totals: dict[tuple[str, str, str], Tally]
    load: Load
    #: Seconds since the control loop last ran.
    silent_seconds: float
    has_database: bool
    is_draining: bool
    is_healthy: bool = True


class Summary:
    """Periodically writes a worker's statistics and logs a summary.

    Args:
        count: returns how many runs were settled since the last call, and how many of them failed.
    """

    def __init__(
        self, worker: str, recorder: Recorder, count: Callable[[], tuple[int, int]], runs: ClaimedRuns
    ) -> None:
        self._worker, self._recorder, self._count, self._runs = worker, recorder, count, runs
        #: When to write next, by the monotonic clock.
        self.due_at = monotonic() + STATS_SECONDS
        self._summary_at = monotonic() + SUMMARY_SECONDS

    def write(self, execute: Execute) -> None:
        """Write the statistics and log the summary, if they are due."""
        now = monotonic()
        if now >= self.due_at:
            self.due_at = now + STATS_SECONDS
            self._recorder.flush(execute)
        if now >= self._summary_at:
            self._summary_at = now + SUMMARY_SECONDS
            self.log_summary()

    def log_summary(self, *, is_final: bool = False) -> None:
        """Log how many runs were settled since the last summary, report floods, and send the summary signal."""
        settled_count, failed_count = self._count()
        if settled_count:
            log_lines.WORKER_SUMMARY.log(worker=self._worker, settled=settled_count, failed=failed_count)
        self._runs.dispatcher.signal_thread.submit_record(partial(self._runs.floods.report_counts, is_final=is_final))
        self._runs.run_on_signal_thread(
            *announcements.summary_signals(self._runs.origin.backend, self._worker, settled_count, failed_count)
        )
