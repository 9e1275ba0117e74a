"""Writes what running functions report: progress and checkpoints go from the functions' threads to the database."""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Iterable
from uuid import UUID

from django_dhara import lifecycle
from django_dhara.database.sql import Execute
from django_dhara.lifecycle import Report
from django_dhara.run.checkpoints import lease_lost_error
from django_dhara.run.execution import Run
from django_dhara.telemetry import log_lines
from django_dhara.worker.settling import UNSTORABLE_ERRORS


class _PendingReport:
    """A thread that waits until its checkpoint is stored or refused. If `text` is empty, it waits until the start of
    its run is stored."""

    def __init__(self, run: Run, text: str = "") -> None:
        self.run, self.text = run, text
        self.answered = threading.Event()
        self.accepted = False

    def answer(self, accepted: bool) -> None:
        self.accepted = accepted
        self.answered.set()


class Reports:
    """The `Reporter` of a worker: functions' threads add reports, the control loop writes them.

    Args:
        ring: wakes the control loop.
    """

    def __init__(self, ring: Callable[[], None]) -> None:
        self._ring = ring
        self._progress: dict[Run, str] = {}
        self._checkpoints: deque[_PendingReport] = deque()
        self._starts: deque[_PendingReport] = deque()

    def start(self, run: Run) -> bool:
        waiting = _PendingReport(run)
        self._starts.append(waiting)
        self._ring()
        waiting.answered.wait()
        return waiting.accepted

    def progress(self, run: Run, text: str) -> None:
        self._progress[run] = text

    def checkpoint(self, run: Run, text: str) -> None:
        waiting = _PendingReport(run, text)
        self._checkpoints.append(waiting)
        self._ring()
        waiting.answered.wait()
        if not waiting.accepted:
            raise lease_lost_error(run)

    @property
    def is_urgent(self) -> bool:
        """Whether a function is blocked until its report is written."""
        return bool(self._checkpoints or self._starts)

    def __bool__(self) -> bool:
        return bool(self._progress or self._checkpoints or self._starts)

    def concern(self, runs: Iterable[Run]) -> bool:
        """Return whether any of these runs has unwritten progress."""
        return any(run in self._progress for run in runs)

    def write(self, execute: Execute) -> None:
        """Write all reports in one statement. They are kept if the database is unavailable or busy."""
        self._write_starts(execute)
        progress, checkpoints = dict(self._progress), list(self._checkpoints)
        newest = {waiting.run: waiting.text for waiting in checkpoints}
        reports = {run: Report(*run.key, progress.get(run), newest.get(run)) for run in [*progress, *newest]}
        # Skip lost runs: after a server crash has undone a claim, the next run gets the same lease number.
        wanted = [report for run, report in reports.items() if not run.lost]
        taken = self._store_reports(execute, wanted) if wanted else set()
        for run, text in progress.items():
            if self._progress.get(run) == text:
                del self._progress[run]
        self._unblock_waiters(execute, self._checkpoints, checkpoints, taken)

    def _write_starts(self, execute: Execute) -> None:
        if starts := list(self._starts):
            leases = [waiting.run.key for waiting in starts if not waiting.run.lost]
            self._unblock_waiters(execute, self._starts, starts, lifecycle.record_starts(execute, leases))

    def _unblock_waiters(
        self, execute: Execute, queue: deque[_PendingReport], asked: list[_PendingReport], taken: set[tuple[UUID, int]]
    ) -> None:
        missing = [waiting.run for waiting in asked if waiting.run.key not in taken]
        # If another transaction has the task's row locked, the run still has its lease, and the report is tried again.
        locked = lifecycle.get_owned_runs(execute, missing[0].worker) if missing else set()
        for waiting in asked:
            if waiting.run.lost or waiting.run.key in taken or waiting.run.key not in locked:
                queue.remove(waiting)
                waiting.answer(waiting.run.key in taken and not waiting.run.lost)

    def _store_reports(self, execute: Execute, reports: list[Report]) -> set[tuple[UUID, int]]:
        try:
            return lifecycle.store_reports(execute, reports)
        except UNSTORABLE_ERRORS:
            if len(reports) > 1:  # one by one, so that only the bad one is refused
                return {key for report in reports for key in self._store_reports(execute, [report])}
            log_lines.REPORT_REFUSED.log_throttled(reports[0].id, task_id=reports[0].id, exc_info=True)
            return set()

    def refuse(self, run: Run) -> None:
        """Drop all reports of a run that has ended or lost its lease."""
        self._progress.pop(run, None)
        for queue in (self._checkpoints, self._starts):
            for waiting in [waiting for waiting in list(queue) if waiting.run is run]:
                queue.remove(waiting)
                waiting.answer(False)
