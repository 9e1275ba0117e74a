"""Describes why a limited task is waiting."""

from __future__ import annotations

from datetime import datetime, timedelta
from math import inf
from typing import NamedTuple

from django.utils import timezone
from django.utils.translation import gettext as _

from django_dhara.database.sql import Execute
from django_dhara.encoding.masking import MASK
from django_dhara.humanize import format_duration, format_number, isolate_name
from django_dhara.limits import rules
from django_dhara.limits.capacity import Capacities, KeyCapacity, Pause
from django_dhara.limits.keys import split_key, split_line
from django_dhara.tasks.sensitive import is_secret_key


class Outage(NamedTuple):
    """An open key of a breaker, as of `now`. `task_id` is the task that had the latest error."""

    opened_at: datetime
    error_class: str
    task_id: str | None
    #: None while a probe is running.
    next_probe_at: datetime | None
    now: datetime

    def describe(self, key: str) -> str:
        probe = _("a probe is running")
        if self.next_probe_at:
            seconds = (self.next_probe_at - self.now).total_seconds()
            probe = _("the next probe is due in %s") % format_duration(seconds) if seconds else _("a probe is due")
        return _("the breaker %(limit)s has been open for %(time)s after %(error)s, and %(probe)s") % {
            "limit": _label(key),
            "time": format_duration((self.now - self.opened_at).total_seconds()),
            "error": isolate_name(self.error_class.removeprefix("builtins.")),
            "probe": probe,
        }


def find_outages(execute: Execute, capacities: Capacities) -> dict[str, Outage]:
    """Return the open keys among these."""
    if not any(room.is_open for room in capacities.values()):
        return {}
    [[now]], outages = execute("/* dhara:now */ SELECT statement_timestamp()", {}), {}
    zone = timezone.get_default_timezone()  # without USE_TZ, Django's connections return naive times in this zone
    aware_now = now if now.tzinfo else timezone.make_aware(now, zone)
    for key, room in capacities.items():
        if (state := room.breaker) and state.opened_at and state.due_at:
            # If the key's pause is over but it allows no probe, one has been claimed since.
            is_probing = room.running and room.probe_seconds and state.due_at <= aware_now
            probe_at = None if is_probing else now + timedelta(seconds=room.probe_seconds or 0)
            opened_at = state.opened_at if now.tzinfo else timezone.make_naive(state.opened_at, zone)
            outages[key] = Outage(opened_at, state.error_class, state.task_id, probe_at, now)
    return outages


def blocking_reasons(execute: Execute, backend: str, function: str, line: str) -> list[str]:
    """Return the reasons why tasks with the given limit keys (`line`) cannot start now.

    The list is empty if no limit or pause blocks them.
    """
    capacities = Capacities(execute, backend, rules.current_rules(execute, backend), split_line(line), function)
    pause_reasons = [describe_pause(isolate_name(function), capacities.pause)] if capacities.pause else []
    rooms = {key: capacities[key] for key in capacities.full_keys(line)}
    rooms = {key: room for key, room in rooms.items() if not room.is_open or room.pause or room.throttled_seconds}
    return [
        *pause_reasons,
        *(describe_key(key, room) for key, room in rooms.items()),
        *(outage.describe(key) for key, outage in find_outages(execute, capacities).items()),
    ]


def find_pauses(execute: Execute, backend: str, function: str, line: str) -> tuple[bool, list[str]]:
    """Return whether a function is paused, and the names of the limits that are paused for these keys."""
    keys = split_line(line)
    capacities = Capacities(execute, backend, rules.current_rules(execute, backend) if keys else {}, keys, function)
    return bool(capacities.pause), [split_key(key)[0] for key, room in capacities.items() if room.pause]


def _label(key: str) -> str:
    name, value = split_key(key)
    names = {"limit": isolate_name(name), "key": MASK if is_secret_key(name, value) else isolate_name(value)}
    return _("%(limit)s for %(key)s") % names if value else names["limit"]


def describe_key(key: str, room: KeyCapacity) -> str:
    """Describe why no task with this limit key can start. `room` is the key's current capacity."""
    label = _label(key)
    if room.pause:
        return describe_pause(label, room.pause)
    if room.throttled_seconds:
        time = format_duration(room.throttled_seconds)
        return _("%(limit)s is throttled for %(time)s") % {"limit": label, "time": time}
    if room.rule.seconds:
        time = format_duration(room.opens_in)
        return _("%(limit)s allows the next start in %(time)s") % {"limit": label, "time": time}
    counts = {"taken": format_number(room.running), "slots": format_number(permits_of(room) or 0)}
    if room.recovery_permits:
        return _("%(limit)s is recovering, with %(taken)s of %(slots)s permits in use") % {**counts, "limit": label}
    return _("%(limit)s has %(taken)s of %(slots)s permits in use") % {**counts, "limit": label}


def permits_of(room: KeyCapacity) -> int | None:
    """Return a key's effective maximum, which is lower while its breaker recovers."""
    return min(filter(None, (room.number, room.recovery_permits)), default=None)


def describe_pause(name: str, pause: Pause) -> str:
    if pause.seconds == inf:
        text = _("%(name)s is paused") % {"name": name}
    else:
        text = _("%(name)s is paused for %(time)s") % {"name": name, "time": format_duration(pause.seconds)}
    return f"{text} ({isolate_name(pause.reason)})" if pause.reason else text
