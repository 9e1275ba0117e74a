"""Turns collected calls into tasks, as a worker does between its claims."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from django.db.models import F
from django.db.models.functions import Now
from django.utils import timezone

from django_dhara.collected.batches import WaitingCall, form_batches
from django_dhara.collected.calls import NewCall
from django_dhara.collected.store import start_batches
from django_dhara.database import sql
from django_dhara.lifecycle.insert import StartedTask
from django_dhara.models import CollectedCall
from django_dhara.tasks.backends import Backend
from django_dhara.tasks.rows import Row
from django_dhara.tasks.shards import new_task_id


@dataclass(eq=False, slots=True)
class KeptCall:
    """One part of a collected call in a test backend."""

    call: NewCall
    number: int
    payload: str
    due_at: datetime

    def as_waiting(self, id_: int, now: datetime) -> WaitingCall:
        call, metadata = self.call, self.call.row.metadata or ""
        is_due = self.due_at <= now
        return WaitingCall(
            id_, call.group_key, self.number, is_due, call.size, call.is_distinct, self.payload, metadata
        )


def take_rows(calls: list[KeptCall], max_bytes: int, queues: Collection[str] | None, ahead: timedelta) -> list[Row]:
    """Remove the values of the groups that are full, or due within `ahead`, and return the rows of their tasks."""
    groups, now, rows = defaultdict(list), timezone.now() + ahead, []
    for id_, kept in enumerate(calls):
        if queues is None or kept.call.row.queue in queues:
            groups[kept.call.group_key].append(kept.as_waiting(id_, now))
    for batch in [batch for group in groups.values() for batch in form_batches(group, max_bytes)]:
        first, (encoded, metadata) = calls[batch.first.id].call.row, batch.encode()
        rows.append(replace(first, id=new_task_id(first.task.backend), encoded=encoded, metadata=metadata))
        for id_, number in batch.remaining.items():
            calls[id_].number = number
    calls[:] = [kept for kept in calls if kept.number]
    return rows


def insert_tasks(backend: Backend, queues: Collection[str] | None, ahead: timedelta) -> list[StartedTask]:
    """Like `take_rows()`, in the database. This also starts the groups of other queues that are full or due now."""
    options, execute, tasks = backend.settings, sql.on(backend.settings.database), []
    if not execute("SELECT true FROM dhara_collected LIMIT 1", {}):
        return []
    calls = CollectedCall.objects.using(options.database).filter(backend=backend.alias, due_at__lte=Now() + ahead)
    (calls if queues is None else calls.filter(queue__in=queues)).update(due_at=F("due_at") - ahead)
    has_more = True
    while has_more:
        started, has_more = start_batches(execute, backend.alias, options)
        tasks += started
    return tasks
