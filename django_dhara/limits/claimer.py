"""Claims limited tasks for one worker: finds the lanes, chooses lines, reads their capacity and claims tasks.

A scan (`look()`) picks up changes made by other processes: new tasks, freed slots and changed limits. The worker scans
on every poll and wake-up, but less often if there are enough lines for scanning to keep the database busy. A worker
whose code declares no limits does not scan until the sweep reports that limited tasks are waiting.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping
from math import inf
from time import monotonic

from django_dhara.database.sql import Execute
from django_dhara.lifecycle.claim import Claim, QueueSelection
from django_dhara.lifecycle.claim_one import ClaimSettings
from django_dhara.limits import rules
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim import ClaimOutcome, claim_limited
from django_dhara.limits.fairness import SLICE, RoundRobin
from django_dhara.limits.keys import Lane, split_key, split_line
from django_dhara.models import IN_LINE
from django_dhara.tasks import registry

#: The maximum number of tasks per claim, chosen so that the result fits into the socket buffers; see `limits/claim.py`.
MAX_TASKS = 250
#: The minimum interval between scans, as a multiple of the last scan's duration: after a wake-up, and when polling.
WOKEN_RATIO, POLL_RATIO = 4.0, 25.0
#: A scan's measured duration is capped at this, because the worker may have been frozen during the scan.
MAX_COST_SECONDS = 0.2
#: A search that finds no task stops after this many seconds, so that the worker can do its other work.
SEARCH_SECONDS = 0.02

_FIRST_LANE_WHERE = f"""(SELECT queue, function, priority FROM dhara_task
    WHERE {IN_LINE} AND backend = %(backend)s AND {{}}
         ORDER BY queue, function, priority LIMIT 1)"""
#: The first lane of a backend.
FIRST_LANE = _FIRST_LANE_WHERE.format("true")
#: Lists the lanes with a loose index scan. The columns are compared one by one; `lifecycle/lanes.py` explains why.
_LANES = f"""/* dhara:held_lanes */
WITH RECURSIVE lane AS (
    {FIRST_LANE}
    UNION ALL
    SELECT next.* FROM lane CROSS JOIN LATERAL (
        {_FIRST_LANE_WHERE.format("queue = lane.queue AND function = lane.function AND priority > lane.priority")}
        UNION ALL {_FIRST_LANE_WHERE.format("queue = lane.queue AND function > lane.function")}
        UNION ALL {_FIRST_LANE_WHERE.format("queue > lane.queue")}
        LIMIT 1) AS next
)
SELECT *, queue IN (SELECT name FROM dhara_queue WHERE backend = %(backend)s AND paused_at IS NOT NULL) FROM lane
"""
#: Ids grow with time, so these are the lines of the newest tasks.
_NEWEST_LINES = f"""/* dhara:newest_lines */
SELECT queue, function, priority, line FROM (SELECT * FROM dhara_task ORDER BY id DESC LIMIT 100) AS task
WHERE {IN_LINE} AND backend = %(backend)s AND run_at <= statement_timestamp() AND line IS NOT NULL ORDER BY id
"""


def waiting_lanes(execute: Execute, backend: str) -> dict[Lane, bool]:
    """Return the lanes that have waiting tasks, each mapped to whether its queue is paused."""
    return {Lane(*row[:3]): row[3] for row in execute(_LANES, {"backend": backend})}


class LimitClaimer:
    """Tracks the limited tasks that wait in one worker's queues, and claims them. Times use the monotonic clock."""

    def __init__(self, wanted: QueueSelection, poll_seconds: float) -> None:
        self._wanted, self._poll_seconds = wanted, poll_seconds
        #: Whether limited tasks were waiting at the last scan, or have been reported since.
        self.has_lines = False
        self._turns: dict[Lane, RoundRobin] = {}
        self._rules: Mapping[str, rules.Rule] = {}
        self._keeps_rules_until = 0.0
        #: When the last scan began, and how many seconds it took, including the index scans for lines.
        self._looked_at = self._cost = 0.0
        self._wakes_at = 0.0
        #: When full scans are slow, a wake-up first checks only the lines of the newest tasks.
        self._seeks_newest = False
        #: How many lines to try at once. The number grows as long as every line that is tried is blocked.
        self._reach = 0

    @property
    def is_needed(self) -> bool:
        return self.has_lines or bool(registry.limited)

    @property
    def look_at(self) -> float:
        if self._seeks_newest:
            return 0.0
        cost = min(self._cost, MAX_COST_SECONDS)
        woken = max(self._wakes_at, self._looked_at + cost * WOKEN_RATIO)
        return min(woken, self._looked_at + max(self._poll_seconds, cost * POLL_RATIO))

    def due_at(self, left_out: Collection[str]) -> float:
        """Return when the next line can be tried, ignoring the functions in `left_out`."""
        return min((each.due_at for lane, each in self._turns.items() if lane.function not in left_out), default=inf)

    def goes_on(self, left_out: Collection[str], seconds: float) -> bool:
        """Return whether the worker should not exit yet: a scan is due, or a task may start within `seconds`."""
        times = [turns.opens_at for lane, turns in self._turns.items() if lane.function not in left_out]
        return self.is_needed and (not self._wakes_at or min(times, default=inf) < monotonic() + seconds)

    def keep_rules(self, seconds: float) -> None:
        """Keep the current rules for `seconds`.

        Right after an outage, the workers that declared them appear to be dead, so the rules would be dropped.
        """
        self._keeps_rules_until = monotonic() + seconds if self._rules else 0.0

    def wake(self) -> None:
        """Schedule a scan soon."""
        self._wakes_at, self._seeks_newest = 0.0, self._cost > SEARCH_SECONDS

    def free(self, line: str) -> None:
        """Unblock the lines that share a key with `line`, after one of its runs has been settled."""
        for key in split_line(line):
            for turns in self._turns.values():
                turns.free(key)
            if (rule := self._rules.get(split_key(key)[0])) and rule.fifo:
                self.wake()  # the key's next task may be in a line that was dropped because it could not start one

    def look(self, execute: Execute) -> None:
        """Scan for lanes with waiting tasks, and reload the rules."""
        if self._seeks_newest:
            self._add_newest_lines(execute)
            if monotonic() < self.look_at:
                return
        began = monotonic()
        found = {
            lane: shut for lane, shut in waiting_lanes(execute, self._wanted.backend).items() if self._serves(lane)
        }
        kept = self._rules if began < self._keeps_rules_until else {}
        self._rules = {**(rules.current_rules(execute, self._wanted.backend) if found else {}), **kept}
        self._turns = {
            lane: self._turns.get(lane) or RoundRobin(self._wanted.backend, lane) for lane in found if not found[lane]
        }
        for turns in self._turns.values():
            turns.look_again()
        self.has_lines = bool(found)
        self._looked_at, self._cost, self._wakes_at = began, monotonic() - began, inf

    def _add_newest_lines(self, execute: Execute) -> None:
        self._seeks_newest = False
        for *lane, line in execute(_NEWEST_LINES, {"backend": self._wanted.backend}):
            if turns := self._turns.get(Lane(*lane)):
                turns.add(line)

    def _serves(self, lane: Lane) -> bool:
        return self._wanted.takes(lane.queue)

    def next_lane(self, left_out: Collection[str]) -> Lane | None:
        """The lane to try next."""
        now = monotonic()
        due = [lane for lane, turns in self._turns.items() if turns.due_at <= now and lane.function not in left_out]
        return min(due, key=lambda lane: _lane_sort_key(self._turns[lane]), default=None)

    def take(self, execute: Execute, terms: ClaimSettings, most: int, left_out: Collection[str] = ()) -> list[Claim]:
        """Claim at most `most` tasks of one lane, without their contents. Only the highest priority is tried."""
        ends, first = monotonic() + SEARCH_SECONDS, self.next_lane(left_out)
        while first and (lane := self.next_lane(left_out)) and lane.priority >= first.priority:
            if (claims := self._try(execute, self._turns[lane], terms, min(most, MAX_TASKS))) or monotonic() > ends:
                return claims
        return []

    def _try(self, execute: Execute, turns: RoundRobin, terms: ClaimSettings, most: int) -> list[Claim]:
        began = monotonic()
        due_in = turns.walk(execute)
        walked = monotonic()
        self._wakes_at = min(self._wakes_at, walked + due_in)
        lines = turns.pop(max(most, self._reach))
        claims = self._serve(execute, turns, lines, terms, most) if lines else []
        if claims:
            turns.served_at = walked
        self._reach = 0 if claims else min(len(lines) * 16, SLICE)
        self._cost += walked - began
        return claims

    def _serve(
        self, execute: Execute, turns: RoundRobin, lines: list[str], terms: ClaimSettings, most: int
    ) -> list[Claim]:
        rooms = self._rooms(execute, turns.lane, {key for line in lines for key in split_line(line)})
        rooms.rewind(execute)
        shares = {} if self._unblock_higher_lanes(turns, rooms) else rooms.share_out(lines, most)
        taken = claim_limited(execute, turns.lane, shares, rooms, terms) if shares else ClaimOutcome([], set())
        counts = Counter(claim.line or "" for claim in taken.claims)
        for line, count in counts.items():
            rooms.use(line, count)
        # A line that returned fewer tasks than requested is assumed to be empty, and is dropped.
        waiting = [line for line in lines if line not in shares or line in taken.missed]
        served = [line for line in turns.served([*filter(counts.get, shares)]) if counts[line] == shares[line]]
        _requeue_lines(turns, rooms, waiting + served)
        if taken.missed:
            turns.skip_ahead()
        # A key has no rule if its module is not imported yet. Drop such keys, so that `admit` sees they are missing.
        for claim in taken.claims:
            claim.line = "".join(f"{key}\n" for key in split_line(claim.line or "") if key in rooms)
        return taken.claims

    def _unblock_higher_lanes(self, turns: RoundRobin, rooms: Capacities) -> bool:
        """Unblock higher-ranked lanes that wait for keys which now have capacity. Returns whether there were any."""
        before = [other for other in self._turns.values() if _lane_sort_key(other) < _lane_sort_key(turns)]
        return sum(other.free(key) for other in before for key, room in rooms.items() if room.free) > 0

    def _rooms(self, execute: Execute, lane: Lane, keys: set[str]) -> Capacities:
        return Capacities(execute, self._wanted.backend, self._rules, keys, lane.function)


def _lane_sort_key(turns: RoundRobin) -> tuple[int, float]:
    """The sort key for lanes: highest priority first, then the lane that has waited longest."""
    return -turns.lane.priority, turns.served_at


def _requeue_lines(turns: RoundRobin, rooms: Capacities, lines: list[str]) -> None:
    """Return lines to the rotation.

    A full key with a `per` value blocks only the lines that use it. A full key without one blocks the whole lane.
    """
    if rooms.pause:
        turns.close("", rooms.pause.seconds)
    for line in lines:
        full = rooms.full_keys(line)
        if common := next((key for key in full if not split_key(key)[1]), None):
            turns.close(common, rooms[common].opens_in)
        if full and not common:
            turns.set_aside(line, full[0], rooms[full[0]].opens_in)
        else:
            turns.add(line)
