"""Which part of the queue a worker's next claim scans: usually from where the last one began, sometimes all of it.

While a transaction holds an old snapshot (a dump, a report, a forgotten session), PostgreSQL cannot remove the index
entries of claimed tasks. A claim that began at the head of the index would scan all of them again. So a claim begins at
a remembered place in each part of the index. Tasks that appear before that place, because their transaction took long
to commit or they were returned to the queue, are found by the next full scan. A place is never younger than
`lifecycle.claim.LATE_SECONDS`. The pause between full scans is proportional to their cost: usually some milliseconds,
and a second once dead entries make a scan take a hundred milliseconds.

A claim that leaves functions out, because it has no room for their kind, scans all of their waiting tasks. If it finds
nothing, such claims pause in the same proportion.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.lifecycle import Claim, Claimed, ClaimView
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.worker.prefetch import Demand

#: The pause after a full scan, or after a claim that left functions out and found nothing, as a multiple of its
#: duration.
PAUSE_RATIO = 10.0
#: A claim may also have taken long because the worker was frozen.
LONGEST_PAUSE_SECONDS = 10.0


class ClaimScope:
    """What one worker remembers of the index between its claims."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Forget everything, so that the next claim is a full scan: it may be another server."""
        self._view, self._claimed_at = ClaimView(), 0.0
        #: When the next full scan is allowed, and when functions may be left out again.
        self.whole_at = self.rests_until = 0.0
        #: Was the last claim a full scan?
        self._was_full_scan = False
        #: Kinds of tasks (see `Demand`) of which none seems to wait, and until when to assume that: until the next full
        #: scan, or until something wakes the worker.
        self._absent: dict[str, float] = {}
        #: The kinds of which the last claim, a full scan, found nothing.
        self.found_none_of: frozenset[str] = frozenset()

    def look(self) -> ClaimView:
        """What the next claim scans."""
        self._claimed_at = monotonic()
        self._was_full_scan = self._view.is_whole or self._claimed_at >= self.whole_at
        return ClaimView(places=self._view.places) if self._was_full_scan else self._view

    def learn(self, demand: Demand, haul: Claimed, *, has_left_some: bool = False) -> None:
        """Record what a claim for `demand` returned. `has_left_some`: it gave way to held tasks."""
        self._view = haul.view
        now = monotonic()
        pause_ends = now + min((now - self._claimed_at) * PAUSE_RATIO, LONGEST_PAUSE_SECONDS)
        if self._was_full_scan:
            self.whole_at = pause_ends
        for kind in _kinds(haul.claims):
            self._absent.pop(kind, None)
        self.found_none_of = frozenset()
        if has_left_some:
            self._absent.clear()
        elif not haul.claims:
            self._absent |= dict.fromkeys(demand.kinds, inf if self._was_full_scan else self.whole_at)
            if self._was_full_scan:
                self.found_none_of = demand.kinds
            if demand.left_out:
                self.rests_until = pause_ends

    def rests(self, demand: Demand) -> bool:
        """Do claims that leave functions out still pause after an expensive one?"""
        return bool(demand.left_out) and monotonic() < self.rests_until

    def may_bring(self, demand: Demand) -> bool:
        """May a claim for `demand` find anything, as far as is known?"""
        now = monotonic()
        return not self.rests(demand) and any(self._absent.get(kind, 0.0) <= now for kind in demand.kinds)

    @property
    def look_again_at(self) -> float:
        """When to claim again after a partial scan that found nothing."""
        return min((until for until in self._absent.values() if until > self._claimed_at), default=inf)


def _kinds(claims: Iterable[Claim]) -> set[str]:
    found = {"async" if claim.function in registry.async_paths else "plain" for claim in claims}
    return found | {kind for claim in claims if claim.is_suspect for kind in ("suspect", "repeated suspect")}
