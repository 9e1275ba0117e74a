"""Reports how many tasks are held back by limits, how long they have waited, and which limits apply.

A *line* is a group of waiting tasks that have the same limit keys. In this module, a *lane* is a combination of a
function, a queue and a priority.

Only the first task of each line is read, and counts are capped, so the cost does not grow with the number of waiting
tasks.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from datetime import datetime
from itertools import islice
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.humanize import format_number
from django_dhara.limits import claim_planner
from django_dhara.limits.keys import Lane, split_key, split_line
from django_dhara.models import IN_LINE
from django_dhara.stats.current import COUNT_LIMIT, LANES

#: The maximum number of lines (groups of tasks with the same limit keys) to read for a summary, and for the details of
#: a single limit.
MAX_SUMMARY_LINES, MAX_DETAIL_LINES = 2_000, 20_000
#: A single statement counts at most `COUNTED_TASKS` tasks, in at most `COUNTED_LINES` groups.
COUNTED_TASKS, COUNTED_LINES = 100_000, 1_000


class Line(NamedTuple):
    """A group of held tasks that have the same function, queue, priority and limit keys."""

    lane: Lane
    text: str
    #: The `run_at` of the first task in the group.
    run_at: datetime
    is_due: bool

    @property
    def due_since(self) -> datetime | None:
        return self.run_at if self.is_due else None


class Depth(NamedTuple):
    """A count of held tasks, including those that are not due yet."""

    number: int = 0
    #: Whether counting stopped early, so that there may be more tasks.
    is_capped: bool = False
    #: The due time of the oldest task that was read, or None if no task is due.
    since: datetime | None = None

    @property
    def shown(self) -> str:
        return format_number(self.number) + "+" * self.is_capped


def sum_depths(depths: Iterable[Depth]) -> Depth:
    parts = list(depths)
    since = min((depth.since for depth in parts if depth.since), default=None)
    return Depth(sum(depth.number for depth in parts), any(depth.is_capped for depth in parts), since)


class Backlog(NamedTuple):
    """The held tasks that have the same function, queue and priority."""

    lane: Lane
    is_queue_paused: bool
    depth: Depth
    #: The names of the limits that apply to these tasks.
    names: frozenset[str]
    #: The tasks grouped by their limit keys, oldest group first.
    lines: list[Line]
    has_more_lines: bool


_UNNEST_PARAMETERS = """unnest(%(queue)s::text[], %(function)s::text[], %(priority)s::smallint[], %(detail)s::{}[])
    WITH ORDINALITY AS given(queue, function, priority, {}, place)"""
_LANES, _LINES = _UNNEST_PARAMETERS.format("int", "most"), _UNNEST_PARAMETERS.format("text", "line")
_IN_LANE = f"""FROM dhara_task WHERE {IN_LINE} AND backend = %(backend)s
    AND queue = given.queue AND function = given.function AND priority = given.priority"""

_COUNT_LANES = f"""/* dhara:stats_held_lanes */
SELECT (SELECT count(*) FROM (SELECT {_IN_LANE} ORDER BY line, run_at LIMIT %(most)s) AS few) FROM {_LANES}
ORDER BY place
"""
_FIRST_TASKS = f"""/* dhara:stats_lines */
SELECT place, line, run_at, run_at <= statement_timestamp() AS is_due FROM {_LANES} CROSS JOIN LATERAL (
    WITH RECURSIVE head AS (
        (SELECT line, run_at {_IN_LANE} AND line >= '' ORDER BY line, run_at LIMIT 1)
        UNION ALL
        SELECT next.* FROM head CROSS JOIN LATERAL (
            SELECT line, run_at {_IN_LANE} AND line > head.line ORDER BY line, run_at LIMIT 1) AS next
    )
    SELECT * FROM head LIMIT given.most) AS found
