"""Passes the progress, logs and checkpoints of running functions from their threads to the database."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from math import inf
from time import monotonic
from uuid import UUID

from django_dhara import lifecycle
from django_dhara.checkpoints import lease_lost_error
from django_dhara.database.sql import UNSTORABLE_ERRORS, Execute
from django_dhara.lifecycle import Report
from django_dhara.lifecycle.running import decide_starts, get_owned_runs
from django_dhara.logs.writer import LogWriter
from django_dhara.run import interrupts
from django_dhara.run.state import Run
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_log import Line
from django_dhara.telemetry.task_warnings import TaskWarning
from django_dhara.worker.control.waker import NEVER, NOW

#: A run with `confirms_start` waits at most this long for its start to be recorded.
MAX_START_SECONDS = 10.0
#: How often progress is written.
PROGRESS_SECONDS = 0.5
#: How long a start or a checkpoint waits for its next try if another transaction has locked the task's row.
LOCKED_SECONDS = 0.01


class _PendingReport:
    """A checkpoint that has not been written yet. The function's thread blocks until it is stored or refused.

    If `text` is empty, this object records the start of the run instead of a checkpoint.
    """

    def __init__(self, run: Run, text: str = "") -> None:
        self.run, self.text = run, text
        self.done = threading.Event()
        self.accepted = False
        self.due_at = NOW

    def resolve(self, accepted: bool) -> None:
        self.accepted = accepted
        self.done.set()


class Reports:
    """The worker's `Reporter`. Task threads add progress updates and checkpoints, and the control loop writes them."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._write_at = 0.0
        self._progress: dict[Run, str] = {}
        #: The runs whose progress the last write had to skip, because another transaction had locked the task's row.
        self.skipped_runs: set[Run] = set()
        self._checkpoints: deque[_PendingReport] = deque()
        self._starts: deque[_PendingReport] = deque()
        #: The logs are written separately from the other reports, because no outcome may wait for them.
        self.logs = LogWriter()

    def start(self, run: Run) -> bool:
        report = _PendingReport(run)
        self._starts.append(report)
        self._wake()
        # The wait counts toward the run's timeout. A run that gives up is handed back, which costs no attempt.
        deadline = (run.picked or monotonic()) + min(run.timeout / 2, MAX_START_SECONDS)
        return report.done.wait(deadline - monotonic() if run.claim.confirms_start else None) and report.accepted

    def refuse_starts(self) -> None:
        """Have the runs that wait to start handed back, because the database is unavailable."""
        while self._starts:
            self._starts.popleft().resolve(False)

    def progress(self, run: Run, text: str) -> None:
        self._progress[run] = text

    def log(self, run: Run, line: Line) -> None:
        self.logs.add(run, line)
        interrupts.raise_after_logging()

    def warn(self, run: Run, warning: TaskWarning) -> None:
        self.logs.warnings.add(run.claim.id, warning)
        self._wake()

    def checkpoint(self, run: Run, text: str) -> None:
        report = _PendingReport(run, text)
        self._checkpoints.append(report)
        self._wake()
        report.done.wait()
        if not report.accepted:
            raise lease_lost_error(run)

    @property
    def is_urgent(self) -> bool:
        """Whether a function is blocked until its report is written."""
        return bool(self._checkpoints or self._starts)

    @property
    def due_at(self) -> float:
        blocking = [*self._checkpoints.copy(), *self._starts.copy()] if self.is_urgent else ()
        return min([self._write_at if self._progress else NEVER, *(report.due_at for report in blocking)])

    def write_if_due(self, execute: Execute) -> None:
        if monotonic() >= self.due_at:
            self._write_at = monotonic() + PROGRESS_SECONDS
            self.write(execute)

    def has_progress_for(self, runs: Iterable[Run]) -> bool:
        return any(run in self._progress for run in runs)

    def write(self, execute: Execute) -> None:
        """Write all reports in one statement. If the database is unavailable or busy, they are kept for a retry."""
        self._write_starts(execute)
        progress, checkpoints = dict(self._progress), list(self._checkpoints)
        latest_checkpoints = {request.run: request.text for request in checkpoints}
        reports = {
            run: Report(*run.key, progress.get(run), latest_checkpoints.get(run))
            for run in [*progress, *latest_checkpoints]
        }
        # Skip runs that have lost their lease. If a database crash undid the claim, the task's next run has the same
        # lease number, so the report would be stored for the wrong run.
        valid_reports = [report for run, report in reports.items() if not run.lost]
        invalid_keys: set[tuple[UUID, int]] = set()
        stored_keys = self._store_reports(execute, valid_reports, invalid_keys) if valid_reports else set()
        self._forget_written_progress(execute, progress, stored_keys | invalid_keys)
        self._unblock_waiters(execute, self._checkpoints, checkpoints, stored_keys)

    def _forget_written_progress(
        self, execute: Execute, progress: dict[Run, str], handled_keys: set[tuple[UUID, int]]
    ) -> None:
        """Drop the progress that needs no further write. Progress for a locked row is kept for the next write."""
        unstored_runs = [run for run in progress if not run.lost and run.key not in handled_keys]
        owned_keys = get_owned_runs(execute, unstored_runs[0].worker) if unstored_runs else set()
        self.skipped_runs = {run for run in unstored_runs if run.key in owned_keys}
        for run, text in progress.items():
            if self._progress.get(run) == text and run not in self.skipped_runs:
                del self._progress[run]

    def _write_starts(self, execute: Execute) -> None:
        if starts := list(self._starts):
            leases = [report.run.key for report in starts if not report.run.lost]
            sent = monotonic()
            decisions = decide_starts(execute, leases)
            for report in starts:
                report.run.expires = sent + decisions.get(report.run.key, inf)
                if decisions.get(report.run.key) == 0:  # the run is handed back, and its task is then canceled
                    self.refuse(report.run)
            waiting = [report for report in starts if not report.done.is_set()]
            self._unblock_waiters(execute, self._starts, waiting, set(decisions))

    def _unblock_waiters(
        self,
        execute: Execute,
        queue: deque[_PendingReport],
        attempted: list[_PendingReport],
        stored: set[tuple[UUID, int]],
    ) -> None:
        unstored_runs = [report.run for report in attempted if report.run.key not in stored]
        # If another transaction has the task's row locked, the run still has its lease, and the report is tried again.
        owned_keys = get_owned_runs(execute, unstored_runs[0].worker) if unstored_runs else set()
        for report in attempted:
            if report.run.lost or report.run.key in stored or report.run.key not in owned_keys:
                queue.remove(report)
                report.resolve(report.run.key in stored and not report.run.lost)
            else:
                report.due_at = monotonic() + LOCKED_SECONDS

    def _store_reports(
        self, execute: Execute, reports: list[Report], invalid_keys: set[tuple[UUID, int]]
    ) -> set[tuple[UUID, int]]:
        """Return the runs whose report was stored. Add those whose report the database rejects to `invalid_keys`."""
        try:
            return lifecycle.store_reports(execute, reports)
        except UNSTORABLE_ERRORS:
            if len(reports) > 1:  # retry them one by one, so that only the invalid report is refused
                return {key for report in reports for key in self._store_reports(execute, [report], invalid_keys)}
            log_lines.REPORT_REFUSED.log_throttled(reports[0].id, task_id=reports[0].id, exc_info=True)
            invalid_keys.add((reports[0].id, reports[0].lease))
            return set()

    def refuse(self, run: Run) -> None:
        """Drop all reports of a run that has ended or lost its lease."""
        self._progress.pop(run, None)
        for queue in (self._checkpoints, self._starts):
            for report in [report for report in list(queue) if report.run is run]:
                queue.remove(report)
                report.resolve(False)
