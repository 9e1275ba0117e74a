"""Turns collected calls into tasks, as a worker does between its claims."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, replace
from datetime import datetime, timedelta

from django.utils import timezone

from django_dhara.collected.batches import WaitingCall, form_batches
from django_dhara.collected.calls import NewCall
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


def take_rows(calls: list[KeptCall], max_bytes: int, ahead: timedelta) -> list[Row]:
    """Remove the values of the groups that are full, or due within `ahead`, and return the rows of their tasks."""
    groups, now, rows = defaultdict(list), timezone.now() + ahead, []
    for id_, kept in enumerate(calls):
        groups[kept.call.group_key].append(kept.as_waiting(id_, now))
    for batch in [batch for group in groups.values() for batch in form_batches(group, max_bytes)]:
        first, (encoded, metadata) = calls[batch.first.id].call.row, batch.encode()
        rows.append(replace(first, id=new_task_id(first.task.backend), encoded=encoded, metadata=metadata))
        for id_, number in batch.remaining.items():
            calls[id_].number = number
    calls[:] = [kept for kept in calls if kept.number]
    return rows
