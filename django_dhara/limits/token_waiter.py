"""Reserves the tokens that callers of `Rate.take()` wait for, and returns those that are not used.

A reservation makes the key's tokens fall below zero, so waiters are served in order. A process that is killed cannot
return its token, so only the next few can be reserved. Further waiters sleep until the line has become shorter.

Only the last reserved token can go back into the bucket. Otherwise the next reservation would be due at the same time
as the last one, and together they would exceed the rate. Any other token is kept for the next waiter in this process,
or until those behind it have been returned, too.
"""

from __future__ import annotations

import random
import threading
from math import inf
from time import monotonic
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.limits.capacity import KEPT_UNTIL, TOKENS, Rooms
from django_dhara.signals import current_run

#: A waiter can reserve a token that is due within so many seconds, or is among so many next ones. Each attempt draws up
#: to twice that. With a fixed bound, those who are being served would always be the first to see room in the line.
AHEAD_SECONDS, AHEAD_TOKENS = 1.0, 2
#: The shortest pause between two attempts.
PAUSE_SECONDS = 0.05
#: A waiter that finds no room sleeps for at least half of the line, so that many of them do not flood the database. It
#: is back before the last reserved token is due. Only so many seconds of the line count, since tokens can be returned.
BACK_OFF_SECONDS = 4.0


class Token(NamedTuple):
    """A reserved token. `due` is the database's time in seconds since 1970, and `due_here` the monotonic time."""

    due: float
    due_here: float
    backend: str
    key: str
    per_second: float


#: Tokens that were given back and could not go into their buckets yet, the earliest first.
_spare: list[Token] = []
_lock = threading.Lock()

#: When the last reserved token of the row `known` is due.
_LAST_DUE = "extract(epoch FROM known.counted_at)::float8 - known.tokens / %(per_second)s::float8"
_RESERVE = f"""/* dhara:token */
UPDATE dhara_limit_key AS known
SET tokens = {TOKENS} - 1, counted_at = statement_timestamp(), stamp = gen_random_uuid(), kept_until = {KEPT_UNTIL}
FROM (SELECT %(per_second)s::float8 AS per_second, %(capacity)s::float8 AS capacity) AS rate
WHERE key = %(key)s AND backend = %(backend)s AND (1 - {TOKENS}) / per_second <= %(within)s::float8
RETURNING greatest(-tokens / per_second, 0), {_LAST_DUE}
"""
#: The key keeps its stamp, since a claim that has counted fewer tokens is still within the rate.
_RETURN = f"""/* dhara:return_token */
UPDATE dhara_limit_key AS known SET tokens = known.tokens + 1
WHERE key = %(key)s AND backend = %(backend)s AND abs({_LAST_DUE} - %(due)s::float8) * %(per_second)s::float8 < 0.5
RETURNING 1
"""


class Waiter:
    """One call of `take()`."""

    def __init__(self, backend: str, key: str) -> None:
        self._backend, self.key = backend, key
        self.token: Token | None = None
        self._factor = _draw_factor()

    def reserve(self, execute: Execute, rooms: Rooms, patience: float) -> float:
        """Try to reserve a token. Returns the seconds until it is due, or else until the next attempt.

        If there will be no token within `patience` seconds, the result is larger than that.
        """
        room = rooms[self.key]
        assert room.per_second is not None
        bound = max(AHEAD_SECONDS, AHEAD_TOKENS / room.per_second)
        left_in_run = _seconds_left_in_run()
        most = min(patience, left_in_run)
        self.token = self._take_spare(most) or self._take_next(execute, rooms, min(bound * self._factor, most))
        if self.token:
            return max(self.token.due_here - monotonic(), 0.0)
        if room.opens_in > patience:
            return room.opens_in
        self._factor = _draw_factor()
        if room.opens_in > left_in_run:  # wake up for the timeout, and after it only for a token that is free
            return max(left_in_run or room.opens_in, PAUSE_SECONDS)
        back_off = min(room.opens_in, BACK_OFF_SECONDS) * random.uniform(0.5, 1)
        return max(room.opens_in - bound * self._factor, back_off, PAUSE_SECONDS)

    def give_back(self, execute: Execute) -> None:
        """Return the reserved token, and the spare ones before it."""
        token, self.token = self.token, None
        assert token is not None
        with _lock:
            _spare[:] = sorted([token, *(each for each in _spare if each.due_here > monotonic())])
            for last in reversed([*filter(self._is_of_key, _spare)]):
                if not execute(_RETURN, last._asdict()):
                    break
                _spare.remove(last)

    def _is_of_key(self, token: Token) -> bool:
        return (token.backend, token.key) == (self._backend, self.key)

    def _take_spare(self, within: float) -> Token | None:
        with _lock:
            for token in filter(self._is_of_key, _spare):
                if 0 < token.due_here - monotonic() <= within:
                    _spare.remove(token)
                    return token
        return None

    def _take_next(self, execute: Execute, rooms: Rooms, within: float) -> Token | None:
        room = rooms[self.key]
        rooms.create_missing(execute, [self.key])
        given = {"key": self.key, "backend": self._backend, "per_second": room.per_second, "capacity": room.capacity}
        for seconds, due in execute(_RESERVE, {**given, "within": within}):
            return Token(due, monotonic() + seconds, self._backend, self.key, room.per_second or inf)
        return None


def _draw_factor() -> float:
    return random.uniform(1, 2)


def _seconds_left_in_run() -> float:
    """The time until the calling function's next timeout, or 0 if it is overdue. A later token would not be used."""
    run = current_run.get()
    if run is None:
        return inf
    spent, soft = run.seconds or 0.0, run.soft_timeout or 0.0
    return max(min(run.timeout, soft if soft > spent else inf) - spent, 0.0)
