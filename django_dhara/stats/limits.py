"""The current state of limits: their effective values, the tasks that hold or wait for slots, and the pauses.

    with tuning.time_limit(database, seconds, jit="off") as execute:  # JIT would take longer than the statements
        summarize_limits(execute, backend)          # all limits, and the paused functions
        read_limit_detail(execute, backend, "pdf")  # one limit with its keys and tasks

Key values are derived from task arguments, so pass them through `redact_key_value` before displaying them. Do not let
users search by key value while `redaction.hides_key()` is true.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from datetime import datetime
from itertools import chain
from typing import Any, Literal, NamedTuple
from uuid import UUID

from django_dhara.access import redaction
from django_dhara.database import sql
from django_dhara.database.sql import Execute, array
from django_dhara.limits import rules
from django_dhara.limits.capacity import Capacities, KeyCapacity
from django_dhara.limits.explain import Outage, find_outages
from django_dhara.limits.holders import SLOT_HOLDERS
from django_dhara.limits.keys import make_limit_key, split_key, split_line
from django_dhara.limits.rules import DeclaredLimit, Rule
from django_dhara.models import PAUSED
from django_dhara.stats import limit_backlog, throttled
from django_dhara.stats.limit_backlog import Backlog, Depth, Line, sum_depths
from django_dhara.tasks import registry

#: How many keys and how many tasks `read_limit_detail` returns by default.
KEYS, TASKS = 50, 20
#: The maximum numbers of paused functions to read, keys to list per limit, and table rows to scan.
MAX_PAUSES, MAX_KEYS, MAX_ROWS = 1_000, 20_000, 200_000

#: The status of a limit or a key. "full" means that all slots are taken, or that the rate limit has been reached.
#: "open" means that tasks may start, so it is the opposite of "breaker_open".
Status = Literal["open", "full", "throttled", "paused", "breaker_open", "recovering"]


def redact_key_value(name: str, value: str) -> str | None:
    """Return the value of a key of the limit `name`, or None if it must be hidden."""
    return None if value and redaction.hides_key(name, value) else value


class PauseInfo(NamedTuple):
    """The details of a pause that is currently in effect."""

    since: datetime
    until: datetime | None
    reason: str


class OverrideInfo(NamedTuple):
    """The override that an operator has set on this particular limit or key."""

    #: The id of the row in `dhara_override`.
    id: int | None = None
    number: int | None = None
    pause: PauseInfo | None = None


class KeyState(NamedTuple):
    """The state of one key or, if `value` is empty, of the limit as a whole."""

    value: str
    #: The key's capacity. `room.number` is the effective limit. `room.pause` may come from a pause of the whole limit
    #: rather than of this key.
    room: KeyCapacity
    change: OverrideInfo
    running: int
    waiting: Depth
    outage: Outage | None = None

    @property
    def status(self) -> Status:
        if self.room.pause:
            return "paused"
        if self.room.throttled_seconds:
            return "throttled"
        if self.room.is_open or self.room.recovery_permits:
            return "breaker_open" if self.room.is_open else "recovering"
        return "open" if self.room.free else "full"

    @property
    def next_token_seconds(self) -> float | None:
        """The number of seconds until the next token is available, or 0 if there is one now.

        It is None if the limit is not a rate. It is also None for the total of a rate with `per`, because each key has
        its own tokens.
        """
        if self.room.per_second is None or (self.room.rule.per and not self.value):
            return None
        return max((1 - self.room.tokens) / self.room.per_second, 0.0)


class LimitState(NamedTuple):
    """The current state of a limit or a rate."""

    backend: str
    name: str
    #: The limit as declared in code. If declarations differ, the order of precedence is: live workers, this process,
    #: and the last worker that declared the limit.
    rule: Rule
    functions: list[str]
    #: Whether a live worker has declared the limit.
    is_live: bool
    #: The overall state of the limit. If the limit has `per`, the counts are totals over all keys, and the status is
    #: either open or paused.
    whole: KeyState
    #: How many keys have an override, how many are paused, and how many are throttled.
    changed_keys: int
    paused_keys: int
    throttled_keys: int
    #: A breaker's open and recovering keys, with its name as in a line. The key that opened first comes first, and
    #: `outage` describes it.
    open_keys: Sequence[str] = ()
    recovering_keys: Sequence[str] = ()
    outage: Outage | None = None


class PausedFunction(NamedTuple):
    """A paused function.

    `waiting` counts only HELD tasks. The function's other tasks stay PENDING until a worker picks them up and finds
    that the function is paused.
    """

    backend: str
    function: str
    pause: PauseInfo
    waiting: Depth


class LimitsSummary(NamedTuple):
    """A backend's limits and paused functions, sorted by name, and its backlogs of held tasks."""

    limits: list[LimitState]
    paused_functions: list[PausedFunction]
    backlogs: list[Backlog]
    throttle_streaks: Sequence[tuple[Any, ...]] = ()


