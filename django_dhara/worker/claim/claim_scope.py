"""Decides where a worker's next claim starts to scan: usually at a saved position, sometimes at the beginning.

While a transaction holds an old snapshot (a dump, a report, a forgotten session), PostgreSQL cannot remove the index
entries of claimed tasks. A claim that started at the beginning of the index would have to scan all of these dead
entries. To avoid that, a claim starts at a saved position in each part of the index. A saved position always points to
a `run_at` that is at least `lifecycle.claim.LATE_SECONDS` old.

A task can still appear before the saved position, if its transaction was slow to commit or it was requeued. So now and
then a claim is a *rescan*, which starts earlier. There are three kinds:

- A *full scan* reads the index from its beginning. Normally, every rescan is one.
- A *long rescan* goes back to the time of the second-to-last full scan.
- A *short rescan* goes back a few seconds.

The pause between rescans is proportional to their cost. It is usually a few milliseconds, and grows to a second when
dead entries make a full scan take a hundred milliseconds. That would cost the server a tenth of a core for each worker.
So while the worker knows of an old snapshot, most rescans are short. Full scans become rare, unless they find tasks
that the others have missed. The tasks of functions that the worker lacks are passed in the same way as dead entries,
but then a full scan comes at least every `MAX_PAUSE_SECONDS`.

If many lanes have nothing to do, claims *skip the idle lanes*, and keep no positions in them. Only rescans, and claims
that can take a task, then look for further lanes. Now and then, a *recount* reads every lane, to count the idle ones
and find the long ones.

When the worker has no capacity for one kind of function (plain or async), a claim excludes those functions and has to
scan past all of their waiting tasks. If it finds nothing, the next such claim is also delayed in proportion to its
cost.
"""

from __future__ import annotations

import json
from collections import deque
from collections.abc import Iterable
from datetime import datetime
from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.lifecycle import Claim, QueueSelection
from django_dhara.lifecycle.claim import FULL_SCAN, ClaimResult, ClaimView
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.worker.claim.prefetch import Demand

#: The pause before an expensive claim is repeated, as a multiple of the time that it took. This applies to rescans,
#: and to claims that excluded some functions and found nothing.
PAUSE_RATIO = 10.0
#: The maximum pause between scans. Without this cap, a worker that was frozen during a claim would pause for a very
#: long time afterward.
MAX_PAUSE_SECONDS = 10.0
#: While full scans may become rare, each one that finds no missed task multiplies the pauses by this factor.
BACKOFF = 4
#: The largest multiplier, and the longest pause between two full scans.
MAX_BACKOFF, MAX_BACKOFF_SECONDS = 64, 300.0
#: The shortest rescans find the tasks that have committed up to this many seconds late.
RECENT_SECONDS = 2.0
#: While idle lanes are skipped, the pause between rescans is this many times as long, but not above the maximum.
IDLE_LANES_FACTOR, MAX_IDLE_LANES_SECONDS = 10, 0.25
#: Tasks of unknown functions make full scans rare only if such a scan takes longer than this.
SLOW_SCAN_SECONDS = 0.02


class _Rescans:
    """Decides whether a rescan is short, long or a full scan."""

    def __init__(self) -> None:
        #: The earliest times for the next full scan, and for the next long rescan.
        self.full_scan_at = self._long_at = 0.0
        #: When two earlier scans ended, and the `since` of their views: the last full scans, and two recent ones.
        self._full_scans, self._recent = (deque([(-inf, FULL_SCAN.since)] * 2, maxlen=2) for _ in range(2))
        self._backoff, self._pause, self._is_long = 1, 0.0, False

    def next_since(self, now: float) -> str:
        self._is_long = self._long_at <= now < self.full_scan_at
        if now >= self.full_scan_at:
            return FULL_SCAN.since
        return (self._full_scans if self._is_long else self._recent)[0][1]

    def covers(self, claim: Claim, now: float) -> bool:
        """Return whether it takes no full scan to find a task of this age."""
        return (claim.attempted_at - claim.run_at).total_seconds() < now - self._full_scans[0][0]

    def record_full_scan(self, since: str, pause: float, now: float, *, backs_off: bool) -> None:
        self._backoff, self._pause = min(self._backoff * BACKOFF, MAX_BACKOFF) if backs_off else 1, pause
        self.full_scan_at = now + min(pause * self._backoff, MAX_BACKOFF_SECONDS) if backs_off else 0.0
        self._full_scans.append((now, since))

    def record(self, since: str, pause: float, now: float) -> float:
        """Record any rescan, and return the pause after it, which is no longer than that of a full scan."""
        if self._is_long:  # the next one may come a pause early, rather than a pause late
            self._long_at = now + min(pause * self._backoff, MAX_BACKOFF_SECONDS) - self._pause
        if now >= self._recent[1][0] + RECENT_SECONDS:
            self._recent.append((now, since))
        return max(pause, min(pause * self._backoff, self._pause))


