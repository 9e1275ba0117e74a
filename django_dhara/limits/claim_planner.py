"""Decides which limited tasks a worker claims next. The SQL statement that claims them is in `limits/claim.py`.

The worker finds the lanes, chooses lines, reads their capacity and then claims tasks. `keys.py` defines these terms.

A scan picks up changes made by other processes: new tasks, freed slots and changed limits. The worker normally scans on
every poll and wake-up. Scans become slow if there are many lines, or if an old snapshot keeps many dead index entries.
The worker then scans less often, and finds new tasks by their ids instead. A worker whose code declares no limits does
not scan until the sweep reports that limited tasks are waiting.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from math import inf
from time import monotonic
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.lifecycle import ClaimSettings
from django_dhara.lifecycle.claim import Claim, QueueSelection
from django_dhara.limits import rules
from django_dhara.limits.breaker_tasks import find_probes
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim import ClaimOutcome, claim_limited
from django_dhara.limits.fairness import SLICE, RoundRobin
from django_dhara.limits.fifo import FifoPositions
from django_dhara.limits.holders import LastScan
from django_dhara.limits.keys import Lane, split_line
from django_dhara.models import IN_LINE
from django_dhara.tasks import registry

#: The maximum number of tasks per claim, chosen so that the result fits into the socket buffers; see `limits/claim.py`.
MAX_TASKS = 250
#: The minimum interval between scans, as a multiple of the last scan's duration. The first value applies after a
#: wake-up. The second applies when polling, and when a slow scan would follow a notification.
WAKE_UP_RATIO, POLL_RATIO = 4.0, 25.0
#: A scan that takes longer than this is slow.
SLOW_SECONDS = 0.002
#: While scans are slow, a lane that has become empty is kept for this long, so that its next task needs no scan.
EMPTY_SECONDS = 60.0
#: The upper bound on a scan's measured duration. Without it, a worker that froze during a scan would wait far too long
#: before its next scan.
MAX_COST_SECONDS = 0.2
#: The worker stops searching for a task to claim after this many seconds, so that it can get on with its other work.
SEARCH_SECONDS = 0.02
#: Stands in for a limit key while lines wait because the worker has no room for another probe. No limit has this key.
PROBE_SHARE = "\tprobes"

_FIRST_LANE_WHERE = f"""(SELECT queue, function, priority FROM dhara_task
    WHERE {IN_LINE} AND backend = %(backend)s AND {{}}
         ORDER BY queue, function, priority LIMIT 1)"""
#: Selects the first lane that has waiting tasks.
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
#: Checks the 100 newest tasks (those with the highest ids), and selects the limit keys of any that are waiting.
_NEWEST_LINES = f"""/* dhara:newest_lines */
SELECT queue, function, priority, line FROM (SELECT * FROM dhara_task ORDER BY id DESC LIMIT 100) AS task
WHERE {IN_LINE} AND backend = %(backend)s AND run_at <= statement_timestamp() AND line IS NOT NULL ORDER BY id
"""


def waiting_lanes(execute: Execute, backend: str) -> dict[Lane, bool]:
    """Return the lanes that have waiting tasks, and whether each lane's queue is paused."""
    return {Lane(*row[:3]): row[3] for row in execute(_LANES, {"backend": backend})}


class ProbeRoom(NamedTuple):
    """How many more probes of a function the worker may start, and the seconds until that changes by itself."""

    free: int
    seconds: float = inf


