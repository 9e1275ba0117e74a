"""Released functions of the doctor and of `stats` that Dhara no longer uses."""

from __future__ import annotations

from typing import Any

from django_dhara.database.sql import Execute
from django_dhara.doctor.context import BackendContext
from django_dhara.doctor.waits import MAX_TASKS
from django_dhara.steps.waiting import IS_ASLEEP

#: The oldest waits of each kind are the most likely to have outlived their function.
_FUNCTIONS = f"""
SELECT DISTINCT function FROM unnest(ARRAY['MESSAGE', 'SLEEP', 'CALL']) AS wanted(kind) CROSS JOIN LATERAL (
    SELECT task_id FROM dhara_step WHERE state = 'OPEN' AND kind = wanted.kind ORDER BY task_id LIMIT {MAX_TASKS}
) AS step CROSS JOIN LATERAL (
    SELECT function FROM dhara_task WHERE id = step.task_id AND backend = %(backend)s AND {IS_ASLEEP} OFFSET 0
) AS task"""


def sample_functions(case: BackendContext) -> list[Any]:
    """Return a row for each function in a sample of sleeping tasks."""
    return case.rows(_FUNCTIONS)


def has_tables(execute: Execute) -> bool:
    """Return whether the migration that adds schedules and events is applied."""
    [[exists]] = execute("/* dhara:stats_has_schedules */ SELECT to_regclass('dhara_schedule') IS NOT NULL", {})
    return bool(exists)
