"""What a running function does to a key: take a token of a rate, or hold the key back after a 429.

Both commit at once, also inside a transaction. The other system has seen the call even if that is rolled back, and a
lock on the key's row would stop all its tasks.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from contextvars import ContextVar
from datetime import timedelta
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any

from django.db import connections

from django_dhara.backend import DharaBackend
from django_dhara.compat import task_backends
from django_dhara.database import sql
from django_dhara.database.session import Session
from django_dhara.limiting import rules
from django_dhara.limiting.lines import keys_of, split
from django_dhara.limiting.room import KEPT_UNTIL, TOKENS, Rooms
from django_dhara.tasks import MAX_DELAY

if TYPE_CHECKING:
    from django_dhara.limits import AnyLimit, Rate

#: How often `take()` looks whether a pause has ended, and declares its rate for the admin.
LOOK_SECONDS, DECLARE_SECONDS = 1.0, 3600.0
#: False while `testing.run_all()` runs a function: tests do not wait for tokens.
is_enforced: ContextVar[bool] = ContextVar("is_enforced", default=True)

_declared_at: dict[tuple[str, str], float] = {}

#: Tokens may fall below zero: each caller reserves the next one and waits for it, so they are served in order.
_RESERVE = f"""/* dhara:token */
UPDATE dhara_limit_key AS known
SET tokens = {TOKENS} - 1, counted_at = statement_timestamp(), stamp = gen_random_uuid(), kept_until = {KEPT_UNTIL}
FROM (SELECT %(per_second)s::float8 AS per_second, %(capacity)s::float8 AS capacity) AS rate
WHERE key = %(key)s AND backend = %(backend)s AND (1 - {TOKENS}) / per_second <= %(patience)s::float8
RETURNING greatest(-tokens / per_second, 0)
"""


def waits(alias: str, rate: Rate, key: str, timeout: float | None) -> Iterator[float]:
    """Take a token. Yields seconds, which the caller has to sleep; it has the token when the iteration ends.

    Raises:
        TimeoutError: there will be none within `timeout` seconds.
    """
    backend = task_backends[alias]
    if not isinstance(backend, DharaBackend) or not is_enforced.get():
        return
    ends, has_token = monotonic() + (inf if timeout is None else timeout), False
    while True:
        patience = max(ends - monotonic(), 0.0)
        with _outside_transaction(backend) as execute:
            rooms = Rooms(execute, alias, _rules(execute, alias, rate), [key])
            if closed := rooms[key].closed_seconds:  # also if that has happened while it waited for its token
                seconds, has_token = min(closed, LOOK_SECONDS), False
            else:
                seconds, has_token = (0.0, True) if has_token else _reserve(execute, alias, rooms, key, patience)
        if has_token and not seconds:
            return
        if seconds > patience:
            raise TimeoutError(f"The rate {rate.name!r} has no token within {timeout:g} s.")
        yield seconds


def _rules(execute: sql.Execute, alias: str, rate: Rate) -> dict[str, rules.Rule]:
    own = rules.rule_of(rate)
    if monotonic() > _declared_at.get((alias, rate.name), -inf) + DECLARE_SECONDS:
        rules.declare(execute, alias, {rate.name: rules.Declared(own, [])})
        _declared_at[alias, rate.name] = monotonic()
    rule = rules.in_force(execute, alias).get(rate.name, own)
    if rule.seconds is None:
        raise ValueError(f"{rate.name!r} is the name of a Limit, which has no tokens: give the Rate another name.")
    return {rate.name: rule}


def _reserve(execute: sql.Execute, alias: str, rooms: Rooms, key: str, patience: float) -> tuple[float, bool]:
    """The seconds until the next token, and whether it was reserved. It is not if that takes longer than `patience`."""
    room = rooms[key]
    rooms.create_missing(execute, [key])
    given = {"key": key, "backend": alias, "per_second": room.per_second, "capacity": room.capacity}
    rows = execute(_RESERVE, {**given, "patience": patience})
    return (rows[0][0], True) if rows else (room.opens_in, False)


_THROTTLE = """/* dhara:throttle */
INSERT INTO dhara_limit_key AS known (key, backend, stamp, counted_at, throttled_until, kept_until)
SELECT unnest(%(key)s::text[]), %(backend)s, gen_random_uuid(), statement_timestamp(), until, until + interval '1 hour'
FROM (SELECT statement_timestamp() + make_interval(secs => %(seconds)s) AS until) AS given
ON CONFLICT (key, backend) DO UPDATE
SET stamp = excluded.stamp, throttled_until = greatest(known.throttled_until, excluded.throttled_until),
    kept_until = greatest(known.kept_until, excluded.kept_until)
"""


def throttle(alias: str, keys: Sequence[str], delay: Any) -> None:
    """Let nothing with these keys start for `delay`: seconds, also as text, or a timedelta.

    Raises:
        ValueError: `delay` is none of these.
    """
    try:
        seconds = delay.total_seconds() if isinstance(delay, timedelta) else float(delay)
    except (TypeError, ValueError):
        seconds = -1.0
    if not 0 <= seconds <= MAX_DELAY.total_seconds():
        raise ValueError(f"throttle() needs zero or more seconds, or a timedelta, not {delay!r}.")
    backend = task_backends[alias]
    if isinstance(backend, DharaBackend):
        with _outside_transaction(backend) as execute:
            execute(_THROTTLE, {"key": sorted(keys), "backend": alias, "seconds": seconds})


def keys_to_throttle(limits: Sequence[AnyLimit], line: str) -> list[str]:
    """The keys of a task's rates, or else of its limits; only those with `per`, if there are such."""
    chosen = [limit for limit in limits if limit.seconds] or limits
    names = {limit.name for limit in [limit for limit in chosen if limit.per] or chosen}
    return [key for key in keys_of(line) if split(key)[0] in names]


@contextmanager
def _outside_transaction(backend: DharaBackend) -> Iterator[sql.Execute]:
    """Django's connection, or a new one if that is in a transaction. What a TestCase does stays in its transaction."""
    options = backend.settings
    connection: Any = connections[options.database]
    if connection.get_autocommit() or any(getattr(each, "_from_testcase", False) for each in connection.atomic_blocks):
        yield sql.on(options.database)
        return
    with closing(Session(options.database, "dhara rate", deadline_seconds=options.deadline_seconds)) as session:
        session.open()
        yield session.execute
