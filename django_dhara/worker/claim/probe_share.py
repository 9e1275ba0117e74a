"""Keeps the probes of open breakers, which often hang, from taking all of a worker's slots."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.limits.breakers import MIN_HANG_SECONDS
from django_dhara.limits.claim_planner import ProbeRoom

if TYPE_CHECKING:
    from django_dhara.run.state import Run


class ProbeShare:
    """Gives probes half of an executor's slots, or half of the time if it has only one."""

    def __init__(self) -> None:
        self.runs: set[Run] = set()
        self._rests_until = 0.0

    def end(self, run: Run) -> None:
        self.runs.discard(run)
        self._rests_until = monotonic() + min(monotonic() - run.taken, MIN_HANG_SECONDS)

    def room(self, function: str, slots: int) -> ProbeRoom:
        """A function's only probe may exceed the half, so that another one's many open keys cannot keep it waiting."""
        if slots <= 1:
            is_resting = monotonic() < self._rests_until
            return ProbeRoom(int(not (self.runs or is_resting)), self._rests_until - monotonic() if is_resting else inf)
        may_exceed = len(self.runs) < slots * 3 // 4 and all(run.claim.function != function for run in self.runs)
        return ProbeRoom(max(slots // 2 - len(self.runs), int(may_exceed)))
