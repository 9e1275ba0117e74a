"""Moves the next slots of cron schedules after the `TIME_ZONE` setting has changed.

A row does not record the setting. A change shows in next slots that no longer match their cron expression.
"""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Any

from django_dhara.database.sql import Execute, array
from django_dhara.database.times import to_utc
from django_dhara.schedules.define import load_recurrence, next_slot_and_start
from django_dhara.schedules.tick import DueSchedule
from django_dhara.tasks import registry

#: A worker that starts checks one schedule for each of this many expressions, and the rest only if one has to move.
SAMPLE = 200

_COLUMNS = ", ".join(DueSchedule._fields).replace("payload, options", "'' AS payload, '' AS options")
#: A slot that is due stays, like any other that was missed during a deploy. Other codebases have their own zone.
#: Any schedule that is not declared in code may be an imported one, whose first slot need not match its expression.
_SCHEDULES = f"""statement_timestamp(), {_COLUMNS} FROM dhara_schedule
WHERE backend = %(backend)s AND cron <> '' AND time_zone = '' AND paused_at IS NULL
  AND next_slot > statement_timestamp() AND function = ANY (%(function)s::text[])
  AND (source = 'CODE' OR last_slot IS NOT NULL)"""
_ALL = f"/* dhara:zone_change */ SELECT {_SCHEDULES}"
_SAMPLE = f"""/* dhara:zone_change */
SELECT * FROM (SELECT DISTINCT ON (cron, next_slot) {_SCHEDULES}) AS schedule ORDER BY random() LIMIT {SAMPLE}
"""
_MOVE = """/* dhara:zone_change */
WITH held AS MATERIALIZED (
    SELECT planned.* FROM dhara_schedule AS schedule
    JOIN unnest(%(id)s::bigint[], %(revision)s::bigint[], %(old)s::timestamptz[], %(new)s::timestamptz[],
                %(due_at)s::timestamptz[]) AS planned(id, revision, old_slot, new_slot, due_at) USING (id, revision)
    WHERE schedule.next_slot = planned.old_slot FOR NO KEY UPDATE OF schedule SKIP LOCKED
)
UPDATE dhara_schedule AS schedule SET next_slot = held.new_slot, due_at = held.due_at
FROM held WHERE schedule.id = held.id
"""


def move_slots(execute: Execute, backend: str) -> None:
    """Let each schedule that was planned in another time zone continue with its first future slot."""
    params = {"backend": backend, "function": registry.imported(backend)}

    def plan(statement: str) -> list[tuple[Any, ...]]:
        moves = (_plan_move(DueSchedule(*row), to_utc(now)) for now, *row in execute(statement, params))
        return [move for move in moves if move]

    if plan(_SAMPLE) and (moves := plan(_ALL)):
        columns = map(array, zip(*moves, strict=True))
        execute(_MOVE, dict(zip(("id", "revision", "old", "new", "due_at"), columns, strict=True)))


def _plan_move(schedule: DueSchedule, now: datetime) -> tuple[Any, ...] | None:
    slot = to_utc(schedule.next_slot)
    try:
        recurrence = load_recurrence(schedule)
        if recurrence.after(slot - timedelta(microseconds=1)) == slot:
            return None
        return schedule.id, schedule.revision, slot, *next_slot_and_start(recurrence, schedule.name, now)
    except (ArithmeticError, LookupError, TypeError, ValueError):  # an invalid row is reported when it is due
        return None
