"""Provides the schedules for `testing.schedules` to fire.

They are loaded from the database. In-memory backends use the schedules declared in code instead.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from datetime import datetime
from typing import Any

from django.utils import timezone

from django_dhara.backend import DharaBackend
from django_dhara.database import sql
from django_dhara.database.times import to_utc
from django_dhara.models import Schedule, Slot, Task
from django_dhara.results import TaskResult, read_results, to_django_datetime
from django_dhara.run import announcements
from django_dhara.schedules import contexts, define, tick
from django_dhara.schedules.slots import TaskSlot, parse_slot
from django_dhara.tasks import registry
from django_dhara.tasks.routing import on_shard
from django_dhara.tasks.shards import expand
from django_dhara.testing.backends import MemoryBackend, get_backend

#: A slot (scheduled time) that has fired, and the result of the task that was enqueued for it.
Fired = tuple[datetime, TaskResult]
#: The maximum number of due schedules to read. It is high enough to be effectively unlimited.
MAX_SCHEDULES = 1_000_000


def fireable_schedules(alias: str) -> Sequence[FireableSchedule]:
    """Return the schedules of the backend with this alias, or of each of its shards, sorted by name."""
    return [schedule for shard in expand(alias) for schedule in _backend_schedules(shard)]


def _backend_schedules(alias: str) -> Sequence[FireableSchedule]:
    backend = get_backend(alias)
    registry.discover()
    if isinstance(backend, MemoryBackend):
        return [MemorySchedule(backend, schedule) for _, schedule in sorted(define.declared_schedules(alias).items())]
    define.write_declared(sql.on(backend.settings.database), backend.alias)
    rows = Schedule.objects.using(backend.settings.database).filter(backend=backend.alias)
    return [DatabaseSchedule(backend, row) for row in rows.order_by("name")]


class DatabaseSchedule:
    """A schedule in the database. Its slots are fired with the same statements that a worker uses."""

    def __init__(self, backend: DharaBackend, row: Any) -> None:
        self._backend, self._row, self._database = backend, row, backend.settings.database
        #: `arguments` has the form {"args": [...], "kwargs": {...}}. `given_name` lacks the scope, such as a tenant.
        self.name, self.function, self.arguments = row.name, row.function, row.payload
        self.given_name, self.recurrence = contexts.given_name(row), define.load_recurrence(row)

    def next_slot(self) -> datetime | None:
        """Return the next slot (scheduled time) in UTC, or None if the schedule is paused or has ended."""
        slot = self._row.next_slot
        return None if slot is None or self._row.paused_at else to_utc(slot)

    def go_to(self, moment: datetime) -> None:
        """Rewind or advance the schedule to this time, as if no later slot had fired."""
        history = Slot.objects.using(self._database).filter(schedule_id=self._row.id)
        history.filter(slot__gt=to_django_datetime(moment, self._database)).delete()
        last = history.filter(outcome=Slot.Outcome.STARTED).order_by("slot").values_list("slot", flat=True).last()
        self._set_next_slot(self.recurrence.after(moment), last_slot=last)

    def take(self, slots: Sequence[datetime]) -> list[Fired]:
        """Enqueue a task for each of these slots. They must be consecutive, starting at the schedule's next slot."""
        may_overlap = self._row.may_overlap
        self._set_next_slot(slots[0], may_overlap=True)  # fire even if the previous task has not ended
        execute, alias, now = sql.on(self._database), self._backend.alias, slots[-1]
        due_schedules = tick.due_schedules(execute, alias, slots[0], limit=MAX_SCHEDULES)
        matching_schedules = [
            schedule._replace(makes_up=len(slots)) for schedule in due_schedules if schedule.id == self._row.id
        ]
        tick_result = tick.tick(execute, alias, self._backend.settings, now, matching_schedules)
        self._row.may_overlap = may_overlap
        self._row.save(using=self._database, update_fields=["may_overlap"])
        for call in announcements.scheduled_task_signals(type(self._backend), self._database, tick_result):
            call()
        return self._read_fired_slots([task.id for task in tick_result])

    def _set_next_slot(self, slot: datetime | None, **columns: Any) -> None:
        """Save the schedule's next slot (scheduled time) without jitter, along with any other given columns."""
        self._row.next_slot = self._row.due_at = to_django_datetime(slot, self._database)
        for name, value in columns.items():
            setattr(self._row, name, value)
        self._row.save(using=self._database, update_fields=["next_slot", "due_at", *columns])

    def _read_fired_slots(self, ids: list[Any]) -> list[Fired]:
        results = read_results(Task.objects.using(self._database).filter(id__in=ids))
        tasks: dict[Any, TaskResult] = {row.id: result for row, result in results}
        slots = Slot.objects.using(self._database).filter(task_id__in=ids).order_by("slot")
        return [(slot.slot, tasks[slot.task_id]) for slot in slots]


class MemorySchedule:
    """A schedule declared in code, on an in-memory backend. Its next slot is derived from the tasks enqueued so far."""

    def __init__(self, backend: MemoryBackend, definition: define.Definition) -> None:
        self._backend, self._definition = backend, definition
        self.name, self.given_name, self.function = definition.name, definition.name, definition.function
        self.recurrence, self.arguments = define.load_recurrence(definition), json.loads(definition.payload)
        self._moment = self._last_fired_slot() or to_utc(timezone.now())

    def next_slot(self) -> datetime | None:
        return self.recurrence.after(self._moment)

    def go_to(self, moment: datetime) -> None:
        self._moment = moment

    def take(self, slots: Sequence[datetime]) -> list[Fired]:
        tasks = [self._enqueue(slot) for slot in slots]
        times = [to_django_datetime(slot, self._backend.settings.database) or slot for slot in slots]
        return list(zip(times, tasks, strict=True))

    def _enqueue(self, slot: datetime) -> TaskResult:
        registry.resolve(self.function)
        row = tick.build_slot_row(
            self._definition, TaskSlot(self.name, slot, self._last_fired_slot(before=slot)), self._backend.settings
        )
        row.task = on_shard(row.task, self._backend.alias)
        return self._backend.keep([row])[0]

    def _last_fired_slot(self, before: datetime | None = None) -> datetime | None:
        parsed = (parse_slot(json.loads(entry.claim.metadata or "{}")) for entry in self._backend.memory.entries)
        slots = [info.slot for info in parsed if info is not None and info.schedule == self.name]
        return max((slot for slot in slots if before is None or slot < before), default=None)


#: A schedule that a test can fire. Both classes have the same attributes and methods.
FireableSchedule = DatabaseSchedule | MemorySchedule
