"""Prevents duplicate schedules when a function that declares a schedule is renamed with `aliases=`.

The schedule's name contains the function's name, so the schedule's row has to be renamed too. The row keeps its next
slot, its paused state and its history. If a worker that still has the old name starts later, it recreates the old row.
New workers merge the two rows before running either schedule, so each slot still enqueues only one task.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_dhara.database.sql import Execute
from django_dhara.schedules.delete import delete_late_slots
from django_dhara.tasks import registry
from django_dhara.tasks.recurrence import Recurrence

if TYPE_CHECKING:
    from django_dhara.schedules.tick import DueSchedule

_SCHEDULES_WITH_OLD_NAMES = """/* dhara:former_schedules */
SELECT id, name, function FROM dhara_schedule
WHERE backend = %(backend)s AND source = 'CODE' AND function = ANY (%(aliases)s) ORDER BY id
"""

_RENAME = """/* dhara:rename_schedule */
UPDATE dhara_schedule
SET name = %(name)s, function = %(function)s, revision = revision + 1, changed_at = statement_timestamp()
WHERE id = (SELECT id FROM dhara_schedule WHERE id = %(id)s FOR UPDATE SKIP LOCKED)
  AND NOT EXISTS (SELECT FROM dhara_schedule WHERE backend = %(backend)s AND name = %(name)s)
RETURNING id
"""

#: The statement below consists of these CTEs:
#: - `former`: the row with the old name. It is skipped if a worker has started one of its slots since this statement
#:   began, because that slot would not be visible here.
#: - `current`: the row with the new name. There is none if the code no longer declares this schedule, or if a schedule
#:   from another source has the name. In that case the former row is just deleted.
#:
#: The current row inherits the former row's slots, so that it does not run them again. If the former row is paused, the
#: current row is paused too. The exception is a current row that has run since the pause began: in that case, the
#: former row was only paused because it was a duplicate.
_MERGE = """/* dhara:merge_schedules */
WITH former AS MATERIALIZED (
    SELECT * FROM dhara_schedule
    WHERE id = %(id)s AND next_slot IS NOT DISTINCT FROM (SELECT next_slot FROM dhara_schedule WHERE id = %(id)s)
    FOR UPDATE SKIP LOCKED
),
current AS MATERIALIZED (
    SELECT id FROM dhara_schedule WHERE backend = %(backend)s AND name = %(name)s AND source = 'CODE'
    FOR NO KEY UPDATE SKIP LOCKED
),
removed AS (
    DELETE FROM dhara_schedule WHERE id = (SELECT id FROM former) AND (
        %(name)s::text IS NULL OR EXISTS (TABLE current)
        OR EXISTS (SELECT FROM dhara_schedule WHERE backend = %(backend)s AND name = %(name)s AND source <> 'CODE'))
    RETURNING *
),
history AS (DELETE FROM dhara_slot WHERE schedule_id = (SELECT id FROM removed) RETURNING slot, outcome, task_id, at),
copied AS (
    INSERT INTO dhara_slot (schedule_id, slot, outcome, task_id, at) SELECT current.id, history.* FROM current, history
    ON CONFLICT (schedule_id, slot) DO NOTHING
),
merged AS (
    UPDATE dhara_schedule AS schedule
    SET last_task_id = CASE WHEN removed.last_slot > coalesce(schedule.last_slot, '-infinity') THEN removed.last_task_id
                            ELSE schedule.last_task_id END,
        last_slot = greatest(schedule.last_slot, removed.last_slot),
        paused_at = coalesce(schedule.paused_at, CASE WHEN removed.paused_at > coalesce(schedule.last_slot, '-infinity')
                                                      THEN removed.paused_at END),
        revision = schedule.revision + 1
    FROM removed WHERE schedule.id = (SELECT id FROM current)
)
SELECT id FROM removed
"""


def declared_name(function: str, recurrence: Recurrence) -> str:
    """Return the name under which a schedule declared in code is stored."""
    return f"{function} {recurrence.name}".strip()


def apply_renames(execute: Execute, backend: str) -> set[str]:
    """Rename, merge or delete the schedules that are stored under a function's alias. This never waits for a lock.

    Returns:
        The current names of the functions that had such a schedule.
    """
    aliases, renamed_functions = registry.aliases(backend), set()
    rows = execute(_SCHEDULES_WITH_OLD_NAMES, {"backend": backend, "aliases": aliases}) if aliases else ()
    for id_, former_name, alias in rows:
        task = registry.known(alias)
        if task is None or task.module_path == alias:  # another function now has this name
            continue
        recurrences = getattr(task, "schedule", None) or ()
        names = {declared_name(alias, each): declared_name(task.module_path, each) for each in recurrences}
        params = {"id": id_, "backend": backend, "name": names.get(former_name), "function": task.module_path}
        if params["name"] is None or not execute(_RENAME, params):
            delete_late_slots(execute, [removed for (removed,) in execute(_MERGE, params)])
        renamed_functions.add(task.module_path)
    return renamed_functions


def exclude_renamed(execute: Execute, backend: str, due: list[DueSchedule]) -> list[DueSchedule]:
    """Apply any pending renames, and return the due schedules, excluding any that may have been renamed."""
    tasks = {schedule: task for schedule in due if (task := registry.known(schedule.function))}
    if not any(getattr(task, "aliases", None) for task in tasks.values()):
        return due
    renamed = apply_renames(execute, backend)
    return [schedule for schedule, task in tasks.items() if task.module_path not in renamed]
