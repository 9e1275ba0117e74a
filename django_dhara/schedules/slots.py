"""Stores a scheduled task's slot in its metadata, under a reserved key that callers cannot use."""

from __future__ import annotations

from datetime import datetime
from typing import Any, NamedTuple

from django_dhara.encoding.payload import SLOT_KEY


class TaskSlot(NamedTuple):
    """The schedule slot for which a task was enqueued.

    `previous` is the schedule's last slot that started a task, so this run covers the period since then.
    """

    schedule: str
    slot: datetime
    previous: datetime | None


def as_metadata(slot: TaskSlot) -> dict[str, Any]:
    previous = None if slot.previous is None else slot.previous.isoformat()
    return {SLOT_KEY: {"schedule": slot.schedule, "slot": slot.slot.isoformat(), "previous": previous}}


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
