"""Imports the jobs of procrastinate. A moved job gets the status `cancelled` in procrastinate's table."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

from django_dhara.limits import Limit
from django_dhara.management.importers.tables import Table
from django_dhara.management.importers.translation import RowNotMovable, Translation, find_task, get_max_attempts
from django_dhara.models.bounds import MAX_PRIORITY, MIN_PRIORITY
from django_dhara.tasks import Task


def _translate(row: Any) -> Translation:
    task = find_task(row.task_name)
    if row.lock is not None:
        _check_lock(row, task)
    task = task.using(
        queue_name=row.queue_name,
        priority=max(MIN_PRIORITY, min(row.priority, MAX_PRIORITY)),
        run_after=row.scheduled_at,
        max_attempts=max(1, get_max_attempts(task) - row.attempts),
    )
    return Translation(task, (), json.loads(row.args), list(_import_notes(row, task)))


def _check_lock(row: Any, task: Task) -> None:
    if not any(isinstance(limit, Limit) and limit.number == 1 for limit in task.limits):
        raise RowNotMovable(
            f"It has a lock. To replace it, set limits=Limit(1, per=..., fifo=True) on {row.task_name}."
        )
    if row.is_blocked:
        raise RowNotMovable("A running job holds its lock. Import again when that job has ended.")


def _import_notes(row: Any, task: Task) -> Iterator[str]:
    if task.priority != row.priority:
        yield f"Its priority is out of range and is clamped to {task.priority}."
    if row.attempts:
        yield "Its previous attempts count toward max_attempts, but it will be attempted at least once more."
    if row.lock is not None:
        yield "The function's Limit replaces the lock. It does not count jobs running in procrastinate."
    if row.queueing_lock is not None and task.unique is None:
        yield "The queueing lock is dropped. To deduplicate new calls, set unique=Unique(...) on the task."


JOBS = Table(
    name="procrastinate_jobs",
    waiting="status = 'todo'",
    columns="""theirs.*, EXISTS (SELECT FROM procrastinate_jobs AS other
                                 WHERE other.lock = theirs.lock AND other.status = 'doing') AS is_blocked""",
    translate=_translate,
    take="status = 'cancelled'",
    # Do not restore a job if another waiting or restored job has the same queueing lock, because procrastinate allows
    # only one waiting job per lock.
    taken="""status = 'cancelled' AND NOT EXISTS (
        SELECT FROM procrastinate_jobs AS other
        WHERE other.queueing_lock = theirs.queueing_lock AND other.status = 'todo') AND NOT EXISTS (
        SELECT FROM procrastinate_jobs AS other
        WHERE other.queueing_lock = theirs.queueing_lock AND other.id = ANY (%(id)s::bigint[]) AND other.id < theirs.id
    )""",
    give_back="status = 'todo'",
)
