"""The drain of a stopping worker: it claims nothing more, lets functions finish, and interrupts those that take too
long."""

from __future__ import annotations

from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.database.sql import Execute
from django_dhara.telemetry import log_lines
from django_dhara.worker.registration import Registration

if TYPE_CHECKING:
    from django_dhara.worker.claimed_runs import ClaimedRuns

#: For the last statements after the drain.
FAREWELL_SECONDS = 4.0


class Drain:
    """Whether a worker stops, and how far it is.

    Args:
        worker: writes the worker's row.
        seconds: how long functions have to finish.
    """

    def __init__(self, worker: Registration, seconds: float) -> None:
        self._worker, self._seconds = worker, seconds
        #: Should the worker stop? Set from any thread.
        self.is_wanted = False
        #: How many signals have asked for it. The second one interrupts the running functions at once.
        self.signals = 0
        #: When functions are interrupted, by the monotonic clock; None: the drain has not begun.
        self._ends: float | None = None
        self._is_written = False

    @property
    def is_due(self) -> bool:
        """Should the control loop begin it?"""
        return self.is_wanted and self._ends is None

    def follow(self, held: ClaimedRuns) -> None:
        """Begin the drain if it is due, and interrupt the functions that outlive it. Call it in every round."""
        if self.is_due:
            log_lines.WORKER_DRAINS.log(worker=self._worker.name, running=held.running, seconds=self._seconds)
            self._ends = monotonic() + self._seconds
            held.drain()
        if held.is_busy and self._is_over:
            log_lines.WORKER_RELEASES.log(worker=self._worker.name, running=held.running)
            held.release()

    @property
    def _is_over(self) -> bool:
        return self._ends is not None and (self.signals > 1 or monotonic() >= self._ends)

    def write(self, execute: Execute) -> None:
        """Write into the worker's row that it drains, once."""
        if self._ends is not None and not self._is_written:
            self._is_written = True
            self._worker.draining(execute)

    def may_leave(self, held: ClaimedRuns) -> bool:
        """May the worker exit when no function runs? Not before its outcomes are written, or that takes too long."""
        return self._ends is not None and (not held.endings or monotonic() > self._ends + FAREWELL_SECONDS)
