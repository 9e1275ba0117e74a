"""Describes why a limited task is waiting."""

from __future__ import annotations

from math import inf

from django.utils.translation import gettext as _

from django_dhara.database.sql import Execute
from django_dhara.humanize import format_duration, format_number, isolate_name
from django_dhara.limits import rules
from django_dhara.limits.capacity import Capacities, KeyCapacity, Pause
from django_dhara.limits.keys import split_key, split_line


def blocking_reasons(execute: Execute, backend: str, function: str, line: str) -> list[str]:
    """Return the reasons why the tasks of this line cannot start now. Empty if no limit or pause blocks them."""
    rooms = Capacities(execute, backend, rules.current_rules(execute, backend), split_line(line), function)
    paused = [describe_pause(isolate_name(function), rooms.pause)] if rooms.pause else []
    return [*paused, *(describe_key(key, rooms[key]) for key in rooms.full_keys(line))]


def describe_key(key: str, room: KeyCapacity) -> str:
    """Describe why no task can start under this key."""
    name, value = split_key(key)
    shown = (
        _("%(limit)s for %(key)s") % {"limit": isolate_name(name), "key": isolate_name(value)}
        if value
        else isolate_name(name)
    )
    if room.pause:
        return describe_pause(shown, room.pause)
    if room.throttled_seconds:
        return _("%(limit)s is throttled for %(time)s") % {
            "limit": shown,
            "time": format_duration(room.throttled_seconds),
        }
    if room.rule.seconds:
        return _("%(limit)s allows the next start in %(time)s") % {
            "limit": shown,
            "time": format_duration(room.opens_in),
        }
    counts = {"taken": format_number(room.running), "slots": format_number(room.number or 0)}
    return _("%(limit)s has %(taken)s of %(slots)s slots in use") % {**counts, "limit": shown}


def describe_pause(name: str, pause: Pause) -> str:
    if pause.seconds == inf:
        text = _("%(name)s is paused") % {"name": name}
    else:
        text = _("%(name)s is paused for %(time)s") % {"name": name, "time": format_duration(pause.seconds)}
    return f"{text} ({isolate_name(pause.reason)})" if pause.reason else text