class LimitClaimer:
    """Tracks and claims the limited tasks waiting in one worker's queues. Times use the monotonic clock."""

    def __init__(
        self,
        wanted: QueueSelection,
        poll_seconds: float,
        probe_room: Callable[[Lane], ProbeRoom] = lambda lane: ProbeRoom(MAX_TASKS),
    ) -> None:
        self._selection, self._poll_seconds, self._probe_room = wanted, poll_seconds, probe_room
        #: Whether any limited tasks are waiting, according to the last scan or a later report.
        self.has_waiting_tasks = False
        #: If false, only scans find the probes that are due, so `has_work_within()` ignores those that are not.
        self.waits_for_probes = True
        self._rotations: dict[Lane, RoundRobin] = {}
        self._rules: Mapping[str, rules.Rule] = {}
        self._keep_rules_until = 0.0
        #: When the last scan began, and how many seconds it took, including the queries that list each lane's lines.
        self._scanned_at = self._scan_seconds = 0.0
        self._wakes_at = 0.0
        #: Whether the worker has been woken since the last scan.
        self._owes_scan = True
        #: When full scans are slow, a wake-up first checks only the newest tasks.
        self._checks_newest_first = False
        #: How many lines to try at once. The number keeps growing while every attempt finds only blocked tasks.
        self._batch_size = 0
        self._last_scan, self._fifo = LastScan(), FifoPositions()
        #: The `fifo` keys with a line that was dropped from its rotation since the last scan, although it has tasks.
        #: Those tasks may be waiting for an older task in another line.
        self._dropped_fifo_keys: set[str] = set()

    @property
    def is_needed(self) -> bool:
        return self.has_waiting_tasks or bool(registry.limited)

    @property
    def scan_at(self) -> float:
        if self._checks_newest_first:
            return 0.0
        cost = min(self._scan_seconds, MAX_COST_SECONDS)
        after_wake_up = max(self._wakes_at, self._scanned_at + cost * WAKE_UP_RATIO)
        return min(after_wake_up, self._scanned_at + max(self._poll_seconds, cost * POLL_RATIO))

    def due_at(self, left_out: Collection[str]) -> float:
        """Return the time of the next attempt to claim a limited task, ignoring the functions in `left_out`."""
        return min(
            (rotation.due_at for lane, rotation in self._rotations.items() if lane.function not in left_out),
            default=inf,
        )

    def has_work_within(self, left_out: Collection[str], seconds: float) -> bool:
        """Return whether the worker should keep running, because a scan is due or a task may start within `seconds`."""
        times = [rotation.opens_at for lane, rotation in self._rotations.items() if lane.function not in left_out]
        return self.is_needed and (self._owes_scan or min(times, default=inf) < monotonic() + seconds)

    def keep_rules(self, seconds: float) -> None:
        """Keep the cached limit definitions (rules) for `seconds`.

        Right after a database outage, the workers that declared the rules appear to be dead. Reloading the rules at
        that point would wrongly discard them. The saved positions are discarded, since the server may be another one.
        """
        self._keep_rules_until = monotonic() + seconds if self._rules else 0.0
        self._last_scan, self._fifo = LastScan(), FifoPositions()

    def wake(self) -> None:
        """Schedule a scan soon."""
        self._wakes_at, self._checks_newest_first, self._owes_scan = 0.0, self._scan_seconds > SLOW_SECONDS, True

    def expect_waiting_tasks(self) -> None:
        """Start scanning. Call this when a task is known to be blocked by a limit or a pause."""
        self.has_waiting_tasks = True
        self.wake()

    def expect_new_tasks(self) -> None:
        """Like `wake()`, but a slow scan may come later, because a check of the newest tasks usually finds them."""
        if self._scan_seconds <= SLOW_SECONDS:
            self.wake()
            return
        pause = min(self._scan_seconds * POLL_RATIO, MAX_COST_SECONDS * WAKE_UP_RATIO)
        self._wakes_at, self._checks_newest_first = min(self._wakes_at, self._scanned_at + pause), True
        self._owes_scan = True

    def free(self, line: str) -> None:
        """Unblock the tasks waiting on any of the given limit keys. Called when a run that holds these keys ends."""
        for key in split_line(line):
            for rotation in self._rotations.values():
                rotation.free(key)
            if key in self._dropped_fifo_keys:
                self.wake()

    def scan(self, execute: Execute) -> None:
        """Find the lanes that have waiting tasks, and reload the limits' rules."""
        if self._checks_newest_first:
            self._add_newest_lines(execute)
            if monotonic() < self.scan_at:
                return
        started_at = monotonic()
        lanes = {
            lane: is_paused
            for lane, is_paused in waiting_lanes(execute, self._selection.backend).items()
            if self._selection.includes(lane.queue)
        }
        self._update_rotations(lanes)
        kept_rules = self._rules if started_at < self._keep_rules_until else {}
        needs_rules = lanes or self._rotations
        self._rules = {**(rules.current_rules(execute, self._selection.backend) if needs_rules else {}), **kept_rules}
        self._dropped_fifo_keys.clear()
        self.has_waiting_tasks, self._owes_scan = bool(lanes), False
        self._scanned_at, self._scan_seconds, self._wakes_at = started_at, monotonic() - started_at, inf

    def _update_rotations(self, lanes: Mapping[Lane, bool]) -> None:
        """Keep one rotation for each of the `lanes` that is not paused, and start a scan of its lines."""
        rotations = {
            lane: self._rotations.get(lane) or RoundRobin(self._selection.backend, lane)
            for lane, is_paused in lanes.items()
            if not is_paused
        }
        for rotation in rotations.values():
            rotation.rescan()
        if self._scan_seconds > SLOW_SECONDS:
            rotations |= {
                lane: rotation.emptied()
                for lane, rotation in self._rotations.items()
                if lane not in lanes and rotation.served_at > monotonic() - EMPTY_SECONDS
            }
        self._rotations = rotations

    def _add_newest_lines(self, execute: Execute) -> None:
        self._checks_newest_first = False
        for *lane, line in execute(_NEWEST_LINES, {"backend": self._selection.backend}):
            if rotation := self._rotations.get(Lane(*lane)):
                rotation.add(line)
            elif self._selection.includes(Lane(*lane).queue):
                self._wakes_at = 0.0  # only a scan adds a lane

    def next_lane(self, left_out: Collection[str]) -> Lane | None:
        """Return the lane to try next, ignoring the functions in `left_out`."""
        now = monotonic()
        due_lanes = [
            lane
            for lane, rotation in self._rotations.items()
            if rotation.due_at <= now and lane.function not in left_out
        ]
        return min(due_lanes, key=lambda lane: _lane_sort_key(self._rotations[lane]), default=None)

    def claim(self, execute: Execute, terms: ClaimSettings, most: int, left_out: Collection[str] = ()) -> list[Claim]:
        """Claim at most `most` tasks of one function and queue. Large contents are not loaded; see `ClaimOutcome`.

        Only the highest priority that has due tasks is tried. The functions in `left_out` are excluded.
        """
        deadline, first_lane = monotonic() + SEARCH_SECONDS, self.next_lane(left_out)
        while first_lane and (lane := self.next_lane(left_out)) and lane.priority >= first_lane.priority:
            claims = self._try_lane(execute, self._rotations[lane], terms, min(most, MAX_TASKS))
            if claims or monotonic() > deadline:
                return claims
        return []

    def _try_lane(
        self, execute: Execute, rotation: RoundRobin, claim_settings: ClaimSettings, limit: int
    ) -> list[Claim]:
        started_at = monotonic()
        due_in = rotation.scan_lines(execute)
        scanned_at = monotonic()
        self._wakes_at = min(self._wakes_at, scanned_at + due_in)
        lines = rotation.pop(max(limit, self._batch_size))
        claims = self._claim_from_lines(execute, rotation, lines, claim_settings, limit) if lines else []
        if claims:
            rotation.served_at = scanned_at
        self._batch_size = 0 if claims else min(len(lines) * 16, SLICE)
        self._scan_seconds += scanned_at - started_at
        return claims

    def _claim_from_lines(
        self, execute: Execute, rotation: RoundRobin, lines: list[str], claim_settings: ClaimSettings, limit: int
    ) -> list[Claim]:
        capacities = self._read_capacities(execute, rotation.lane, {key for line in lines for key in split_line(line)})
        capacities.rewind(execute)
        room = self._probe_room(rotation.lane)
        must_yield = self._unblock_higher_lanes(rotation, capacities)
        allocation = {} if must_yield else capacities.allocate(lines, limit, room.free)
        outcome = self._claim_shares(execute, rotation, allocation, capacities, claim_settings)
        counts = Counter(claim.line or "" for claim in outcome.claims)
        for line, count in counts.items():
            capacities.use(line, count)
        # A line is dropped from the rotation if it is empty now, or if it returned fewer tasks than requested.
        waiting_lines = [line for line in lines if line not in allocation or line in outcome.missed]
        served_lines = [
            line
            for line in rotation.mark_served([*filter(counts.get, allocation)])
            if counts[line] == allocation[line] and line in rotation.starts.remaining
        ]
        for state in () if self.waits_for_probes else capacities.values():
            state.probe_seconds = state.probe_seconds and inf
        _requeue_lines(rotation, capacities, waiting_lines + served_lines, room)
        for line in (allocation.keys() & rotation.starts.remaining).difference(waiting_lines, served_lines):
            if capacities.is_fifo(line):
                self._dropped_fifo_keys.add(line.partition("\n")[0])
        if outcome.missed:
            rotation.skip_ahead()
        # This worker cannot check a limit whose module has not been imported yet. Remove the keys of such limits from
        # the claim, so that `execution.admit()` can tell that they were not checked.
        for claim in outcome.claims:
            claim.line = "".join(f"{key}\n" for key in split_line(claim.line or "") if key in capacities)
        return outcome.claims

    def _claim_shares(
        self,
        execute: Execute,
        rotation: RoundRobin,
        shares: Mapping[str, int],
        capacities: Capacities,
        claim_settings: ClaimSettings,
    ) -> ClaimOutcome:
        if not shares:
            return ClaimOutcome([], set())
        if any(map(capacities.is_fifo, shares)):
            self._fifo.check_writers(execute)
        probes = {line: keys for line in shares if (keys := capacities.probes(line))}
        turns = {line: capacities.breakers[min(keys)].version for line, keys in probes.items()}
        for line, start in find_probes(execute, self._selection.backend, rotation.lane, turns).items():
            rotation.starts.save(line, start)
        outcome = claim_limited(
            execute, rotation.lane, shares, capacities, claim_settings, starts=rotation.starts, fifo=self._fifo
        )
        for claim in outcome.claims if probes else ():
            claim.probes = probes.get(claim.line or "")
        return outcome

    def _unblock_higher_lanes(self, rotation: RoundRobin, capacities: Capacities) -> bool:
        """Unblock tasks that should run before the tasks in `rotation`. Return whether any were unblocked.

        A task is only unblocked if the limit key that blocked it has capacity again. Probes are not given by priority.
        """
        free_keys = [key for key, state in capacities.items() if state.free and not state.is_open]
        higher_lanes = [other for other in self._rotations.values() if _lane_sort_key(other) < _lane_sort_key(rotation)]
        return sum(other.free(key) for other in higher_lanes for key in free_keys) > 0

    def _read_capacities(self, execute: Execute, lane: Lane, keys: set[str]) -> Capacities:
        backend = self._selection.backend
        return Capacities(execute, backend, self._rules, keys, lane.function, self._last_scan, lane=repr(lane))


