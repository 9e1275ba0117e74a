"""The order in which a worker serves the lines of one lane. This is only a plan: the claim rechecks everything.

Lines are served round-robin, so a long line does not delay a short one. A line whose key is full is set aside but keeps
its position. It comes back when one of this worker's tasks frees the key, when the key's waiting time is over, or after
the next scan.
"""

from __future__ import annotations

import random
from heapq import heappop, heappush
from itertools import count
from math import inf
from time import monotonic

from django_dhara.database.sql import Execute
from django_dhara.limits.keys import Lane, split_line
from django_dhara.models import IN_LINE

#: How many lines one query returns, and roughly how many are kept in memory. A later index scan finds the rest.
SLICE, MAX_LINES = 2500, 20_000
#: If more than `SLICE` keys are blocked, they are retried one slice at a time, at this interval.
RETRY_SECONDS = 2.5

_FIRST_IN_LINE = f"""SELECT line, run_at FROM dhara_task
    WHERE {IN_LINE} AND backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
          AND priority = %(priority)s AND line {{}} ORDER BY line, run_at LIMIT 1"""
#: A loose index scan: it reads the first task of each line and skips all the others.
_SCAN_LINES = f"""/* dhara:lines */
WITH RECURSIVE head AS (
    ({_FIRST_IN_LINE.format(">= %(start)s")})
    UNION ALL
    SELECT next.* FROM head CROSS JOIN LATERAL ({_FIRST_IN_LINE.format("> head.line")}) AS next
)
SELECT date_part('epoch', run_at - statement_timestamp()), line FROM head LIMIT %(limit)s
"""


class RoundRobin:
    """The round-robin order of a lane's lines that may have a task to start. Times use the monotonic clock."""

    def __init__(self, backend: str, lane: Lane) -> None:
        self._backend, self.lane = backend, lane
        #: When a task was last claimed from this lane.
        self.served_at = 0.0
        #: A heap of (position, line) pairs.
        self._next: list[tuple[int, str]] = []
        self._tickets = count(1)
        #: The blocked lines, by the key that blocks them, and a heap of the times at which those keys unblock.
        self._aside: dict[str, list[str]] = {}
        self._openings: list[tuple[float, str]] = []
        #: When to retry the next slice of blocked keys even if nothing indicates that they have capacity.
        self._retry_at = inf
        #: The positions of the queued and blocked lines, and of the lines that are being tried right now.
        self._known: dict[str, int] = {}
        self._popped: dict[str, int] = {}
        #: The line at which the index scan continues, or None if the scan has finished.
        self._start: str | None = ""
        #: Whether to scan again afterward, because a new line may have appeared in the part that was already scanned.
        self._walks_again = False
        #: What blocks the whole lane, and until when: a full key that all lines share, or "" if the function is paused.
        self._closed_by, self._closed_until = "", 0.0

    @property
    def due_at(self) -> float:
        """When the worker should next try this lane."""
        return min(self.opens_at, max(self._closed_until, self._retry_at))

    @property
    def opens_at(self) -> float:
        """Like `due_at`, but ignoring the periodic retries of blocked keys."""
        if self._next or self._start is not None:
            return self._closed_until
        return max(self._closed_until, self._openings[0][0]) if self._openings else inf

    def look_again(self) -> None:
        """Assume that anything may have changed: rescan the lines and retry the blocked keys."""
        self._closed_until, self._walks_again, self._start = 0.0, bool(self._start), self._start or ""
        self._retry_at = 0.0 if len(self._aside) <= SLICE else min(self._retry_at, monotonic() + RETRY_SECONDS)

    def _unblock_due_keys(self) -> None:
        now = monotonic()
        if self._retry_at <= now:
            for key in list(self._aside)[:SLICE]:
                self.free(key)
            self._openings = sorted(each for each in self._openings if each[1] in self._aside)
            self._retry_at = now + RETRY_SECONDS if self._aside else inf
        while self._openings and self._openings[0][0] <= now:
            self.free(heappop(self._openings)[1])

    def free(self, key: str) -> bool:
        """Unblock the lines that wait for `key`, which may have capacity again. Returns whether there were any."""
        lines = self._aside.pop(key, ())
        for line in lines:
            heappush(self._next, (self._known[line], line))
        if key != self._closed_by:
            return bool(lines)
        self._closed_by, self._closed_until = "", 0.0
        return True

    def walk(self, execute: Execute) -> float:
        """Continue the index scan for lines, if one is in progress. Returns the seconds until a future line is due."""
        if self._start is None or len(self._next) >= MAX_LINES:
            return inf
        found = execute(
            _SCAN_LINES, {**self.lane._asdict(), "backend": self._backend, "start": self._start, "limit": SLICE}
        )
        if len(found) == SLICE:
            self._start = found[-1][1]
        else:
            self._start, self._walks_again = "" if self._walks_again else None, False
        for _, line in sorted(each for each in found if each[1] not in self._known and each[0] <= 0):
            self.add(line)
        return min((due_in for due_in, _ in found if due_in > 0), default=inf)

    def add(self, line: str) -> None:
        """Add a new line at the back. A line returned by `pop` keeps its position unless it was served."""
        if line not in self._known:
            heappush(self._next, (self._assign_position(line), line))

    def _assign_position(self, line: str) -> int:
        self._known[line] = self._popped.pop(line, 0) or next(self._tickets)
        return self._known[line]

    def pop(self, most: int) -> list[str]:
        """Remove and return the next lines. Unless added or set aside again, they are dropped until the next scan."""
        self._unblock_due_keys()
        self._popped = {}
        while self._next and len(self._popped) < most:
            _, line = heappop(self._next)
            if self._aside and (full := next((key for key in split_line(line) if key in self._aside), None)):
                self._aside[full].append(line)
            else:
                self._popped[line] = self._known.pop(line)
        return list(self._popped)

    def served(self, lines: list[str]) -> list[str]:
        """Mark lines from `pop` as served. Returns those that can be added back without crowding out unserved lines."""
        for line in lines:
            del self._popped[line]
        return lines[: max(MAX_LINES - 1 - len(self._next) - len(self._popped), 0)]

    def set_aside(self, line: str, key: str, seconds: float) -> None:
        """Block the line until `key` has capacity again, which is expected in `seconds`."""
        if len(self._known) - len(self._next) < MAX_LINES:
            if key not in self._aside and seconds < inf:
                heappush(self._openings, (monotonic() + seconds, key))
            self._aside.setdefault(key, []).append(line)
            self._assign_position(line)

    def close(self, key: str, seconds: float) -> None:
        """Block the whole lane until `key` has capacity again, which is expected in `seconds`."""
        self._closed_by, self._closed_until = key, monotonic() + seconds

    def skip_ahead(self) -> None:
        """Skip a random number of lines, to avoid colliding with another worker that is serving the same ones."""
        for _ in range(random.randint(0, len(self._next))):
            _, line = heappop(self._next)
            heappush(self._next, (self._assign_position(line), line))
