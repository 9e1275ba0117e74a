"""The outcomes of runs that have ended, kept until the database has accepted them."""

from __future__ import annotations

from collections import Counter
from time import monotonic

from django_dhara.lifecycle import Ending
from django_dhara.run.state import Run


class Endings(dict[Run, Ending]):
    """Maps each run to its unwritten outcome, in the order in which the runs ended."""

    def __init__(self) -> None:
        super().__init__()
        #: When the oldest outcome began waiting to be written.
        self.waiting_since = 0.0
        #: How often the write of a very large outcome has taken too long.
        self.timeouts: Counter[Run] = Counter()

    def add(self, run: Run, ending: Ending) -> None:
        if not self:
            self.waiting_since = monotonic()
        self[run] = ending

    def take(self, run: Run) -> Ending:
        """Remove an outcome that the database has accepted or rejected, and reset `waiting_since`."""
        self.waiting_since = monotonic()
        self.timeouts.pop(run, None)
        return self.pop(run)

    def backdate(self, since: float) -> None:
        """Move `waiting_since` back to when the last write began, in case that write skipped some outcomes."""
        self.waiting_since = since
