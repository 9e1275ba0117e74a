"""Imports tasks from django-tasks-db. That package has no canceled state, so the original rows are marked FAILED."""

from __future__ import annotations

import json
from typing import Any

from django_dhara.management.importers.tables import Table
from django_dhara.management.importers.translation import Translation, find_task, get_max_attempts

_MARK = "'Moved to Dhara by dhara_import.'"


def _translate(row: Any) -> Translation:
    # django-tasks-db stores a date in the far future to mean that the task has no run_after.
    run_after = None if row.run_after is None or row.run_after.year >= 9998 else row.run_after
    task = find_task(row.task_path).using(queue_name=row.queue_name, priority=row.priority, run_after=run_after)
    arguments = json.loads(row.args_kwargs)
    translation = Translation(task, arguments["args"], arguments["kwargs"])
    if task.max_attempts is None and get_max_attempts(task) > 1:
        translation.notes.append(
            f"It gets {get_max_attempts(task)} attempts instead of one. To disable retries, set max_attempts=1."
        )
    return translation


TASKS = Table(
    name="django_tasks_database_dbtaskresult",
    id_type="uuid",
    waiting="status IN ('READY', 'NEW')",  # early releases called the READY status NEW
    order="enqueued_at",
    translate=_translate,
    take=f"""status = 'FAILED', finished_at = now(), traceback = {_MARK},
             exception_class_path = 'concurrent.futures.CancelledError'""",
    taken=f"status = 'FAILED' AND traceback = {_MARK}",
    give_back="status = 'READY', finished_at = NULL, traceback = '', exception_class_path = ''",
)