def summarize_limits(execute: Execute, backend: str) -> LimitsSummary:
    """Read all limits, without their keys."""
    lanes = limit_backlog.backlogs(execute, backend)
    limits = _read_limit_states(execute, backend, declared_limits(execute, backend), lanes)
    streaks = execute(throttled.STREAKS, {"backend": backend})
    return LimitsSummary(limits, _paused_functions(execute, backend, lanes), lanes, streaks)


def declared_limits(execute: Execute, backend: str) -> dict[str, DeclaredLimit]:
    """Return the limits that workers or this process have declared, by name."""
    registry.try_discover()  # still list the limits if a tasks module fails to import
    # A breaker that no live worker declares holds nothing back, unless this process's code still has it.
    stored_limits = {
        name: limit if limit.is_live else limit._replace(rule=limit.rule._replace(give_up_after=None))
        for name, limit in rules.read_declared_limits(execute, backend).items()
    }
    local_limits = {name: limit._replace(is_live=False) for name, limit in rules.limits_in_code(backend).items()}
    return stored_limits | local_limits | {name: limit for name, limit in stored_limits.items() if limit.is_live}


#: Returns one row for each state that applies to a key: paused, throttled, running, overridden or used. `rank`
#: identifies the state, and a lower rank is more important.
_KEY_STATES = f"""
    SELECT name, value, rank
    FROM (SELECT name, value, number, {PAUSED} AS is_paused FROM dhara_override
          WHERE backend = %(backend)s AND NOT is_function AND name = ANY (%(names)s::text[]) AND value <> ''
          LIMIT {MAX_ROWS}) AS override
    CROSS JOIN LATERAL (VALUES (0, is_paused), (3, number IS NOT NULL)) AS mark(rank, holds) WHERE holds
    UNION ALL
    SELECT split_part(key, E'\\t', 1), split_part(key, E'\\t', 2),
           CASE WHEN throttled_until > statement_timestamp() THEN 1 ELSE 4 END
    FROM (SELECT key, throttled_until FROM dhara_limit_key WHERE backend = %(backend)s LIMIT {MAX_ROWS}) AS used
    WHERE strpos(key, E'\\t') > 0
    UNION ALL
    SELECT split_part(key, E'\\t', 1), split_part(key, E'\\t', 2), 2
    FROM (SELECT unnest(string_to_array(line, E'\\n')) AS key FROM ({SLOT_HOLDERS} LIMIT {MAX_ROWS}) AS task) AS use"""
_PAUSED, _THROTTLED, _RUNNING, _OVERRIDDEN, _USED = range(5)
_COUNTS = f"""/* dhara:stats_limits */
SELECT name, rank, count(*) FROM ({_KEY_STATES}) AS marked WHERE rank < {_USED} GROUP BY name, rank
"""


def _read_limit_states(
    execute: Execute, backend: str, limits: dict[str, DeclaredLimit], lanes: Sequence[Backlog]
) -> list[LimitState]:
    if not (names := sorted(limits)):
        return []
    opened, recovering = _read_breaker_keys(execute, backend, [n for n in names if limits[n].rule.give_up_after])
    first_open = {name: keys[0] for name, keys in opened.items()}
    limit_rules = {name: limit.rule for name, limit in limits.items()}
    capacities = Capacities(execute, backend, limit_rules, [*names, *first_open.values()])
    outages = find_outages(execute, capacities)
    overrides = _read_overrides(execute, backend, names)
    rows = execute(_COUNTS, {"backend": backend, "names": array(names)})
    counts = Counter({(name, rank): count for name, rank, count in rows})
    states = []
    for name in names:
        waiting = sum_depths(lane.depth for lane in lanes if name in lane.names)
        whole = KeyState("", capacities[name], overrides[name], counts[name, _RUNNING], waiting, outages.get(name))
        key_counts = counts[name, _OVERRIDDEN], counts[name, _PAUSED], counts[name, _THROTTLED]
        breaker = opened.get(name, ()), recovering.get(name, ()), outages.get(first_open.get(name, ""))
        states.append(LimitState(backend, name, *limits[name], whole, *key_counts, *breaker))
    return states


