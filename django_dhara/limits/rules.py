"""Stores each limit's parameters (its "rule"), and decides which rule applies if workers have different ones.

Each worker writes the rules that its code declares to `dhara_limit`. If workers declare different rules for a limit,
the newest rule applies to all of them, even if older workers restart. A rule applies only while a worker that declared
it is alive, so rolling back a deployment restores the previous rule.

A running function also declares each rate that it takes tokens from. That row lists no workers. It applies to the tasks
that are held for the rate, until it expires.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.tasks import registry
from django_dhara.tasks.shards import can_store

if TYPE_CHECKING:
    from django_dhara.tasks.limits import AnyLimit


class Rule(NamedTuple):
    """A limit's parameters as declared in code; see `Limit`, `Rate` and `Breaker`.

    Only a rate has `seconds`, and only a breaker has `give_up_after`. `per` is used only for display.
    """

    number: int | None
    seconds: float | None = None
    burst: int | None = None
    fifo: bool = False
    per: str = ""
    give_up_after: float | None = None

    @property
    def counts_slots(self) -> bool:
        """Whether running tasks are counted even without an override."""
        return self.number is not None and self.seconds is None

    def as_json(self) -> dict[str, object]:
        """Leave out an empty `give_up_after`, so that the rule still matches its row from table formats 2 to 5."""
        return {name: value for name, value in self._asdict().items() if value or name != "give_up_after"}


class DeclaredLimit(NamedTuple):
    """A rule, the functions that use it, and whether a live worker has declared it."""

    rule: Rule
    functions: list[str]
    is_live: bool = True


def make_rule(limit: AnyLimit) -> Rule:
    return Rule(limit.number, limit.seconds, limit.burst, limit.fifo, limit.per_name, limit.give_up_after)


def limits_in_code(backend: str) -> dict[str, DeclaredLimit]:
    """Return the limits of the functions that this process has imported, by name."""
    limits: dict[str, DeclaredLimit] = {}
    for path, task in sorted(registry.limited.copy().items()):
        for limit in task.limits if can_store(backend, task.backend) else ():
            limits.setdefault(limit.name, DeclaredLimit(make_rule(limit), [])).functions.append(path)
    return limits


#: A killed worker is still treated as alive for four lease periods, so that a replacement worker has time to start.
_LIVE_WORKERS = """SELECT worker.id FROM jsonb_array_elements_text(known.workers) AS listed(id)
    JOIN dhara_worker AS worker ON worker.id = listed.id::uuid
    WHERE stopped_at IS NULL AND heartbeat_at > statement_timestamp() - make_interval(secs => 4 * lease_seconds)"""

_DECLARE = f"""/* dhara:declare_limits */
INSERT INTO dhara_limit AS known (backend, name, rule, functions, workers, since, kept_until)
SELECT %(backend)s, name, rule, functions, %(workers)s::jsonb, statement_timestamp(),
       statement_timestamp() + interval '1 day'
FROM jsonb_to_recordset(%(limits)s::jsonb) AS given(name text, rule jsonb, functions jsonb) ORDER BY name
ON CONFLICT (backend, name, rule) DO UPDATE
SET since = CASE WHEN known.workers @> excluded.workers OR EXISTS ({_LIVE_WORKERS}) THEN known.since
                 ELSE excluded.since END,
    workers = CASE WHEN known.workers @> excluded.workers AND excluded.workers <> '[]' THEN known.workers
                   ELSE excluded.workers || to_jsonb(ARRAY({_LIVE_WORKERS})) END,
    functions = coalesce(nullif(excluded.functions, '[]'), known.functions), kept_until = excluded.kept_until
"""


def declare(execute: Execute, backend: str, limits: Mapping[str, DeclaredLimit], workers: Iterable[UUID] = ()) -> None:
    """Save these limits, and record that the given workers have declared them. The rows expire a day later."""
    rows = [
        {"name": name, "rule": limit.rule.as_json(), "functions": limit.functions} for name, limit in limits.items()
    ]
    execute(_DECLARE, {"backend": backend, "limits": json.dumps(rows), "workers": json.dumps([*map(str, workers)])})


_NEWEST_RULES = f"""/* dhara:limits */
SELECT DISTINCT ON (name) name, rule::text, functions::text, EXISTS ({_LIVE_WORKERS}) AS is_live,
       workers = '[]' AND rule ->> 'seconds' IS NOT NULL AS is_taken
FROM dhara_limit AS known WHERE backend = %(backend)s
ORDER BY name, is_live DESC, is_taken DESC, CASE WHEN workers = '[]' THEN kept_until END DESC, since DESC, id DESC
"""


def read_declared_limits(execute: Execute, backend: str) -> dict[str, DeclaredLimit]:
    """Return all stored limits by name.

    Each limit comes with its current rule. If no live worker declares the limit, its most recent rule is used instead.
    """
    return {name: limit for name, limit, _ in _read_newest(execute, backend)}


def _read_newest(execute: Execute, backend: str) -> list[tuple[str, DeclaredLimit, bool]]:
    """Return each name with its limit, and whether that is a rate that only running functions declare."""
    return [
        (name, DeclaredLimit(Rule(*map(json.loads(rule).get, Rule._fields)), json.loads(functions), is_live), is_taken)
        for name, rule, functions, is_live, is_taken in execute(_NEWEST_RULES, {"backend": backend})
    ]


def current_rules(execute: Execute, backend: str, *rates: AnyLimit) -> dict[str, Rule]:
    """Return the current rules by name. If no live worker has declared a limit, this process's own rule is used.

    Args:
        rates: the rates that the caller takes tokens from. They count as rules of this process.
    """
    stored = _read_newest(execute, backend)
    taken_rules = {name: limit.rule for name, limit, is_taken in stored if is_taken}
    taken_rules |= {rate.name: make_rule(rate) for rate in rates}
    local_rules = {limit.name: make_rule(limit) for task in list(registry.limited.values()) for limit in task.limits}
    return taken_rules | local_rules | {name: limit.rule for name, limit, _ in stored if limit.is_live}
