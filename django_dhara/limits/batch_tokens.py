"""Takes a rate's tokens for a batch of rows, and returns those that the batch has not used.

A batch may start once the bucket has one token. The rest is a debt, for which the next batch waits. So nothing is
reserved during a wait, and a new maximum applies to it at once.
"""

from __future__ import annotations

from math import ceil, floor, inf
from typing import TYPE_CHECKING, NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.limits import rate_tokens
from django_dhara.limits.token_waiter import reserve

if TYPE_CHECKING:
    from django_dhara.tasks.limits import Rate

_RETURN_TOKENS = """/* dhara:return_tokens */
UPDATE dhara_limit_key SET tokens = tokens + %(count)s WHERE key = %(key)s AND backend = %(backend)s"""


class Grant(NamedTuple):
    """How many rows may be processed now, or else how many seconds to wait. A pause counts as an endless wait."""

    rows: int
    seconds: float = 0.0


def take(execute: Execute, alias: str, rate: Rate, key: str, most: int, *, prepaid: int) -> Grant:
    """Take the tokens in the bucket or those of one second, whichever is more, but `most` at most.

    Args:
        prepaid: the number of tokens that the caller has already.
    """
    capacities = rate_tokens.read_capacities(execute, alias, rate, key)
    state = capacities[key]
    if state.pause:
        return Grant(0, inf)
    if not rate_tokens.is_enforced.get():
        return Grant(most)
    if state.closed_seconds or (state.opens_in > 0 and not prepaid):
        return Grant(0, state.opens_in)
    assert state.per_second is not None
    rows = min(most, max(floor(state.tokens), min(ceil(state.per_second), state.rule.burst or most)))
    is_taken = reserve(execute, capacities, alias, key, cost=rows - prepaid, needed=1, within=inf if prepaid else 0.0)
    return Grant(rows if is_taken else 0)


def give_back(execute: Execute, alias: str, key: str, count: int) -> None:
    if rate_tokens.is_enforced.get():
        execute(_RETURN_TOKENS, {"backend": alias, "key": key, "count": count})
