"""The order in which a worker serves the lines of one lane. It is only a plan: `take` checks everything again.

Lines take turns, so a long one does not hold up a short one. A line whose key is full is set aside and keeps its turn.
It returns when a task of this worker frees the key, when the key's time has come, or after the next look.
"""

from __future__ import annotations

import random
from heapq import heappop, heappush
from itertools import count
from math import inf
from time import monotonic

from django_dhara.database.sql import Execute
from django_dhara.limits.keys import Lane, keys_of
from django_dhara.models import IN_LINE

#: Lines that one statement finds, and about the most that are remembered. A later walk finds the others again.
SLICE, MAX_LINES = 2500, 20_000
#: If more keys than one slice are set aside, the slices are tried again one by one, with this pause.
RETRY_SECONDS = 2.5

_FIRST = f"""SELECT line, run_at FROM dhara_task
    WHERE {IN_LINE} AND backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
          AND priority = %(priority)s AND line {{}} ORDER BY line, run_at LIMIT 1"""
#: It jumps along the index from the first task of a line to the first of the next, and reads none in between.
_WALK = f"""/* dhara:lines */
WITH RECURSIVE head AS (
    ({_FIRST.format(">= %(start)s")})
    UNION ALL
    SELECT next.* FROM head CROSS JOIN LATERAL ({_FIRST.format("> head.line")}) AS next
)
SELECT date_part('epoch', run_at - statement_timestamp()), line FROM head LIMIT %(limit)s
"""


class Turns:
    """The lines of a lane that may have a task to start. All times are those of the monotonic clock."""

    def __init__(self, backend: str, lane: Lane) -> None:
        self._backend, self.lane = backend, lane
        #: When a task of this lane was taken last.
        self.served_at = 0.0
        #: A heap of lines, each with the number of its turn.
        self._next: list[tuple[int, str]] = []
        self._tickets = count(1)
        #: Lines by the key that holds them up, and a heap of the times at which such keys open.
        self._aside: dict[str, list[str]] = {}
        self._openings: list[tuple[float, str]] = []
        #: When to try the first of them again, without a sign that they have room.
        self._retry_at = inf
        #: The turns of all these lines, and of those that are being tried.
        self._known: dict[str, int] = {}
        self._popped: dict[str, int] = {}
        #: The line at which the walk continues; None: it has reached the end.
        self._start: str | None = ""
        #: Should another walk follow? A line may have appeared behind this one.
        self._walks_again = False
        #: A key that all lines have is full, or the function is paused.
        self._closed_by, self._closed_until = "", 0.0

    @property
    def due_at(self) -> float:
        """When there is something to try."""
        return min(self.opens_at, max(self._closed_until, self._retry_at))

    @property
    def opens_at(self) -> float:
        """The same, without keys that are only tried again."""
        if self._next or self._start is not None:
            return self._closed_until
        return max(self._closed_until, self._openings[0][0]) if self._openings else inf

    def look_again(self) -> None:
        """Assume that anything has changed."""
        self._closed_until, self._walks_again, self._start = 0.0, bool(self._start), self._start or ""
        self._retry_at = 0.0 if len(self._aside) <= SLICE else min(self._retry_at, monotonic() + RETRY_SECONDS)

    def _free_what_is_due(self) -> None:
        now = monotonic()
        if self._retry_at <= now:
            for key in list(self._aside)[:SLICE]:
                self.free(key)
            self._openings = sorted(each for each in self._openings if each[1] in self._aside)
            self._retry_at = now + RETRY_SECONDS if self._aside else inf
        while self._openings and self._openings[0][0] <= now:
            self.free(heappop(self._openings)[1])

    def free(self, key: str) -> bool:
        """The key may have room again. Returns whether a line was waiting for it."""
        lines = self._aside.pop(key, ())
        for line in lines:
            heappush(self._next, (self._known[line], line))
        if key != self._closed_by:
            return bool(lines)
        self._closed_by, self._closed_until = "", 0.0
        return True

    def walk(self, execute: Execute) -> float:
        """Find more lines, if a walk is under way. Returns the seconds until the first that is not due yet."""
        if self._start is None or len(self._next) >= MAX_LINES:
            return inf
        found = execute(_WALK, {**self.lane._asdict(), "backend": self._backend, "start": self._start, "limit": SLICE})
        if len(found) == SLICE:
            self._start = found[-1][1]
        else:
            self._start, self._walks_again = "" if self._walks_again else None, False
        for _, line in sorted(each for each in found if each[1] not in self._known and each[0] <= 0):
            self.add(line)
        return min((due_in for due_in, _ in found if due_in > 0), default=inf)

    def add(self, line: str) -> None:
        """A line that is not known yet gets the last turn. One from `pop` keeps its turn, unless it was served."""
        if line not in self._known:
            heappush(self._next, (self._remember(line), line))

    def _remember(self, line: str) -> int:
        self._known[line] = self._popped.pop(line, 0) or next(self._tickets)
        return self._known[line]

    def pop(self, most: int) -> list[str]:
        """Remove the next lines. Those that are not added or set aside again are forgotten until the next walk."""
        self._free_what_is_due()
        self._popped = {}
        while self._next and len(self._popped) < most:
            _, line = heappop(self._next)
            if self._aside and (full := next((key for key in keys_of(line) if key in self._aside), None)):
                self._aside[full].append(line)
            else:
                self._popped[line] = self._known.pop(line)
        return list(self._popped)

    def served(self, lines: list[str]) -> list[str]:
        """These lines from `pop` have had their turn. Returns those that leave room for lines that have had none."""
        for line in lines:
            del self._popped[line]
        return lines[: max(MAX_LINES - 1 - len(self._next) - len(self._popped), 0)]

    def set_aside(self, line: str, key: str, seconds: float) -> None:
        """The line waits for this key, which opens in `seconds`."""
        if len(self._known) - len(self._next) < MAX_LINES:
            if key not in self._aside and seconds < inf:
                heappush(self._openings, (monotonic() + seconds, key))
            self._aside.setdefault(key, []).append(line)
            self._remember(line)

    def close(self, key: str, seconds: float) -> None:
        """All lines wait for this key, which opens in `seconds`."""
        self._closed_by, self._closed_until = key, monotonic() + seconds

    def skip_ahead(self) -> None:
        """Another worker serves the same lines right now: continue somewhere else."""
        for _ in range(random.randint(0, len(self._next))):
            _, line = heappop(self._next)
            heappush(self._next, (self._remember(line), line))
