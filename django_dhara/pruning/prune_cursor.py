"""Stops the pruner from rereading tasks with a long `keep` option on every pass.

The pruner reads the oldest finished tasks first, so tasks with a long `keep` accumulate at the start of its scan. Once
there are many of them, a cursor is moved past them, and later scans start at the cursor. The skipped tasks are still
deleted eventually, because `retention.py` finds them through a separate index.

The cursor may also skip a few tasks that have no `keep` but are still needed by other tasks. Their ids are stored with
the cursor, so that they can be checked separately. The cursor is saved in the database, so that short-lived processes
can use it too.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from django_dhara.database.sql import Execute
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.states import State

#: The cursor is only advanced if doing so skips at least this many tasks.
MIN_SKIPPED = 1000
#: The maximum number of tasks to read when advancing the cursor, and the maximum number of ids stored with the cursor.
MAX_TASKS = 10_000


class Cursor(NamedTuple):
    """The position at which the pruner's scan starts.

    It consists of a `finished_at` value, as a Unix timestamp, and the ids of older tasks that must still be checked
    because they have no `keep` option.
    """

    passed_until: float = -inf
    left_behind: list[str] | None = None


_IS_THIS_CURSOR = "backend = %(backend)s AND state = %(state)s"
#: Reads the cursor. If its time is in the future, the server's clock was set back. Such a cursor is deleted, because
#: the pruner would otherwise skip tasks that finish before that time.
_READ = f"""/* dhara:prune_cursor */
WITH dropped AS (DELETE FROM dhara_prune_cursor WHERE {_IS_THIS_CURSOR} AND passed_until > statement_timestamp())
SELECT date_part('epoch', passed_until), ARRAY(SELECT jsonb_array_elements_text(left_behind))
FROM dhara_prune_cursor WHERE {_IS_THIS_CURSOR} AND passed_until <= statement_timestamp()
"""


def read(execute: Execute, backend: str, state: State) -> Cursor:
    rows = execute(_READ, {"backend": backend, "state": state.value})
    return Cursor(*rows[0]) if rows else Cursor()


#: Advances the cursor. It only moves past tasks whose retention period ended over an hour ago; by then, tasks without
#: `keep` have normally been deleted. The cursor also stays at least a day in the past, because an outcome that is
#: delayed by an outage is written with a `finished_at` in the past.
#:
#: Concurrent updates may overwrite each other. That is harmless, because each update writes both the time and the
#: matching list of ids.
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
    """Advance the cursor if that would skip enough tasks, and return whether it was advanced."""
    parameters = {"backend": backend, "state": state.value, "age": older_than, "since": cursor.passed_until}
    limits = {"min_skipped": MIN_SKIPPED, "max_tasks": MAX_TASKS}
    return bool(execute(_ADVANCE, {**parameters, **limits, "id": cursor.left_behind or []}))
