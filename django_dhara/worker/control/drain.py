"""Drains a stopping worker: it stops claiming, lets functions finish, and interrupts those that take too long."""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.database.sql import Execute
from django_dhara.telemetry import log_lines
from django_dhara.worker.control.registration import Registration

if TYPE_CHECKING:
    from django_dhara.worker.runs import ClaimedRuns

#: The time allowed for writing the remaining outcomes after the drain.
FINAL_WRITE_SECONDS = 4.0
#: After a second signal, interrupted functions get this long to clean up, instead of their grace period.
HURRIED_CLEANUP_SECONDS = 1.0


class Drain:
    """Tracks whether a worker is stopping, and how far the drain has progressed.

    Args:
        seconds: how long running functions are given to finish.
    """

    def __init__(self, worker: Registration, seconds: float) -> None:
        self._registration, self._seconds = worker, seconds
        #: Whether the worker has been asked to stop. Any thread may set this.
        self.is_requested = False
        #: The number of stop signals received. The second one interrupts the running functions at once.
        self.signals = 0
        #: The monotonic time at which running functions will be interrupted, or None until the drain begins.
        self._deadline: float | None = None
        self._interrupted_at: float | None = None
        self._is_written = False

    @property
    def is_due(self) -> bool:
        """Whether a drain was requested and has not begun yet."""
        return self.is_requested and self._deadline is None

    def update(self, runs: ClaimedRuns) -> None:
        """Begin the drain if it was requested. After the deadline, interrupt the worker's remaining runs.

        The control loop calls this in every iteration.
        """
        if self.is_due:
            log_lines.WORKER_DRAINS.log(
                worker=self._registration.name,
                running=runs.running,
                seconds=self._seconds,
                _was_signaled=self.signals > 0,
            )
            self._deadline = monotonic() + self._seconds
            runs.drain()
        if runs.is_busy and self._deadline is not None and (self.signals > 1 or monotonic() >= self._deadline):
            self._end_runs(runs)

    def _end_runs(self, runs: ClaimedRuns) -> None:
        seconds = HURRIED_CLEANUP_SECONDS if self.signals > 1 else runs.cleanup_seconds
        if self._interrupted_at is None:
            log_lines.WORKER_RELEASES.log(worker=self._registration.name, running=runs.running)
            self._interrupted_at = monotonic()
            runs.interrupt()
        elif monotonic() - self._interrupted_at >= seconds:
            runs.release()

    def write(self, execute: Execute) -> None:
        """Mark the worker's row as draining, unless that was already done."""
        if self._deadline is not None and not self._is_written:
            self._is_written = True
            self._registration.mark_draining(execute)

    def can_exit(self, runs: ClaimedRuns) -> bool:
        """Return whether an idle worker may exit, because its outcomes are written or the time allowed has run out."""
        return self._deadline is not None and (not runs.endings or monotonic() > self._deadline + FINAL_WRITE_SECONDS)
