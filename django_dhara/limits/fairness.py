"""Decides the order in which a worker serves limited tasks. This is only a plan: the claim rechecks everything.

A lane's lines (see `keys.py`) are served round-robin, so a long line does not delay a short one. A line whose key is
full is set aside but keeps its position. The line rejoins the rotation when one of this worker's tasks frees the key,
when the key is expected to have capacity again, or after the next scan.

A claim starts searching a line where the last claim ended, which skips the index entries that an old snapshot keeps. A
task can appear before that point, for example if it is requeued. The next scan finds it and moves the start back.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from heapq import heappop, heappush
from itertools import count
from math import inf
from time import monotonic

from django_dhara.database.sql import Execute
from django_dhara.durations import jitter
from django_dhara.lifecycle.claim import LATE_SECONDS
from django_dhara.limits.keys import START, Lane, Position, split_line
from django_dhara.models import IN_LINE

#: `SLICE` is the number of lines that one query returns. `MAX_LINES` is roughly how many are kept in memory; a
#: later index scan finds the rest.
SLICE, MAX_LINES = 2500, 20_000
#: The interval between periodic retries of blocked keys. At most `SLICE` keys are retried each time.
RETRY_SECONDS = 2.5
#: SQL for the latest `run_at` at which a search of a line may start. The margin is for tasks that are about to commit.
LATEST_START = f"statement_timestamp() - interval '{LATE_SECONDS} s'"

_FIRST_TASK_IN_GROUP = f"""SELECT line, run_at, id FROM dhara_task
    WHERE {IN_LINE} AND backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
          AND priority = %(priority)s AND line {{}} ORDER BY line, run_at, id LIMIT 1"""
#: A loose index scan: it reads the first task for each distinct `line` (set of limit keys) and skips all the others.
SCAN_LINES = f"""/* dhara:lines */
WITH RECURSIVE head AS (
    ({_FIRST_TASK_IN_GROUP.format(">= %(start)s")})
    UNION ALL
    SELECT next.* FROM head CROSS JOIN LATERAL ({_FIRST_TASK_IN_GROUP.format("> head.line")}) AS next
)
SELECT date_part('epoch', run_at - statement_timestamp()), line,
       to_json(least(run_at, {LATEST_START})) #>> '{{}}', id::text