ORDER BY run_at
"""


def backlogs(execute: Execute, backend: str, name: str | None = None) -> list[Backlog]:
    """Return a backlog for each function, queue and priority that has held tasks.

    If `name` is given, return only the backlogs under that limit, and read more task groups for each backlog.
    """
    paused = dict(islice(claim_planner.waiting_lanes(execute, backend).items(), LANES))
    result = _read_lanes(execute, backend, paused, MAX_SUMMARY_LINES)
    if name is None:
        return result
    result = [backlog for backlog in result if name in backlog.names]
    if any(backlog.has_more_lines for backlog in result):
        return _read_lanes(execute, backend, {each.lane: each.is_queue_paused for each in result}, MAX_DETAIL_LINES)
    return result


def _read_lanes(execute: Execute, backend: str, paused: Mapping[Lane, bool], max_lines: int) -> list[Backlog]:
    if not (lanes := list(paused)):
        return []
    max_count = min(COUNT_LIMIT, COUNTED_TASKS // len(lanes))
    counts = [count for (count,) in execute(_COUNT_LANES, {**_lane_parameters(backend, lanes), "most": max_count})]
    quotas = _divide_budget(max_lines, [max_lines if count == max_count else count + 1 for count in counts])
    first_tasks: list[list[Line]] = [[] for _ in lanes]
    for index, *line in execute(_FIRST_TASKS, _lane_parameters(backend, lanes, quotas)):
        first_tasks[index - 1].append(Line(lanes[index - 1], *line))
    result = []
    for lane, lines, count, quota in zip(lanes, first_tasks, counts, quotas, strict=True):
        if lines:
            names = frozenset(split_key(key)[0] for line in lines for key in split_line(line.text))
            depth = Depth(count, count == max_count, lines[0].due_since)
            result.append(Backlog(lane, paused[lane], depth, names, lines, has_more_lines=len(lines) == quota))
    return result


def _divide_budget(budget: int, requested: Sequence[int]) -> list[int]:
    """Divide a budget among requests. Small requests are granted in full, and larger ones split the rest equally."""
    quotas = list(requested)
    for position, index in enumerate(sorted(range(len(requested)), key=requested.__getitem__)):
        quotas[index] = min(requested[index], budget // (len(requested) - position))
        budget -= quotas[index]
    return quotas


def _lane_parameters(backend: str, lanes: Sequence[Lane], detail: Sequence[object] = ()) -> dict[str, str]:
    columns = {name: array([getattr(lane, name) for lane in lanes]) for name in Lane._fields}
    return {**columns, "backend": backend, "detail": array(detail)}


def _line_parameters(backend: str, lines: Sequence[Line], max_count: int) -> dict[str, object]:
    return {
        **_lane_parameters(backend, [line.lane for line in lines], [line.text for line in lines]),
        "most": max_count,
    }


_FIRST_IN_LINE = f"{_IN_LANE} AND line = given.line ORDER BY run_at, id LIMIT %(most)s"
_COUNT_LINES = f"""/* dhara:stats_line_depths */
SELECT (SELECT count(*) FROM (SELECT {_FIRST_IN_LINE}) AS few) FROM {_LINES} ORDER BY place
"""


def count_line_depths(execute: Execute, backend: str, lines: Sequence[Line]) -> dict[Line, Depth]:
    """Count the tasks in each group of limit keys.

    Groups after the first `COUNTED_LINES` are reported as "one or more".
    """
    depths = {line: Depth(1, is_capped=True, since=line.due_since) for line in lines}
    if lines_to_count := lines[:COUNTED_LINES]:
        max_count = min(COUNT_LIMIT, COUNTED_TASKS // len(lines_to_count))
        rows = execute(_COUNT_LINES, _line_parameters(backend, lines_to_count, max_count))
        for line, (count,) in zip(lines_to_count, rows, strict=True):
            depths[line] = Depth(count, count == max_count, line.due_since)
    return depths


_OLDEST = f"""/* dhara:stats_first_in_lines */
SELECT place, id, run_at FROM {_LINES} CROSS JOIN LATERAL (SELECT id, run_at {_FIRST_IN_LINE}) AS task
ORDER BY run_at, id LIMIT %(most)s
"""


def find_oldest_tasks(
    execute: Execute, backend: str, lines: Iterable[Line], most: int
) -> list[tuple[Line, UUID, datetime]]:
    """Return the limit keys, id and `run_at` of the earliest due tasks in these groups.

    `most` is the maximum number of tasks to return.
    """
    oldest_lines = sorted(lines, key=lambda line: line.run_at)[:most]
    rows = execute(_OLDEST, _line_parameters(backend, oldest_lines, most)) if oldest_lines else ()
    return [(oldest_lines[index - 1], id_, run_at) for index, id_, run_at in rows]
