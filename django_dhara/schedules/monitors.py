"""Describes a schedule for a cron monitor. The description is stored with the slot, so a run needs no query for it."""

from __future__ import annotations

from datetime import datetime, timedelta
from fnmatch import fnmatchcase
from math import ceil
from typing import Any

from django_dhara.conf import project
from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.schedules.slots import TaskSlot
from django_dhara.tasks.recurrence import Recurrence, get_time_zone
from django_dhara.tasks.schedule_times import validate_cron_line

MINUTE = timedelta(minutes=1)
#: A task counts as missed if it has not started this long after its slot, in addition to the jitter.
MARGIN = timedelta(minutes=5)
#: Sentry's maximum for the margin and the run time, in minutes. The run time includes retries and durable waits.
MAX_MINUTES = 7 * 24 * 60


def describe(slot: TaskSlot, recurrence: Recurrence, now: datetime) -> dict[str, Any]:
    """Return the entries to store with a slot: Sentry's `monitor_config`, if the slot's task should check in."""
    patterns = project.read_with_fallbacks().sentry_monitors
    if not any(fnmatchcase(slot.schedule, each) for each in patterns) or _is_surplus(slot, recurrence, now):
        return {}
    margin = ceil((MARGIN + recurrence.jitter) / MINUTE)
    limits = {"checkin_margin": min(margin, MAX_MINUTES), "max_runtime": MAX_MINUTES}
    return {"monitor": _describe_times(recurrence) | limits}


def _is_surplus(slot: TaskSlot, recurrence: Recurrence, now: datetime) -> bool:
    """Sentry accepts six check-ins per minute, so leave out old slots, and all but the first task of each minute."""
    if recurrence.interval and recurrence.interval < MINUTE:
        is_repeat = slot.previous is not None and slot.previous.timestamp() // 60 == slot.slot.timestamp() // 60
        return is_repeat or now - slot.slot > MINUTE + recurrence.jitter
    following = recurrence.after(slot.slot)
    return following is not None and following + recurrence.jitter <= now


def _describe_times(recurrence: Recurrence) -> dict[str, Any]:
    if recurrence.interval:  # Sentry counts whole minutes. An early check-in does no harm, so round up.
        minutes = ceil(recurrence.interval / MINUTE)
        return {"schedule": {"type": "interval", "value": minutes, "unit": "minute"}, "timezone": "UTC"}
    line = validate_cron_line(recurrence.line)  # Sentry uses cronsim too, but does not know all shortcuts
    return {"schedule": {"type": "crontab", "value": line}, "timezone": str(get_time_zone(recurrence.tz))}


def read(metadata: Any) -> tuple[str, Any] | None:
    """Return the schedule's name and the monitor's configuration, if a task with this metadata should check in."""
    slot = metadata.get(SLOT_KEY) if isinstance(metadata, dict) else None
    return (str(slot.get("schedule")), slot["monitor"]) if isinstance(slot, dict) and "monitor" in slot else None