class ClaimScope:
    """The index positions and scan pauses that a worker keeps between claims."""

    def __init__(self) -> None:
        #: Whether a survey has found that an old snapshot makes full scans slow.
        self.has_old_snapshot = False
        self.reset()

    def reset(self) -> None:
        """Discard the saved positions and pauses, so that the next claim is a full scan."""
        self._view, self._claimed_at = FULL_SCAN, 0.0
        #: The earliest times for the next rescan, and for the next claim that excludes functions.
        self.rescan_at = self.exclusions_paused_until = 0.0
        #: Whether the last claim was a rescan, and whether that was a full scan.
        self._was_rescan = self._was_full_scan = False
        self._rescans = _Rescans()
        #: Whether the last claim skipped idle lanes, and when to read every lane again.
        self._skipped_idle_lanes, self._recount_at = False, 0.0
        #: Whether the positions may have passed tasks of unknown functions.
        self._has_passed_unknown = False
        #: The `run_at` of the first task that the last claim returned.
        self._last_run_at: datetime | None = None
        #: When to check again for each kind of task (see `Demand`) that a claim did not find. After a partial scan,
        #: this is the time of the next rescan. After a full scan it is infinity, so the worker waits for a
        #: notification or the next poll.
        self._empty_until: dict[str, float] = {}
        #: The kinds of tasks that the last claim requested, if it was a full scan and found nothing.
        self.exhausted_kinds: frozenset[str] = frozenset()

    def exchange_lanes(self, lanes: str, wanted: QueueSelection) -> list[dict[str, object]]:
        """Keep a position in each of a survey's lanes, and return all positions, because the survey may lack some.

        Without a position, each claim would read all dead entries of an empty lane.
        """
        self._view = self._view.with_lanes(
            (lane["queue"], lane["priority"])
            for lane in json.loads(lanes)
            if lane["backend"] == wanted.backend and (not wanted.queues or lane["queue"] in wanted.queues)
        )
        places = [] if self._has_passed_unknown else json.loads(self._view.places)
        return [place | {"backend": wanted.backend} for place in places]

    def expect_new_tasks(self) -> None:
        self.exhausted_kinds = frozenset()

    def end_backoff(self) -> None:
        """Make the next rescan a full scan."""
        self._rescans.full_scan_at = 0.0

    def next_view(self, demand: Demand | None = None) -> ClaimView:
        """Return the part of the index that the next claim should scan.

        If a claim that excludes functions finds nothing, it is repeated until it has made a rescan. So its second
        try is always a rescan. Otherwise, the more frequent claims for all functions could take every rescan.
        """
        self._claimed_at, view = monotonic(), self._view
        if demand and demand.unknown:
            view = view._replace(skipped=demand.unknown)
        elif not self.has_old_snapshot:
            self.end_backoff()
        is_second_try = bool(demand and self._get_retried_kinds(demand))
        self._was_rescan = view.is_full_scan or self._claimed_at >= self.rescan_at or is_second_try
        if self._was_rescan and not view.is_full_scan:
            view = view._replace(since=self._rescans.next_since(self._claimed_at))
        if view.skips_idle_lanes:
            is_recount = self._claimed_at >= self._recount_at
            view = view._replace(skips_idle_lanes=not is_recount, finds_lanes=is_recount or self._was_rescan)
        self._was_full_scan, self._skipped_idle_lanes = view.is_full_scan, view.skips_idle_lanes
        return view

    def _get_retried_kinds(self, demand: Demand) -> set[str]:
        """Return the kinds of tasks that a claim which excludes functions looks for a second time."""
        kinds = demand.kinds if demand.limit and demand.lacks_capacity else ()
        return {kind for kind in kinds if self._empty_until.get(kind, inf) <= self._claimed_at}

    def record_claim(self, demand: Demand, result: ClaimResult, *, has_left_some: bool = False) -> None:
        """Record the result of a claim.

        Args:
            has_left_some: whether the claim skipped pending tasks because held tasks take precedence.
        """
        self._view = result.view
        now = monotonic()
        pause = min((now - self._claimed_at) * PAUSE_RATIO, MAX_PAUSE_SECONDS)
        if result.view.skips_idle_lanes and not self._skipped_idle_lanes:  # it has read every lane, unlike the next
            self._recount_at, pause = now + min(pause * MAX_BACKOFF, MAX_BACKOFF_SECONDS), 0.0
        if self._was_rescan:
            passes_many = bool(demand.unknown) and pause > SLOW_SCAN_SECONDS * PAUSE_RATIO
            self._record_rescan(result, pause, now, may_back_off=self.has_old_snapshot or passes_many)
        self._has_passed_unknown = bool(demand.unknown) or (self._has_passed_unknown and not self._was_full_scan)
        self._last_run_at = result.claims[0].run_at if result.claims else None
        for kind in _get_claimed_kinds(result.claims) | self._get_retried_kinds(demand):
            self._empty_until.pop(kind, None)
        self.exhausted_kinds = frozenset()
        if has_left_some:
            self._empty_until.clear()
        elif not result.claims:
            retry_at = max(self.rescan_at, self._rescans.full_scan_at if self._was_rescan else 0.0)
            self._empty_until |= dict.fromkeys(demand.kinds, inf if self._was_full_scan else retry_at)
            if self._was_full_scan:
                self.exhausted_kinds = demand.kinds
            if demand.lacks_capacity:
                self.exclusions_paused_until = now + pause

    def _record_rescan(self, result: ClaimResult, pause: float, now: float, *, may_back_off: bool) -> None:
        scans, last_run_at = self._rescans, self._last_run_at
        if self._was_full_scan:  # the tasks of a backlog are old too, but they follow those of the previous claim
            claims = (claim for claim in result.claims if last_run_at is None or claim.run_at < last_run_at)
            backs_off = may_back_off and all(scans.covers(claim, now) for claim in claims)
            scans.record_full_scan(result.view.since, pause, now, backs_off=backs_off)
            if not self.has_old_snapshot:
                scans.full_scan_at = min(scans.full_scan_at, now + MAX_PAUSE_SECONDS)
        stretched = scans.record(result.view.since, pause, now)
        if self._skipped_idle_lanes:
            stretched = max(stretched, min(pause * IDLE_LANES_FACTOR, MAX_IDLE_LANES_SECONDS))
        # If the scan was early, the rest of the previous pause is added.
        self.rescan_at = min(max(now, self.rescan_at) + stretched, now + MAX_PAUSE_SECONDS)

    def must_wait(self, demand: Demand) -> bool:
        """Return whether to delay a claim that excludes functions, because the previous one found nothing."""
        return demand.lacks_capacity and monotonic() < self.exclusions_paused_until

    def may_find_tasks(self, demand: Demand) -> bool:
        """Return whether a claim for `demand` might find a task, judging by earlier claims."""
        now = monotonic()
        return not self.must_wait(demand) and any(self._empty_until.get(kind, 0.0) <= now for kind in demand.kinds)

    @property
    def retry_at(self) -> float:
        """When to claim again after a partial scan that found nothing."""
        return min(
            (retry_time for retry_time in self._empty_until.values() if retry_time > self._claimed_at), default=inf
        )


def _get_claimed_kinds(claims: Iterable[Claim]) -> set[str]:
    kinds = {"async" if claim.function in registry.async_paths else "plain" for claim in claims}
    return kinds | {"suspect", "repeated suspect", "shared suspect"} if any(c.is_suspect for c in claims) else kinds