FROM head LIMIT %(limit)s
"""


class LineStarts:
    """Where the next claim starts searching each line of a lane."""

    def __init__(self) -> None:
        self._starts: dict[str, Position] = {}
        #: The lines that still had tasks after the last claim.
        self.remaining: Collection[str] = ()

    def get(self, line: str) -> Position:
        return self._starts.get(line, START)

    def save(self, line: str, start: Position) -> None:
        self._starts[line] = start

    def record_claim(self, lines: Iterable[str], remaining: Mapping[str, Position], latest_start: str) -> None:
        """Record that a claim searched `lines`. `remaining` has the first task of each line that is not empty."""
        self._starts |= dict.fromkeys(lines, Position(latest_start, START.id))
        self._starts |= remaining
        self.remaining = remaining

    def trim(self, lines: Collection[str]) -> None:
        """Forget all other lines, if there are many of them."""
        if len(self._starts) > len(lines) + SLICE:
            self._starts = {line: start for line, start in self._starts.items() if line in lines}


class RoundRobin:
    """Rotates through the lines of one lane.

    A line is only kept if it may contain a task that can start. Times use the monotonic clock.
    """

    def __init__(self, backend: str, lane: Lane) -> None:
        self._backend, self.lane = backend, lane
        #: When a task was last claimed from this rotation.
        self.served_at = 0.0
        self.starts = LineStarts()
        #: A heap of the lines that are ready to be tried, as (position in the rotation, line) pairs.
        self._ready: list[tuple[int, str]] = []
        self._position_counter = count(1)
        #: The blocked lines, indexed by the key that blocks them, and a heap of the times at which those keys are
        #: expected to have capacity again.
        self._blocked: dict[str, list[str]] = {}
        self._unblock_times: list[tuple[float, str]] = []
        #: When to retry the blocked keys, even if nothing indicates that they have capacity again.
        self._retry_at = inf
        #: The position of each line in the rotation. The lines that are being tried are in `_popped` instead.
        self._positions: dict[str, int] = {}
        self._popped: dict[str, int] = {}
        #: The `line` value at which the index scan continues, or None if the scan has finished.
        self._scan_from: str | None = ""
        #: Whether to scan again afterward, because new lines may have appeared in the part that was already scanned.
        self._needs_rescan = False
        #: The key that blocks the whole rotation, and the time at which the block ends. This happens when a key shared
        #: by all the tasks is at capacity. If the function is paused instead, the key is "".
        self._lane_blocked_by, self._lane_blocked_until = "", 0.0

    @property
    def due_at(self) -> float:
        """When the worker should next try to claim one of these tasks."""
        return min(self.opens_at, max(self._lane_blocked_until, self._retry_at))

    @property
    def opens_at(self) -> float:
        """Like `due_at`, but ignoring the periodic retries of blocked keys."""
        if self._ready or self._scan_from is not None:
            return self._lane_blocked_until
        return max(self._lane_blocked_until, self._unblock_times[0][0]) if self._unblock_times else inf

    def rescan(self) -> None:
        """Scan for waiting tasks again and retry the blocked keys, because their state may have changed."""
        self._lane_blocked_until = 0.0
        self._needs_rescan, self._scan_from = bool(self._scan_from), self._scan_from or ""
        self._retry_at = 0.0 if len(self._blocked) <= SLICE else min(self._retry_at, monotonic() + RETRY_SECONDS)

    def emptied(self) -> RoundRobin:
        """Return a rotation without lines and without a scan in progress, but with the same starts."""
        rotation = RoundRobin(self._backend, self.lane)
        rotation.served_at, rotation.starts, rotation._scan_from = self.served_at, self.starts, None
        return rotation

    def _unblock_due_keys(self) -> None:
        now = monotonic()
        if self._retry_at <= now:
            for key in list(self._blocked)[:SLICE]:
                self.free(key)
            self._unblock_times = sorted(entry for entry in self._unblock_times if entry[1] in self._blocked)
            self._retry_at = now + RETRY_SECONDS if self._blocked else inf
        while self._unblock_times and self._unblock_times[0][0] <= now:
            self.free(heappop(self._unblock_times)[1])

    def free(self, key: str) -> bool:
        """Unblock the tasks waiting on `key`, because it may have capacity again. Returns whether any were waiting."""
        lines = self._blocked.pop(key, ())
        for line in lines:
            heappush(self._ready, (self._positions[line], line))
        if key != self._lane_blocked_by:
            return bool(lines)
        self._lane_blocked_by, self._lane_blocked_until = "", 0.0
        return True

    def scan_lines(self, execute: Execute) -> float:
        """Continue the index scan for lines, if one is in progress.

        Return the number of seconds until the earliest task that is not due yet, or infinity if it has found none.
        """
        if self._scan_from is None or len(self._ready) >= MAX_LINES:
            return inf
        rows = execute(
            SCAN_LINES, {**self.lane._asdict(), "backend": self._backend, "start": self._scan_from, "limit": SLICE}
        )
        if len(rows) == SLICE:
            self._scan_from = rows[-1][1]
        else:
            self._scan_from, self._needs_rescan = "" if self._needs_rescan else None, False
        for due_in, line, *start in sorted(rows):
            if due_in <= 0:
                self.starts.save(line, Position(*start))
                self.add(line)
        return min((row[0] for row in rows if row[0] > 0), default=inf)

    def add(self, line: str) -> None:
        """Add a line to the end of the rotation. One from `pop()` keeps its position unless it has been served."""
        if line not in self._positions:
            heappush(self._ready, (self._assign_position(line), line))

    def _assign_position(self, line: str) -> int:
        self._positions[line] = self._popped.pop(line, 0) or next(self._position_counter)
        return self._positions[line]

    def pop(self, most: int) -> list[str]:
        """Remove at most `most` lines from the front of the rotation and return them.

        The caller must pass each to `add()` or `block_line()` to keep it. Otherwise it is dropped until the next scan.
        """
        self._unblock_due_keys()
        self._popped = {}
        self.starts.trim(self._positions)
        while self._ready and len(self._popped) < most:
            _, line = heappop(self._ready)
            if self._blocked and (full_key := next((key for key in split_line(line) if key in self._blocked), None)):
                self._blocked[full_key].append(line)
            else:
                self._popped[line] = self._positions.pop(line)
        return list(self._popped)

    def mark_served(self, lines: list[str]) -> list[str]:
        """Record that tasks were claimed from these lines, which therefore lose their position in the rotation.

        Return the lines that may be added back. If the rotation is close to `MAX_LINES`, some lines are left out to
        make space for lines that have not been served yet.
        """
        for line in lines:
            del self._popped[line]
        return lines[: max(MAX_LINES - 1 - len(self._ready) - len(self._popped), 0)]

    def block_line(self, line: str, key: str, seconds: float) -> None:
        """Block the tasks in `line` until `key` has capacity again, which is expected in `seconds`."""
        if len(self._positions) - len(self._ready) < MAX_LINES:
            if key not in self._blocked and seconds < inf:
                heappush(self._unblock_times, (monotonic() + seconds, key))
            self._blocked.setdefault(key, []).append(line)
            self._assign_position(line)

    def block_lane(self, key: str, seconds: float) -> None:
        """Block the whole lane until `key` has capacity again, which is expected in `seconds`."""
        self._lane_blocked_by, self._lane_blocked_until = key, monotonic() + seconds

    def skip_ahead(self) -> None:
        """Skip a random number of lines, to avoid contention with other workers that serve the same lines."""
        for _ in range(jitter.randint(0, len(self._ready))):
            _, line = heappop(self._ready)
            heappush(self._ready, (self._assign_position(line), line))