def _lane_sort_key(rotation: RoundRobin) -> tuple[int, float]:
    """Return a sort key that puts the highest priority first, and then the tasks that were served least recently."""
    return -rotation.lane.priority, rotation.served_at


def _requeue_lines(rotation: RoundRobin, capacities: Capacities, lines: list[str], room: ProbeRoom) -> None:
    """Put lines back into the round-robin rotation.

    If a key with a `per` value is at capacity, only the lines with that key are blocked. A key without a `per` value is
    shared by all lines, so it blocks the whole rotation, unless it is a rate for which only some tasks were held.
    """
    limits = getattr(registry.known(rotation.lane.function), "limits", ())
    shared_keys = {limit.name for limit in limits if limit.per is None}
    if capacities.pause:
        rotation.block_lane("", capacities.pause.seconds)
    for line in lines:
        full_keys = capacities.full_keys(line)
        if shared_key := next((key for key in full_keys if key in shared_keys), None):
            rotation.block_lane(shared_key, capacities[shared_key].opens_in)
        if full_keys and not shared_key:
            rotation.block_line(line, full_keys[0], capacities[full_keys[0]].opens_in)
        elif not (room.free or full_keys) and capacities.probes(line):
            rotation.block_line(line, PROBE_SHARE, room.seconds)
        else:
            rotation.add(line)
