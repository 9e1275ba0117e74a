"""Which part of the queue a worker's next claim scans: usually from a saved position, sometimes the whole queue.

While a transaction holds an old snapshot (a dump, a report, a forgotten session), PostgreSQL cannot remove the index
entries of claimed tasks. A claim that began at the head of the index would scan all of them again. So a claim begins at
a saved position in each part of the index. A task can appear before that position, because its transaction was slow to
commit or it was requeued. The next full scan finds such tasks. A saved position is always at least
`lifecycle.claim.LATE_SECONDS` old. The pause between full scans is proportional to their cost: usually a few
milliseconds, and a second once dead entries make a scan take a hundred milliseconds.

When the worker has no capacity for one kind of function (plain or async), a claim excludes those functions and has to
scan past all of their waiting tasks. If it finds nothing, the next such claim is delayed in the same proportion.
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.lifecycle import Claim, ClaimResult, ClaimView
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.worker.prefetch import Demand

#: The pause after a full scan, or after an empty claim that excluded functions, as a multiple of its duration.
PAUSE_RATIO = 10.0
#: The pause is capped, because a claim may have been slow only because the worker was frozen.
MAX_PAUSE_SECONDS = 10.0


class ClaimScope:
    """The index positions and scan pauses that a worker keeps between claims."""

    def __init__(self) -> None:
        self.forget()

    def forget(self) -> None:
        """Reset everything, so that the next claim is a full scan. The worker may be on a different server now."""
        self._view, self._claimed_at = ClaimView(), 0.0
        #: When the next full scan is allowed, and when claims may exclude functions again.
        self.whole_at = self.rests_until = 0.0
        #: Was the last claim a full scan?
        self._was_full_scan = False
        #: The kinds of tasks (see `Demand`) that seem to have nothing waiting, and how long to assume that: until the
        #: next full scan, or until something wakes the worker.
        self._absent: dict[str, float] = {}
        #: The kinds that the last claim asked for, if it was a full scan and found nothing.
        self.found_none_of: frozenset[str] = frozenset()

    def look(self) -> ClaimView:
        """Return the part of the index that the next claim should scan."""
        self._claimed_at = monotonic()
        self._was_full_scan = self._view.is_whole or self._claimed_at >= self.whole_at
        return ClaimView(places=self._view.places) if self._was_full_scan else self._view

    def learn(self, demand: Demand, haul: ClaimResult, *, has_left_some: bool = False) -> None:
        """Record the result of a claim. `has_left_some` is true if it skipped tasks in favor of held ones."""
        self._view = haul.view
        now = monotonic()
        pause_ends = now + min((now - self._claimed_at) * PAUSE_RATIO, MAX_PAUSE_SECONDS)
        if self._was_full_scan:
            self.whole_at = pause_ends
        for kind in _get_claimed_kinds(haul.claims):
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
        """Return whether this claim has to wait, because it excludes functions and the last such claim was empty."""
        return bool(demand.left_out) and monotonic() < self.rests_until

    def may_bring(self, demand: Demand) -> bool:
        """Return whether a claim for `demand` might find a task, judging by earlier claims."""
        now = monotonic()
        return not self.rests(demand) and any(self._absent.get(kind, 0.0) <= now for kind in demand.kinds)

    @property
    def look_again_at(self) -> float:
        """When to claim again after a partial scan that found nothing."""
        return min((until for until in self._absent.values() if until > self._claimed_at), default=inf)


def _get_claimed_kinds(claims: Iterable[Claim]) -> set[str]:
    found = {"async" if claim.function in registry.async_paths else "plain" for claim in claims}
    return found | {kind for claim in claims if claim.is_suspect for kind in ("suspect", "repeated suspect")}