_BREAKER_KEYS = f"""/* dhara:stats_breaker_keys */
SELECT split_part(key, E'\\t', 1), opened_at IS NULL, array_agg(key ORDER BY opened_at, key COLLATE "C")
FROM (SELECT key, opened_at FROM dhara_breaker
      WHERE backend = %(backend)s AND split_part(key, E'\\t', 1) = ANY (%(names)s::text[])
            AND (opened_at IS NOT NULL OR (permits > 0 AND recovers_until > statement_timestamp()))
      LIMIT {MAX_ROWS}) AS known GROUP BY 1, 2
"""


def _read_breaker_keys(execute: Execute, backend: str, names: Sequence[str]) -> list[dict[str, list[str]]]:
    """Return the open keys of each of these breakers, and then the recovering ones."""
    is_readable = names and sql.can_use_table(execute, "dhara_breaker")
    rows = execute(_BREAKER_KEYS, {"backend": backend, "names": array(names)}) if is_readable else ()
    return [{name: keys for name, is_closed, keys in rows if is_closed == wanted} for wanted in (False, True)]


_OVERRIDES = f"""/* dhara:stats_overrides */
SELECT key, id, number, {PAUSED} AS is_paused, paused_at, paused_until, reason
FROM unnest(%(keys)s::text[]) AS key LEFT JOIN dhara_override
    ON backend = %(backend)s AND NOT is_function
       AND name = split_part(key, E'\\t', 1) AND value = split_part(key, E'\\t', 2)
"""


def _read_overrides(execute: Execute, backend: str, keys: Sequence[str]) -> dict[str, OverrideInfo]:
    rows = execute(_OVERRIDES, {"backend": backend, "keys": array(keys)})
    return {
        key: OverrideInfo(id_, number, PauseInfo(*pause) if is_paused else None)
        for key, id_, number, is_paused, *pause in rows
    }


_FUNCTIONS = f"""/* dhara:stats_paused_functions */
SELECT name, paused_at, paused_until, reason FROM dhara_override
WHERE backend = %(backend)s AND is_function AND {PAUSED} ORDER BY name LIMIT {MAX_PAUSES}
"""


def _paused_functions(execute: Execute, backend: str, lanes: Sequence[Backlog]) -> list[PausedFunction]:
    functions = []
    for path, *pause in execute(_FUNCTIONS, {"backend": backend}):
        names = registry.all_names(path)
        waiting_depth = sum_depths(backlog.depth for backlog in lanes if backlog.lane.function in names)
        functions.append(PausedFunction(backend, path, PauseInfo(*pause), waiting_depth))
    return functions


class TaskUnderLimit(NamedTuple):
    """A task that holds one of a limit's slots, or is waiting for one."""

    id: UUID
    function: str
    queue: str
    #: The value of the task's key under this limit.
    value: str
    #: When the run started or, for a waiting task, its due time.
    since: datetime
    worker_id: UUID | None = None


class LimitWithKeys(NamedTuple):
    """The details of one limit, including its keys and its running and waiting tasks."""

    limit: LimitState
    #: Open, paused, throttled and recovering keys come first, then keys with waiting tasks (oldest first), then others.
    keys: list[KeyState]
    #: The total number of keys for pagination, and whether there may be more keys that were not read.
    key_count: int
    has_more_keys: bool
    #: Both lists are sorted oldest first. Waiting tasks may start in another order, because keys are served
    #: round-robin.
    holders: list[TaskUnderLimit]
    waiters: list[TaskUnderLimit]
    #: The paused functions and queues that also block this limit's tasks.
    paused_functions: list[PausedFunction]
    paused_queues: list[str]


def read_limit_detail(
    execute: Execute, backend: str, name: str, *, value: str = "", offset: int = 0, keys: int = KEYS, tasks: int = TASKS
) -> LimitWithKeys | None:
    """Read the details of one limit. Returns None if there is no limit with this name.

    Args:
        value: return only this key and its tasks, even if the key is unused. See `format_key_value` for the format.
        offset, keys: how many keys to skip, and how many to return.
        tasks: the maximum number of tasks in `holders`, and in `waiters`.
    """
    if (declared_limit := declared_limits(execute, backend).get(name)) is None:
        return None
    lanes = limit_backlog.backlogs(execute, backend, name)
    [limit] = _read_limit_states(execute, backend, {name: declared_limit}, lanes)
    lines, is_partial = _lines_by_key_value(name, lanes), any(lane.has_more_lines for lane in lanes)
    values = [value] if value else _read_key_values(execute, limit, list(lines))
    page_lines = {key_value: lines.get(key_value, []) for key_value in values[offset : offset + keys]}
    return LimitWithKeys(
        limit,
        _read_key_states(execute, limit, page_lines, is_partial=is_partial),
        len(values),
        not value and bool(values) and (is_partial or len(values) >= MAX_KEYS),
        _read_slot_holders(execute, limit, value, tasks),
        _read_waiting_tasks(execute, backend, {value: lines.get(value, [])} if value else lines, tasks),
        [paused for paused in _paused_functions(execute, backend, lanes) if paused.function in limit.functions],
        sorted({backlog.lane.queue for backlog in lanes if backlog.is_queue_paused}),
    )


