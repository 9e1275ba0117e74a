"""Keeps the probes of open breakers, which often hang, from taking all of a worker's slots."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.limits.breakers import MIN_HANG_SECONDS
from django_dhara.limits.claim_planner import ProbeRoom

if TYPE_CHECKING:
    from django_dhara.limits.keys import Lane
    from django_dhara.run.state import Run


class ProbeShare:
    """Gives probes half of an executor's slots, or half of the time if it has only one."""

    def __init__(self) -> None:
        self.runs: set[Run] = set()
        self._rests_until = 0.0
        #: Since when each lane has found no room.
        self._refused_at: dict[Lane, float] = {}

    def end(self, run: Run) -> None:
        self.runs.discard(run)
        self._rests_until = monotonic() + min(monotonic() - run.taken, MIN_HANG_SECONDS)

    def room(self, lane: Lane, slots: int) -> ProbeRoom:
        """One probe may exceed the half if its function has no other, or if higher priorities take all the room."""
        if slots <= 1:
            is_resting = monotonic() < self._rests_until
            return ProbeRoom(int(not (self.runs or is_resting)), self._rests_until - monotonic() if is_resting else inf)
        is_starved = monotonic() - self._refused_at.get(lane, inf) > MIN_HANG_SECONDS
        may_exceed = is_starved or all(run.claim.function != lane.function for run in self.runs)
        free = max(slots // 2 - len(self.runs), int(may_exceed and len(self.runs) < slots * 3 // 4))
        if free:
            self._refused_at.pop(lane, None)
        else:
            self._refused_at.setdefault(lane, monotonic())
        return ProbeRoom(free)
