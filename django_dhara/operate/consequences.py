"""Finds out what a change would do to other tasks than the given ones, so that an operator can be told first."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple
from uuid import UUID

from django.db.models import QuerySet

from django_dhara.database import sql
from django_dhara.database.link_sql import ANY_STATUS
from django_dhara.models import Task
from django_dhara.operate import jobs
from django_dhara.states import FINAL, State


class Consequences(NamedTuple):
    #: The other tasks of the same jobs that are changed too.
    parts: int = 0
    #: The tasks that wait for a changed task to succeed, and so are canceled.
    canceled_waiters: int = 0
    #: The tasks that only wait for a changed task to end, and so stop waiting for it.
    released_waiters: int = 0
    #: The failure handlers of changed tasks, which run only after a death.
    skipped_handlers: int = 0
    #: The unfinished subtasks and called tasks of deleted tasks. They still run.
    orphans: int = 0
    #: The subtasks of retried tasks that start from the beginning, and so may add them a second time.
    repeated_parts: int = 0


def find_consequences(database: str, verb: str, ids: Sequence[UUID]) -> Consequences:
    tasks = Task.objects.using(database).filter(id__in=ids)
    if verb == "cancel":
        parts = jobs.preview_cancel(database, ids)
        return Consequences(len(parts), *_count_waiters(database, parts.union(_ids(tasks.cancelable()))))
    if verb == "delete":
        orphans = jobs.preview_cancel(database, _ids(tasks.filter(state__in=FINAL)))
        dead_ids = _ids(tasks.filter(state=State.DEAD))
        return Consequences(0, _count_waiters(database, dead_ids)[0], orphans=len(orphans))
    if verb == "revive":
        parts = jobs.preview_revive(database, ids)
        [[repeated]] = sql.on(database)(_REPEATED_PARTS, {"id": sql.array([*parts.union(ids)])})
        return Consequences(len(parts), repeated_parts=repeated)
    return Consequences()


def _ids(tasks: QuerySet[Task]) -> list[UUID]:
    return [*tasks.values_list("id", flat=True)]


#: Only a task that waits for a success passes the failure on.
_WAITERS = f"""/* dhara:affected_waiters */
WITH RECURSIVE {jobs.downstream_sql("awaits::text", "'HELD'", "coalesce(node.value, 'succeeded') = 'succeeded'")}
SELECT count(*) FILTER (WHERE awaits = 'succeeded'), count(*) FILTER (WHERE awaits = 'ended'),
       count(*) FILTER (WHERE awaits = 'dead')
FROM (SELECT id, min(value) AS awaits FROM node GROUP BY id HAVING bool_and(value IS NOT NULL)) AS other
"""


def _count_waiters(database: str, ids: Collection[UUID]) -> Sequence[int]:
    """Count the tasks that wait for these to succeed, directly or not, and those that wait for an end or a death."""
    return sql.on(database)(_WAITERS, {"id": sql.array([*ids])})[0]


#: A task with a checkpoint or with steps goes on where it has stopped, and a subtask with a key is added only once.
_REPEATED_PARTS = f"""/* dhara:repeated_parts */
SELECT count(*) FROM dhara_task AS task CROSS JOIN LATERAL (
    SELECT upstream_id FROM dhara_link WHERE {ANY_STATUS} AND owner_id = task.id AND kind = 'PART' OFFSET 0) AS link
WHERE task.id = ANY (%(id)s::uuid[]) AND task.state || '' IN ('DEAD', 'CANCELED') AND task.checkpoint IS NULL
  AND NOT EXISTS (SELECT FROM dhara_step WHERE task_id = task.id)
  AND (SELECT idempotency_key IS NULL FROM dhara_task WHERE id = link.upstream_id)
"""
