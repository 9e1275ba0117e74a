"""Deletes schedules together with their history, which no foreign key does."""

from typing import Any

from django_dhara.database.sql import Execute, array

_DELETE = """/* dhara:remove_schedule */
WITH removed AS (DELETE FROM dhara_schedule WHERE {condition} RETURNING id, name),
history AS (DELETE FROM dhara_slot WHERE schedule_id IN (SELECT id FROM removed))
SELECT id, name FROM removed
"""
_DELETE_SLOTS = "/* dhara:remove_slots */ DELETE FROM dhara_slot WHERE schedule_id = ANY (%(id)s::bigint[]) RETURNING 1"


def delete_schedules(execute: Execute, condition: str, params: dict[str, Any]) -> list[str]:
    """Delete the schedules that match an SQL condition, and return their names. Their tasks are kept."""
    names: dict[int, str] = dict(execute(_DELETE.format(condition=condition), params))
    delete_late_slots(execute, list(names))
    return list(names.values())


def delete_late_slots(execute: Execute, ids: list[int]) -> None:
    """Delete the slots that were committed while a statement deleted these schedules. Its snapshot lacked them."""
    if ids:
        execute(_DELETE_SLOTS, {"id": array(ids)})
