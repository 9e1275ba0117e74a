"""Counts how many more tasks may start under each limit key.

The number of slots in use is always computed by counting the running tasks, so slots cannot leak. A rate is a token
bucket: its row stores the number of tokens at one moment, and the current number is computed from the database's clock.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime
from math import ceil, floor, inf
from time import monotonic
from typing import Any, NamedTuple
from uuid import uuid4

from django_dhara.database.sql import Execute, FrequentStatement, array, can_use_table
from django_dhara.limits import breakers
from django_dhara.limits.holders import (
    HOLDERS_AS_TEXT,
    MAX_HOLDERS,
    MUST_SCAN,
    LastScan,
    parse_holders,
)
from django_dhara.limits.keys import make_limit_key, split_key, split_line
from django_dhara.limits.rules import Rule
from django_dhara.models import PAUSED
from django_dhara.tasks import registry

#: If a rate has no `burst`, its bucket holds this many seconds' worth of tokens. This keeps the bucket from overflowing
#: and losing tokens when a worker claims slightly late.
SLACK_SECONDS = 0.05

#: An SQL expression for the current number of tokens in the `dhara_limit_key` row aliased as `known`. The query must
#: provide `per_second` and `capacity`. `least` ignores NULL, so a new bucket is full.
TOKENS = """least(capacity, known.tokens
                  + per_second * greatest(extract(epoch FROM statement_timestamp() - known.counted_at)::float8, 0))"""
#: An SQL expression for when a key's row may be deleted: an hour after its bucket is full again. The time to refill is
#: capped at about ten years.
KEPT_UNTIL = """greatest(known.kept_until, statement_timestamp() + make_interval(
        secs => 3600 + least(coalesce((capacity - least(known.tokens - 1, 0)) / per_second, 0), 3e8)))"""
#: Selects the overrides for the given keys, their limits and the task function. The result is a single string, so that
#: the claim statement can easily detect a change.
OVERRIDES = f"""
    SELECT coalesce(json_agg(json_build_array(is_function, name, value, number, {PAUSED},
                                              extract(epoch FROM paused_until), reason) ORDER BY id), '[]')::text
    FROM (SELECT false, split_part(key, E'\\t', 1), split_part(key, E'\\t', 2) FROM unnest(%(asked)s::text[]) AS key
          UNION ALL SELECT true, unnest(%(function_names)s::text[]), '') AS asked(is_function, name, value)
    CROSS JOIN LATERAL (
        SELECT id, number, paused_at, paused_until, reason FROM dhara_override
        WHERE backend = %(backend)s AND is_function = asked.is_function AND name = asked.name AND value = asked.value
        OFFSET 0) AS override
    WHERE EXISTS (SELECT FROM dhara_override WHERE backend = %(backend)s)"""
#: Selects the row of the key `asked.key`. Each claim writes a new version of the row, and an old snapshot keeps all of
#: them. The newest version is usually the last one in the index, so the range and the order force a backward scan.
KEY_ROW = """SELECT ctid AS place, * FROM dhara_limit_key
        WHERE key BETWEEN asked.key AND asked.key AND backend = %(backend)s ORDER BY key DESC LIMIT 1"""

#: Reads the state of the keys. This is a single statement because the keys' versions (`stamp`) and the task counts must
#: come from the same snapshot.
_READ_KEYS = FrequentStatement(f"""/* dhara:room */
WITH known AS MATERIALIZED (
    SELECT asked.key, stamp, tokens, counted_at, throttled_until, holders
    FROM unnest(%(asked)s::text[]) AS asked(key) LEFT JOIN LATERAL ({KEY_ROW}) AS known ON true
),
counting AS MATERIALIZED (SELECT overrides, {MUST_SCAN} AS must_scan FROM ({OVERRIDES}) AS found(overrides))
SELECT extract(epoch FROM statement_timestamp())::float8, overrides, must_scan, {HOLDERS_AS_TEXT},
       (SELECT json_object_agg(key, json_build_array(stamp, tokens, date_part('epoch', counted_at),
                                                     date_part('epoch', throttled_until)))
        FROM known WHERE stamp IS NOT NULL)::text
