"""The tasks that wait behind an open breaker: which of them is the next probe, and which have waited too long."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import NamedTuple
from uuid import UUID

from django.utils import translation

from django_dhara.database.sql import Execute, array
from django_dhara.humanize import format_duration
from django_dhara.lifecycle.followers import FOLLOWERS_PLACEHOLDER, with_followers
from django_dhara.limits.fairness import SCAN_LINES, SLICE
from django_dhara.limits.keys import Lane, Position, split_key, split_line
from django_dhara.models import IN_LINE, PAUSED
from django_dhara.tasks import registry

#: Probes take turns among this many tasks at each end of a line, which is more than a key has probes in a day.
MAX_TURNS = 300
#: The maximum number of tasks that one statement makes DEAD.
BATCH = 200

_IN_GIVEN_LINE = f"""{IN_LINE} AND backend = %(backend)s AND queue = %(queue)s AND function = %(function)s
        AND priority = %(priority)s AND line = given.line"""
_NEXT_PROBE = f"""SELECT run_at, id FROM (
        SELECT run_at, id, attempted_at, error_class FROM dhara_task
        WHERE given.turn = {{turn}} AND {_IN_GIVEN_LINE} AND run_at <= statement_timestamp()
        ORDER BY {{end}} LIMIT {MAX_TURNS}) AS few
    ORDER BY {{first}} attempted_at NULLS FIRST, {{end}} LIMIT 1"""
#: Three kinds of task take turns: old ones, new ones in case the old ones are at fault, and those that have failed.
_NEXT_PROBES = f"""/* dhara:next_probes */
SELECT line, to_json(run_at) #>> '{{}}', id::text
FROM unnest(%(line)s::text[], %(turn)s::int[]) AS given(line, turn) CROSS JOIN LATERAL (
    ({_NEXT_PROBE.format(turn=0, end="run_at, id", first="")})
    UNION ALL ({_NEXT_PROBE.format(turn=1, end="run_at DESC, id DESC", first="")})
    UNION ALL ({_NEXT_PROBE.format(turn=2, end="run_at, id", first="error_class IS NULL,")})) AS task
"""


def find_probes(execute: Execute, backend: str, lane: Lane, turns: Mapping[str, int]) -> dict[str, Position]:
    """Return the position of each line's next probe. `turns` has a number for each line that grows with each probe."""
    parameters = {"backend": backend, "line": array([*turns]), "turn": array([turn % 3 for turn in turns.values()])}
    rows = execute(_NEXT_PROBES, lane._asdict() | parameters) if turns else ()
    return {line: Position(*position) for line, *position in rows}


class DeadTask(NamedTuple):
    id: UUID
    queue: str
    function: str
    key: str


#: Whether the tasks of a line are paused, or have been within the last `seconds`.
_WAS_PAUSED = f"""(EXISTS (
        SELECT FROM dhara_queue WHERE backend = %(backend)s AND name = %(queue)s
        AND (paused_at IS NOT NULL OR resumed_at > statement_timestamp() - make_interval(secs => seconds)))
    OR EXISTS (
        SELECT FROM dhara_override WHERE backend = %(backend)s
        AND ({PAUSED} OR paused_until > statement_timestamp() - make_interval(secs => seconds))
        AND (is_function, name, value) IN (
            SELECT true, unnest(%(function_names)s::text[]), ''
            UNION ALL SELECT false, split_part(part, E'\\t', 1), unnest(ARRAY['', split_part(part, E'\\t', 2)])
            FROM unnest(string_to_array(given.line, E'\\n')) AS part)))"""
#: A failed probe keeps its `run_at`, so a task has been held since that time or since its key opened.
_GIVE_UP = f"""/* dhara:give_up */
WITH overdue AS MATERIALIZED (
    SELECT task.id, given.key, error_classes ->> 0 AS class, fingerprint, message
    FROM unnest(%(line)s::text[], %(key)s::text[], %(seconds)s::float8[], %(only)s::uuid[], %(message)s::text[])
         AS given(line, key, seconds, only_id, message)
    JOIN dhara_breaker AS known ON known.key = given.key AND known.backend = %(backend)s
    CROSS JOIN LATERAL (
        SELECT id FROM dhara_task
        WHERE {_IN_GIVEN_LINE} AND run_at <= statement_timestamp() - make_interval(secs => seconds)
              AND greatest(enqueued_at, opened_at) <= statement_timestamp() - make_interval(secs => seconds)
              AND coalesce(id = only_id, true)
        ORDER BY run_at, id LIMIT {BATCH} FOR UPDATE SKIP LOCKED) AS task
    WHERE opened_at IS NOT NULL AND NOT {_WAS_PAUSED} LIMIT {BATCH}
),
dead AS (
    UPDATE dhara_task AS task
    SET state = 'DEAD', finished_at = statement_timestamp(), error_class = class, error_fingerprint = fingerprint
    FROM overdue WHERE task.id = ANY (ARRAY[overdue.id])
    RETURNING task.id, state, queue, function, key, lease, failures + lost + 1 AS number, class, message
),
history AS (
    INSERT INTO dhara_attempt (task_id, lease, number, worker_id, started_at, ended_at, ended, error_class, message,
                               traceback)
    SELECT id, lease, number, %(worker)s, statement_timestamp(), statement_timestamp(), 'FAILED', class, message,
           class || ': ' || message || E'\\n'
    FROM dead
)
{FOLLOWERS_PLACEHOLDER}
SELECT id, queue, function, key FROM dead
"""


class Overdue(NamedTuple):
    """A key that has been open for longer than `seconds`, its breaker's `give_up_after`."""

    seconds: float
    #: The oldest task of a `fifo` key, if no other has been tried. It may be at fault, so it is given up alone.
    only: UUID | None = None


def give_up(
    execute: Execute, backend: str, lane: Lane, overdue: Mapping[str, Overdue], worker: UUID
) -> Iterator[list[DeadTask]]:
    """held -> dead, for the tasks of a lane that these keys have held for too long since their last pause.

    It yields after each statement, so that the caller can do other work.
    """
    statement, parameters = with_followers(_GIVE_UP, "SELECT id, state FROM dead")
    parameters = {**parameters, **lane._asdict(), "backend": backend, "worker": worker}
    parameters["function_names"] = array(registry.all_names(lane.function))
    start: str | None = ""
    while start is not None:
        heads = execute(SCAN_LINES, {**parameters, "start": start, "limit": SLICE})
        start = heads[-1][1] if len(heads) == SLICE else None
        ages = ((line, key, -due_in) for due_in, line, *_ in heads for key in split_line(line) if key in overdue)
        keys = {line: key for line, key, age in ages if age >= overdue[key].seconds}
        given = [(line, key, *overdue[key], _message(key, overdue)) for line, key in keys.items()]
        columns = dict(
            zip(("line", "key", "seconds", "only", "message"), map(array, zip(*given, strict=True)), strict=False)
        )
        yield []
        while given and (rows := execute(statement, parameters | columns)):
            yield [DeadTask(*row) for row in rows]


def _message(key: str, overdue: Mapping[str, Overdue]) -> str:
    with translation.override(None):
        return f"The breaker {split_key(key)[0]!r} has held this task for {format_duration(overdue[key].seconds)}."
