"""Reserves tokens for callers of `Rate.take()`, and puts unused tokens back into the bucket.

A reservation makes the key's token count negative, so waiters are served in order. If a process is killed, its reserved
token is wasted. To limit that waste, only the next few tokens can be reserved. Other waiters sleep until there are
fewer reservations.

Only the most recently reserved token can go back into the bucket. If an earlier token were put back, the next
reservation would be due at the same time as the latest existing one, and the two calls together would exceed the rate.
Any other unused token is kept as a spare. It either goes to the next waiter in this process, or is put back once all
later tokens have been returned.

A caller with a cost reserves several tokens as one. If they would not fit into the bucket, they are due when it is
full, and later callers wait for the rest.
"""

from __future__ import annotations

import threading
from math import floor, inf
from time import monotonic
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.durations import jitter
from django_dhara.lifecycle.current import current_run
from django_dhara.limits.capacity import KEPT_UNTIL, TOKENS, Capacities

#: A waiter may reserve a token that is due within `AHEAD_SECONDS` or is among the next `AHEAD_TOKENS`. Each attempt
#: multiplies this bound by a random factor between 1 and 2. With a fixed bound, the callers that were just served would
#: always be the first to find a token to reserve, and the others would starve.
AHEAD_SECONDS, AHEAD_TOKENS = 1.0, 2
#: The minimum delay between two attempts to reserve a token.
PAUSE_SECONDS = 0.05
#: The maximum back-off, in seconds. A caller that cannot reserve a token sleeps before it retries, to avoid flooding
#: the database. It sleeps for 50% to 100% of the time until the last reserved token is due. That time is capped at this
#: value, because a token may become available sooner if another caller returns one.
BACK_OFF_SECONDS = 4.0


class Token(NamedTuple):
    """A reserved token and when it is due.

    `due` is the Unix time, on the database's clock, at which the bucket has made up for it. `due_here` is when it may
    be used, on this process's monotonic clock. They are the same moment, unless the cost exceeds the bucket's size.
    """

    due: float
    due_here: float
    backend: str
    key: str
    per_second: float
    cost: int


#: Unused tokens that could not be returned to their buckets yet, earliest first.
_spare_tokens: list[Token] = []
_lock = threading.Lock()

#: An SQL expression for when the last reserved token is due, for the `dhara_limit_key` row aliased as `known`.
_LAST_DUE = "extract(epoch FROM known.counted_at)::float8 - known.tokens / %(per_second)s::float8"
_RESERVE = f"""/* dhara:token */
UPDATE dhara_limit_key AS known
SET tokens = {TOKENS} - cost, counted_at = statement_timestamp(), stamp = gen_random_uuid(),
    kept_until = {KEPT_UNTIL} + make_interval(secs => least(greatest(cost - 1, 0) / per_second, 3e8))
FROM (SELECT %(per_second)s::float8 AS per_second, %(capacity)s::float8 AS capacity, %(cost)s::float8 AS cost,
             %(needed)s::float8 AS needed) AS rate
WHERE key = %(key)s AND backend = %(backend)s AND (needed - {TOKENS}) / per_second <= %(within)s::float8
RETURNING greatest((needed - cost - tokens) / per_second, 0), {_LAST_DUE}
"""
#: Returning a token does not change the key's version (`stamp`). A concurrent claim then works with a token count that
#: is too low, which is safe because it cannot exceed the rate.
_RETURN_TOKEN = f"""/* dhara:return_token */
UPDATE dhara_limit_key AS known SET tokens = known.tokens + %(cost)s
WHERE key = %(key)s AND backend = %(backend)s AND abs({_LAST_DUE} - %(due)s::float8) * %(per_second)s::float8 < 0.5
RETURNING 1
"""


class Waiter:
    """The state of one call to `Rate.take()`."""

    def __init__(self, backend: str, key: str, cost: int = 1) -> None:
        self._backend, self.key, self._cost = backend, key, cost
        self.token: Token | None = None
        self._factor = jitter.uniform(1, 2)

    def reserve(self, execute: Execute, capacities: Capacities, timeout: float) -> float:
        """Try to reserve a token. Returns the seconds until the token is due, or until the next attempt on failure.

        A result greater than `timeout` means that no token will be available within that many seconds.
        """
        if not self._cost:
            return 0.0
        state = capacities[self.key]
        assert state.per_second is not None
        needed = min(self._cost, floor(state.capacity or 1))
        # The horizon applies to the first token, or callers with low costs would starve this one.
        own_seconds = (needed - 1) / state.per_second
        opens_in = max(state.opens_in, (needed - state.tokens) / state.per_second)
        horizon = max(AHEAD_SECONDS, AHEAD_TOKENS / state.per_second)
        run_time_left = seconds_left_in_run()
        max_wait = min(timeout, run_time_left)
        within = min(horizon * self._factor + own_seconds, max_wait)
        self.token = self._take_spare(max_wait) or reserve(
            execute, capacities, self._backend, self.key, cost=self._cost, needed=needed, within=within
        )
        if self.token:
            return max(self.token.due_here - monotonic(), 0.0)
        if opens_in > timeout:
            return opens_in
        self._factor = jitter.uniform(1, 2)
        if opens_in > run_time_left:
            # Sleep until the current run times out. If it has already timed out, sleep until a token is available.
            return max(run_time_left or opens_in, PAUSE_SECONDS)
        back_off = min(state.opens_in, BACK_OFF_SECONDS) * jitter.uniform(0.5, 1)
        return max(state.opens_in - horizon * self._factor, back_off, PAUSE_SECONDS)

    def return_token(self, execute: Execute) -> None:
        """Return the reserved token to the bucket, along with any spare tokens reserved just before it."""
        token, self.token = self.token, None
        assert token is not None
        with _lock:
            _spare_tokens[:] = sorted(
                [token, *(spare_token for spare_token in _spare_tokens if spare_token.due_here > monotonic())]
            )
            for last_token in reversed([*filter(self._has_same_key, _spare_tokens)]):
                if not execute(_RETURN_TOKEN, last_token._asdict()):
                    break
                _spare_tokens.remove(last_token)

    def _has_same_key(self, token: Token) -> bool:
        return (token.backend, token.key) == (self._backend, self.key)

    def _take_spare(self, within: float) -> Token | None:
        with _lock:
            for token in filter(self._has_same_key, _spare_tokens):
                if token.cost == self._cost and 0 < token.due_here - monotonic() <= within:
                    _spare_tokens.remove(token)
                    return token
        return None


def reserve(
    execute: Execute, capacities: Capacities, backend: str, key: str, *, cost: int, needed: int, within: float
) -> Token | None:
    """Subtract `cost` tokens, provided that the bucket will have `needed` tokens `within` this many seconds."""
    state = capacities[key]
    capacities.create_missing(execute, [key])
    bucket = {"key": key, "backend": backend, "per_second": state.per_second, "capacity": state.capacity}
    for seconds, due in execute(_RESERVE, {**bucket, "cost": cost, "needed": needed, "within": within}):
        return Token(due, monotonic() + seconds, backend, key, state.per_second or inf, cost)
    return None


def seconds_left_in_run() -> float:
    """Return the seconds until the current run's next timeout, or 0 if it has timed out. A token that is due after that
    would be wasted."""
    run = current_run.get()
    if run is None:
        return inf
    elapsed, soft_timeout = run.seconds or 0.0, run.soft_timeout or 0.0
    return max(min(run.timeout, soft_timeout if soft_timeout > elapsed else inf) - elapsed, 0.0)
