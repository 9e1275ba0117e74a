"""Pauses, resumes, runs and removes schedules.

Each function changes a schedule only if it is in the right state, and returns whether it did. Only `run_now` starts a
task.
"""

from __future__ import annotations

from datetime import datetime
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.database.isolation import explain_isolation_errors
from django_dhara.database.sql import Execute
from django_dhara.database.times import to_utc
from django_dhara.lifecycle.insert import StartedTask, insert
from django_dhara.schedules.define import load_recurrence, next_slot_and_start
from django_dhara.schedules.delete import delete_schedules
from django_dhara.schedules.slots import TaskSlot
from django_dhara.schedules.tick import DueSchedule, build_slot_row
from django_dhara.tasks import registry
from django_dhara.tasks.rows import new_task
from django_dhara.unique.deduplicate import find_existing, group_by_unique_key

_PAUSE = """/* dhara:pause_schedule */
UPDATE dhara_schedule SET paused_at = statement_timestamp(), revision = revision + 1
WHERE id = %(id)s AND paused_at IS NULL RETURNING id
"""
_RESUME = """/* dhara:resume_schedule */
UPDATE dhara_schedule
SET paused_at = NULL, skipped = 0, next_slot = %(next_slot)s, due_at = %(due_at)s, revision = revision + 1
WHERE id = %(id)s AND paused_at IS NOT NULL AND revision = %(revision)s RETURNING id
"""
#: The lock makes a deletion wait for the slot of a manual run. It does not hold up workers that start slots.
_READ = f"""/* dhara:schedule */
SELECT statement_timestamp(),
       {", ".join(DueSchedule._fields).replace("payload, options", "payload::text, options::text")}
FROM dhara_schedule WHERE id = %(id)s FOR KEY SHARE
"""
#: Records a manual run. If the task in `last_task_id` has not finished, that column is left unchanged. The next
#: scheduled run checks the column to avoid overlapping with that task.
_RECORD_MANUAL_RUN = """/* dhara:run_schedule */
WITH taken AS (
    INSERT INTO dhara_slot (schedule_id, slot, outcome, task_id, at)
    VALUES (%(id)s, %(slot)s, 'BY_HAND', %(task)s, statement_timestamp())
    ON CONFLICT (schedule_id, slot) DO NOTHING
)
UPDATE dhara_schedule SET last_task_id = %(task)s
WHERE id = %(id)s AND NOT EXISTS (SELECT FROM dhara_task WHERE id = last_task_id AND finished_at IS NULL)
"""


def pause(execute: Execute, id_: int) -> bool:
    """Pause a schedule, so that it starts no tasks until it is resumed."""
    return bool(execute(_PAUSE, {"id": id_}))


def resume(execute: Execute, id_: int) -> bool:
    """Resume a paused schedule, starting with its next future slot."""
    stored_schedule = _read(execute, id_)
    if stored_schedule is None:
        return False
    now, schedule = stored_schedule
    next_slot, due_at = next_slot_and_start(load_recurrence(schedule), schedule.name, to_utc(now))
    params = {"id": id_, "revision": schedule.revision, "next_slot": next_slot, "due_at": due_at}
    return bool(execute(_RESUME, params))


def remove(execute: Execute, id_: int) -> bool:
    """Delete a schedule and its history. Its tasks are kept."""
    return bool(delete_schedules(execute, "id = %(id)s", {"id": id_}))


def run_now(execute: Execute, backend: str, options: Options, id_: int) -> tuple[StartedTask, bool] | None:
    """Run the schedule's task now, even if the schedule is paused or its previous task has not finished.

    The task's slot is the current time. The regular slots and their `previous` values are not affected. If the function
    is unique and an equal task is waiting, that task is used instead. Returns the task and whether it is new, or None
    if the schedule does not exist. Call this in a transaction.
    """
    stored_schedule = _read(execute, id_)
    if stored_schedule is None:
        return None
    now, schedule = stored_schedule
    registry.try_resolve(schedule.function)  # import it for its options; a web process may not have loaded it yet
    slot = TaskSlot(schedule.name, to_utc(now), schedule.last_slot)
    try:
        row = build_slot_row(schedule, slot, options)
    except Exception:  # noqa: BLE001 - if a `per` callable raised, let the run fail, as for a regular slot
        row = build_slot_row(schedule, slot, options, line="")
    with explain_isolation_errors():
        for existing_id in find_existing(execute, group_by_unique_key([row])).values():
            return StartedTask(existing_id, row.function, row.queue), False
        insert(execute, backend, None, [new_task(row)])
        execute(_RECORD_MANUAL_RUN, {"id": id_, "slot": now, "task": row.id})
    return StartedTask(UUID(row.id), row.function, row.queue), True


def _read(execute: Execute, id_: int) -> tuple[datetime, DueSchedule] | None:
    for now, *columns in execute(_READ, {"id": id_}):
        return now, DueSchedule(*columns)
    return None