def _lines_by_key_value(name: str, lanes: Sequence[Backlog]) -> dict[str, list[Line]]:
    """Map each key value of the limit `name` to the groups of tasks that are waiting for it, oldest first."""
    by_value: dict[str, list[Line]] = {}
    for line in sorted((line for lane in lanes for line in lane.lines), key=lambda line: line.run_at):
        if (value := dict(map(split_key, split_line(line.text))).get(name)) is not None:
            by_value.setdefault(value, []).append(line)
    return by_value


_VALUES = f"""/* dhara:stats_limit_keys */
SELECT value, min(rank) FROM ({_KEY_STATES}) AS marked WHERE name = ANY (%(names)s::text[])
GROUP BY value ORDER BY min(rank), value COLLATE "C" LIMIT {MAX_KEYS}
"""


def _read_key_values(execute: Execute, limit: LimitState, waiting: list[str]) -> list[str]:
    if not limit.rule.per:
        return []
    rows: Any = execute(_VALUES, {"backend": limit.backend, "names": array([limit.name])})
    blocked_values = [value for value, rank in rows if rank <= _THROTTLED]
    opened, recovering = ([split_key(key)[1] for key in keys] for keys in (limit.open_keys, limit.recovering_keys))
    return [value for value in dict.fromkeys([*opened, *blocked_values, *recovering, *waiting, *dict(rows)]) if value]


def _read_key_states(
    execute: Execute, limit: LimitState, lines: dict[str, list[Line]], *, is_partial: bool
) -> list[KeyState]:
    if not (keys := {make_limit_key(limit.name, value): value for value in lines}):
        return []
    capacities = Capacities(execute, limit.backend, {limit.name: limit.rule}, keys)
    overrides = _read_overrides(execute, limit.backend, list(keys))
    depths = limit_backlog.count_line_depths(execute, limit.backend, list(chain(*lines.values())))
    states, outages = [], find_outages(execute, capacities)
    for key, value in keys.items():
        waiting_depth = sum_depths([Depth(0, is_partial), *(depths[line] for line in lines[value])])
        room = capacities[key]
        states.append(KeyState(value, room, overrides[key], room.running, waiting_depth, outages.get(key)))
    return states


_SLOT_HOLDERS = f"""/* dhara:stats_slots */
SELECT id, function, queue, split_part(key, E'\\t', 2) AS value, coalesce(attempted_at, run_at) AS since, worker_id
FROM (SELECT id, unnest(string_to_array(line, E'\\n')) AS key FROM ({SLOT_HOLDERS} LIMIT {MAX_ROWS}) AS task) AS use
CROSS JOIN LATERAL (
    SELECT function, queue, attempted_at, run_at, worker_id FROM dhara_task WHERE id = use.id OFFSET 0) AS task
WHERE %(key)s IN (key, split_part(key, E'\\t', 1)) ORDER BY since, id LIMIT %(most)s
"""


def _read_slot_holders(execute: Execute, limit: LimitState, value: str, max_tasks: int) -> list[TaskUnderLimit]:
    params = {"backend": limit.backend, "key": make_limit_key(limit.name, value), "most": max_tasks}
    return [TaskUnderLimit(*row) for row in execute(_SLOT_HOLDERS, params)]


def _read_waiting_tasks(
    execute: Execute, backend: str, lines: dict[str, list[Line]], max_tasks: int
) -> list[TaskUnderLimit]:
    values = {line: value for value, key_lines in lines.items() for line in key_lines}
    oldest_tasks = limit_backlog.find_oldest_tasks(execute, backend, values, max_tasks)
    return [
        TaskUnderLimit(id_, line.lane.function, line.lane.queue, values[line], run_at)
        for line, id_, run_at in oldest_tasks
    ]