FROM counting
""")
#: A condition that is always true, and lets the statement commit without waiting for the disk. If a new key's row is
#: used, the commit of that later statement flushes both.
_NO_FLUSH = "(SELECT set_config('synchronous_commit', 'off', true)) IS NOT NULL"
#: Also inserts the missing rows of keys that are known to have no holders, which saves a statement before the claim.
_READ_AND_CREATE_KEYS = FrequentStatement(
    _READ_KEYS.replace(
        "\nSELECT extract(",
        f""",
created AS (
    INSERT INTO dhara_limit_key (key, backend, stamp, holders, counted_at, kept_until)
    SELECT key, %(backend)s, %(stamp)s, uuid_send(%(stamp)s), statement_timestamp(),
           statement_timestamp() + interval '1 hour'
    FROM known, counting WHERE stamp IS NULL AND key = ANY (%(counted)s::text[]) AND NOT must_scan AND {_NO_FLUSH}
    ORDER BY key COLLATE "C" ON CONFLICT (key, backend) DO NOTHING
)
SELECT extract(""",
    )
)
_CREATE_KEYS = f"""/* dhara:new_keys */
INSERT INTO dhara_limit_key (key, backend, stamp, counted_at, kept_until)
SELECT unnest(%(key)s::text[]), %(backend)s, %(stamp)s, statement_timestamp(), statement_timestamp() + interval '1 hour'
WHERE {_NO_FLUSH}
ON CONFLICT (key, backend) DO NOTHING
"""
_REWIND = """/* dhara:rewind_keys */
UPDATE dhara_limit_key SET counted_at = statement_timestamp()
WHERE backend = %(backend)s AND key = ANY (ARRAY(
    SELECT key FROM dhara_limit_key
    WHERE key = ANY (%(key)s::text[]) AND backend = %(backend)s AND counted_at > statement_timestamp()
    FOR NO KEY UPDATE SKIP LOCKED))
"""


class Pause(NamedTuple):
    """A pause and its remaining time. `seconds` is infinite if the pause has no end."""

    seconds: float
    reason: str


@dataclass(slots=True)
class KeyCapacity:
    """The current state of one limit key."""

    rule: Rule
    #: The effective maximum. The order of precedence is: the key's override, the limit's override, and the value
    #: declared in code.
    number: int | None
    running: int
    pause: Pause | None
    #: The version of the key's row, or None if the key has no row yet.
    stamp: str | None = None
    tokens: float = inf
    throttled_seconds: float = 0.0
    #: For a breaker's key: its row if it has one, the seconds until its next probe if it is open, and its permits if it
    #: is recovering.
    breaker: breakers.BreakerState | None = None
    probe_seconds: float | None = None
    recovery_permits: int | None = None

    @property
    def is_open(self) -> bool:
        """Whether this is an open key of a breaker."""
        return self.probe_seconds is not None

    @property
    def per_second(self) -> float | None:
        return self.number / self.rule.seconds if self.number and self.rule.seconds else None

    @property
    def capacity(self) -> float | None:
        """The size of a rate's token bucket: its burst, plus a fraction of a token in case a worker claims late."""
        if self.per_second is None:
            return None
        slack = self.per_second * SLACK_SECONDS
        return (self.rule.burst or ceil(slack)) + min(slack, 0.9)

    @property
    def closed_seconds(self) -> float:
        """The number of seconds for which the key remains paused or throttled, or allows no probe."""
        return max(self.pause.seconds if self.pause else 0.0, self.throttled_seconds, self.probe_seconds or 0.0)

    @property
    def free(self) -> float:
        """How many more tasks may start now."""
        if self.pause or self.throttled_seconds or self.probe_seconds:
            return 0
        if self.rule.seconds:
            return max(floor(self.tokens), 0)
        free = min(self.number or inf, self.recovery_permits or inf) - self.running
        return max(min(free, 1) if self.is_open else free, 0)

    @property
    def opens_in(self) -> float:
        """The number of seconds until a task may start. This is infinite if all slots are in use or the key is paused
        indefinitely."""
        if self.per_second is not None:
            return max(self.closed_seconds, (1 - self.tokens) / self.per_second)
        return self.closed_seconds or (0.0 if self.free else inf)


class Capacities(dict[str, KeyCapacity]):
    """The state of several keys, all read at the same moment. Keys of unknown limits are omitted.

    Args:
        function: the path of the task function. If the function is paused, that pause is loaded too.
        last_scan: a worker's record of its last scan, which lets it skip the next one. In that case, `running` is only
            correct for the keys whose slots are limited.
        lane: identifies the tasks that a worker is about to claim; see `BreakerState.next_probe()`.
    """

    def __init__(
        self,
        execute: Execute,
        backend: str,
        rules: Mapping[str, Rule],
        keys: Collection[str],
        function: str = "",
        last_scan: LastScan | None = None,
        *,
        lane: str = "",
    ) -> None:
        super().__init__()
        names = {key: name for key in keys if (name := split_key(key)[0]) in rules}
        self._query_parameters = {
            "backend": backend,
            "function": function,
            "function_names": array(registry.all_names(function)),
            "asked": array([*{*names, *names.values()}]),
        }
        self._last_scan = last_scan or LastScan()
        self._creates_keys = last_scan is not None
        # A key from before `per` was added or removed is ignored. Its tasks get their new keys when they are claimed.
        breaker_keys = [
            key for key, name in names.items() if rules[name].give_up_after and bool(rules[name].per) == (key != name)
        ]
        if breaker_keys and last_scan is None and not can_use_table(execute, "dhara_breaker"):
            breaker_keys = []  # unlike a worker, a page may be in a transaction, which an error would abort
        #: These are read first, because they decide whether running tasks must be counted.
        now, self.breakers = breakers.read(execute, backend, breaker_keys) if breaker_keys else (None, {})
        self._must_count = any(each.opened_at or (now and each.permits_at(now)) for each in self.breakers.values())
        rows, new_stamps = self._read(execute, {key: rules[name] for key, name in names.items()})
        #: The pause of the task function itself, or None if it is not paused.
        self.pause: Pause | None = None
        #: Keys whose `counted_at` is in the future, because the server's clock was set back.
        self._future_keys: list[str] = []
        numbers, pauses = self._read_overrides()
        for key, name in names.items():
            number = numbers.get(key) or numbers.get(name) or rules[name].number
            running = len(self._holders.get(key, ()))
            self[key] = KeyCapacity(rules[name], number, running, pauses.get(key) or pauses.get(name))
            self._load_bucket(key, *rows.get(key, (new_stamps.get(key), None, self._now, None)))
        for key in self.breakers:
            self._load_breaker(key, rows[key][2] if key in rows else None, lane)

    def _read(self, execute: Execute, rules: Mapping[str, Rule]) -> tuple[dict[str, Any], dict[str, str]]:
        """Return the rows of the keys, and the version with which each missing row was inserted, if it was.

        If another process inserts a row first, the claim statement detects this as a version mismatch.
        """
        started_at, stamp, last_scan = monotonic(), uuid4(), self._last_scan
        counted_keys = [key for key, rule in rules.items() if rule.counts_slots]
        [[self._now, self._overrides, has_scanned, holders, rows]] = execute(
            _READ_AND_CREATE_KEYS if self._creates_keys else _READ_KEYS,
            {
                **self._query_parameters,
                **last_scan.parameters(counted_keys, force=self._must_count),
                "has_unlimited": any(rule.number is None for rule in rules.values()),
                "stamp": stamp,
            },
        )
        self._holders = parse_holders(holders)
        if has_scanned:
            last_scan.record(self._holders, started_at)
        new_stamps = dict.fromkeys(counted_keys, str(stamp)) if self._creates_keys and not has_scanned else {}
        return json.loads(rows or "{}"), new_stamps

    def _read_overrides(self) -> tuple[dict[str, int], dict[str, Pause | None]]:
        numbers, pauses = {}, {}
        for is_function, name, value, number, is_paused, until, reason in json.loads(self._overrides):
            pause = Pause((until or inf) - self._now, reason) if is_paused else None
            if is_function:
                self.pause = pause or self.pause
            else:
                numbers[make_limit_key(name, value)], pauses[make_limit_key(name, value)] = number, pause
        return numbers, pauses

    def _load_bucket(
        self, key: str, stamp: str | None, tokens: float | None, counted_at: float, throttled: float | None
    ) -> None:
        state = self[key]
        state.stamp, state.throttled_seconds = stamp, max((throttled or 0.0) - self._now, 0.0)
        if state.per_second and state.capacity:
            refilled_tokens = max(self._now - counted_at, 0.0) * state.per_second
            state.tokens = state.capacity if tokens is None else min(state.capacity, tokens + refilled_tokens)
            if counted_at > self._now:
                self._future_keys.append(key)

    def _load_breaker(self, key: str, claimed_at: float | None, lane: str) -> None:
        """Claims under an open key update its row in `dhara_limit_key`, so only one worker gets each probe."""
        state, breaker, now = self[key], self.breakers[key], datetime.fromtimestamp(self._now, UTC)
        state.breaker, state.recovery_permits = breaker, breaker.permits_at(now)
        if breaker.opened_at:
            last_claim = None if claimed_at is None else datetime.fromtimestamp(claimed_at, UTC)
            due_at = breaker.next_probe(last_claim, is_running=state.running > 0, lane=lane)
            state.probe_seconds = max((due_at - now).total_seconds(), 0.0)

    def probes(self, line: str) -> dict[str, float]:
        """Return the open keys in `line`, each with the pause that follows a probe."""
        if not self.breakers:
            return {}
        now = datetime.fromtimestamp(self._now, UTC)
        open_keys = (key for key in split_line(line) if key in self and self[key].is_open)
        return {key: self.breakers[key].pause_seconds(now) for key in open_keys}

    def allocate(self, lines: Sequence[str], most: int, most_probes: float = inf) -> dict[str, int]:
        """Return how many tasks to claim from each line.

        Tasks are allocated round-robin until the total reaches the maximum (`most`) or the keys run out of capacity.
        At most `most_probes` of them are probes.
        """
        free = {key: state.free for key, state in self.items()}
        allocation: dict[str, int] = {}
        waiting_lines = (
            [] if self.pause else [(line, [key for key in split_line(line) if key in free]) for line in lines]
        )
        # The list grows during the loop: each line is appended again after it gets a task.
        for line, keys in waiting_lines:
            if most and all(free[key] >= 1 for key in keys):
                if self.probes(line) and (most_probes := most_probes - 1) < 0:
                    continue
                allocation[line], most = allocation.get(line, 0) + 1, most - 1
                for key in keys:
                    free[key] -= 1
                if self.is_fifo(line):
                    free[keys[0]] += 1  # with `fifo`, only the key's oldest task can use the slot
                else:
                    waiting_lines.append((line, keys))
        return allocation

    def use(self, line: str, count: int) -> None:
        """Subtract `count` claimed tasks from the capacity of each limit key in `line`."""
        for state in filter(None, map(self.get, split_line(line))):
            state.running += count
            state.tokens -= count
            if state.is_open:
                state.probe_seconds = breakers.MIN_HANG_SECONDS

    def full_keys(self, line: str) -> list[str]:
        """Return the limit keys in `line` that have no capacity left."""
        return [key for key in split_line(line) if key in self and not self[key].free]

    def is_counted(self, key: str) -> bool:
        state = self.get(key)
        return state is not None and bool(state.number or state.is_open or state.recovery_permits)

    def is_fifo(self, line: str) -> bool:
        state = self.get(line.partition("\n")[0])
        return state is not None and state.rule.fifo

    def create_missing(self, execute: Execute, keys: Sequence[str]) -> None:
        """Insert a row for each of these keys that does not have one yet.

        If another process inserts the row first, the claim statement detects this as a version mismatch.

        Args:
            keys: the limit keys. They must be sorted, so that two workers do not deadlock.
        """
        if missing_keys := [key for key in keys if self[key].stamp is None]:
            stamp = uuid4()
            execute(_CREATE_KEYS, {**self._query_parameters, "key": array(missing_keys), "stamp": stamp})
            for key in missing_keys:
                self[key].stamp = str(stamp)

    def rewind(self, execute: Execute) -> None:
        """If the clock was set back, refill the buckets from now on instead of waiting for the clock to catch up."""
        if self._future_keys:
            execute(_REWIND, {**self._query_parameters, "key": array(self._future_keys)})

    def parameters(self, keys: Sequence[str]) -> dict[str, Any]:
        """Return the parameters that the claim statement needs to detect a stale read and to update the keys."""
        states = [self[key] for key in keys]
        return {
            **self._query_parameters,
            "overrides": self._overrides,
            "read_at": self._now,
            "new_stamp": uuid4(),
            "key": array(keys),
            "holders": array([self._holders_to_store(key) for key in keys]),
            **{name: array([getattr(state, name) for state in states]) for name in ("stamp", "per_second", "capacity")},
        }

    def _holders_to_store(self, key: str) -> str | None:
        rule, holders = self[key].rule, self._holders.get(key, ())
        return "".join(holders) if rule.counts_slots and len(holders) < MAX_HOLDERS else None
