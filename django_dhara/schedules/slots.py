"""Finds the slots that are due, and stores a task's slot in its metadata, under a key that callers cannot use."""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple

from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.tasks.recurrence import Recurrence

#: Of the slots that a schedule has missed in a row, the history gets only this many.
MAX_MISSED_SLOTS = 10


class TaskSlot(NamedTuple):
    """The schedule slot for which a task was enqueued.

    `previous` is the schedule's last slot that started a task, so this run covers the period since then.
    """

    schedule: str
    slot: datetime
    previous: datetime | None


def find_due_slots(
    recurrence: Recurrence, next_slot: datetime, kept_slots: str, now: datetime
) -> tuple[list[datetime], list[datetime]]:
    """Return the slots to run now, and the newest of those that are too late."""
    *kept, changed_at = [*map(datetime.fromisoformat, kept_slots.split())] or [now]
    if next_slot not in kept:
        due = recurrence.due(next_slot, now)
        return due, recurrence.dropped(next_slot, now, due, MAX_MISSED_SLOTS)
    first = recurrence.after(changed_at)
    new, missed = find_due_slots(recurrence, first, "", now) if first and first <= now else ([], [])
    slots = kept[kept.index(next_slot) :] + new
    due = recurrence.not_too_late(slots, now)
    return due, sorted({*slots, *missed} - {*due})[-MAX_MISSED_SLOTS:]


def as_metadata(slot: TaskSlot, **more: Any) -> dict[str, Any]:
    previous = None if slot.previous is None else slot.previous.isoformat()
    return {SLOT_KEY: {"schedule": slot.schedule, "slot": slot.slot.isoformat(), "previous": previous, **more}}


def parse_slot(metadata: Any) -> TaskSlot | None:
    """Return the slot stored in this metadata, or None if the task is not from a schedule or the value is invalid."""
    slot_data = metadata.get(SLOT_KEY) if isinstance(metadata, dict) else None
    if not isinstance(slot_data, dict):
        return None
    try:
        previous = slot_data.get("previous")
        return TaskSlot(
            str(slot_data["schedule"]),
            datetime.fromisoformat(slot_data["slot"]),
            None if previous is None else datetime.fromisoformat(previous),
        )
    except (KeyError, TypeError, ValueError):
        return None
