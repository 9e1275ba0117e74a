"""Keeps the pruner from reading the tasks with a long `keep` again in every round.

The pruner reads the oldest finished tasks first, and these tasks stay at the front. Once there are many of them, a
cursor moves past them, since `retention.py` finds them through an index of their own. The few other tasks among them,
which are still needed, are listed with the cursor. The cursor is stored, so that it also serves short-lived processes.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.states import State

#: The cursor moves only if that skips at least this many tasks.
MIN_SKIPPED = 1000
#: The most tasks that one move reads, and the most tasks that the cursor may leave behind.
MAX_TASKS = 10_000


class Cursor(NamedTuple):
    """The time at which the pruner's scan starts, as a Unix timestamp, and the ids of earlier tasks without `keep`."""

    passed_until: float = -inf
    left_behind: list[str] | None = None


_IS_THIS_CURSOR = "backend = %(backend)s AND state = %(state)s"
#: A cursor in the future means that the server's clock was set back. New tasks could finish behind it.
_READ = f"""/* dhara:prune_cursor */
WITH dropped AS (DELETE FROM dhara_prune_cursor WHERE {_IS_THIS_CURSOR} AND passed_until > statement_timestamp())
SELECT date_part('epoch', passed_until), ARRAY(SELECT jsonb_array_elements_text(left_behind))
FROM dhara_prune_cursor WHERE {_IS_THIS_CURSOR} AND passed_until <= statement_timestamp()
"""


def read(execute: Execute, backend: str, state: State) -> Cursor:
    rows = execute(_READ, {"backend": backend, "state": state.value})
    return Cursor(*rows[0]) if rows else Cursor()


#: The cursor stays an hour behind the retention, so that the other tasks have been deleted by then. It also stays a day
#: behind the clock, because an outcome that is written after an outage has an earlier `finished_at`. Concurrent moves
#: overwrite each other, which is harmless: each writes a time together with its own list.
_ADVANCE = f"""/* dhara:advance_prune_cursor */
WITH slice AS MATERIALIZED (
    SELECT id, finished_at, backend = %(backend)s AND {KEEP_SECONDS} IS NULL AS is_left FROM dhara_task
    WHERE state = %(state)s AND finished_at >= to_timestamp(%(since)s::float8)
      AND finished_at < statement_timestamp() - greatest(make_interval(secs => %(age)s + 3600), interval '1 day')
    ORDER BY finished_at FETCH FIRST (%(max_tasks)s::int) ROWS WITH TIES
),
left_behind AS MATERIALIZED (
    SELECT id FROM slice WHERE is_left
    UNION
    SELECT id FROM dhara_task WHERE id = ANY (%(id)s::uuid[])
)
INSERT INTO dhara_prune_cursor (backend, state, passed_until, left_behind)
SELECT %(backend)s, %(state)s, max(finished_at) + interval '1 microsecond', to_jsonb(ARRAY(SELECT id FROM left_behind))
FROM slice
HAVING count(*) FILTER (WHERE NOT is_left) >= %(min_skipped)s AND (SELECT count(*) FROM left_behind) <= %(max_tasks)s
ON CONFLICT (backend, state) DO UPDATE SET passed_until = excluded.passed_until, left_behind = excluded.left_behind
RETURNING true
"""


def advance(execute: Execute, backend: str, state: State, cursor: Cursor, *, older_than: float) -> bool:
    """Move the cursor past the next tasks if that is worthwhile, and return whether it has moved."""
    parameters = {"backend": backend, "state": state.value, "age": older_than, "since": cursor.passed_until}
    limits = {"min_skipped": MIN_SKIPPED, "max_tasks": MAX_TASKS}
    return bool(execute(_ADVANCE, {**parameters, **limits, "id": cursor.left_behind or []}))
