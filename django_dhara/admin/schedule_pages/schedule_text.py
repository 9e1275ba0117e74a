"""Describes a schedule's times and problems in words."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta, tzinfo
from itertools import islice
from typing import Any, NamedTuple

from django.conf import settings
from django.utils import timezone
from django.utils.dates import WEEKDAYS, WEEKDAYS_ABBR
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.text import moment, tag, visible
from django_dhara.database.times import utc
from django_dhara.schedules.define import recurrence_of
from django_dhara.schedules.options import Recurrence, zone
from django_dhara.states import State

#: The number of runs in a preview.
PREVIEW = 5
#: How overdue a schedule must be to count as late, and how many consecutive skipped slots count as a problem.
LATE, SKIPS = timedelta(minutes=1), 3
_UNITS = (("%s d", 86_400), ("%s h", 3600), ("%s min", 60), ("%s s", 1))


def times(row: Any) -> SafeString:
    """Describe when a schedule runs: in words, as a cron expression, and with its time zone."""
    words = visible(_in_words(row))
    if not row.cron:
        return format_html("{}", words)
    line = format_html('<code class="dhara-cron">{}</code>', visible(row.cron))
    place = visible(row.time_zone or settings.TIME_ZONE)
    return format_html('{} {} <span class="dhara-quiet">{}</span>', words, line, place)


def _in_words(row: Any) -> str:
    return cron_words(row.cron) if row.cron else every_words(row.every_seconds or 0)


def every_words(seconds: float) -> str:
    """Describe an interval without rounding, such as "every 1 h 30 min"."""
    single = {60: _("every minute"), 3600: _("every hour"), 86_400: _("every day")}
    if seconds in single:
        return single[int(seconds)]
    parts, rest = [], seconds
    for unit, length in _UNITS:
        count, rest = (rest, 0) if length == 1 else divmod(rest, length)
        if count:
            parts.append(_(unit) % f"{count:g}")
    return _("every %s") % " ".join(parts)


def cron_words(line: str) -> str:
    """Describe a common cron expression in words. Return "" for others, which are easier to read as they are."""
    match line.split():
        case ["*", "*", "*", "*", "*"]:
            return every_words(60)
        case [minute, "*", "*", "*", "*"] if minute.startswith("*/") and minute[2:].isdecimal():
            # The gaps are equal only if the step divides 60: */7 has a gap of 4 minutes at the end of each hour.
            return every_words(int(minute[2:]) * 60) if int(minute[2:]) and not 60 % int(minute[2:]) else ""
        case [minute, "*", "*", "*", "*"] if minute.isdecimal():
            return _("every hour at minute %s") % int(minute)
        case [minute, hour, day, "*", weekday] if minute.isdecimal() and hour.isdecimal():
            return _at(f"{int(hour):02}:{int(minute):02}", day, weekday)
    return ""


def _at(time: str, day: str, weekday: str) -> str:
    if day == weekday == "*":
        return _("every day at %s") % time
    if weekday == "*" and day.isdecimal():
        return _("on day %(day)s of each month at %(time)s") % {"day": int(day), "time": time}
    if day == "*" and (days := _weekdays(weekday)):
        return _("%(days)s at %(time)s") % {"days": days, "time": time}
    return ""


def _weekdays(field: str) -> str:
    """Return the weekday names for a field such as `1,3` or `1-5`, or "" for anything else."""
    numbers = field.replace("-", ",").split(",")
    if not all(number in "01234567" and number for number in numbers) or ("-" in field and len(numbers) != 2):
        return ""
    names = [str(WEEKDAYS[(int(number) - 1) % 7]) for number in numbers]
    return ("–" if "-" in field else ", ").join(names)


class Run(NamedTuple):
    """A time at which a schedule will run."""

    when: SafeString | str
    #: `there` is the time in the schedule's time zone. `here` is the time in the user's, or empty if it is the same.
    there: str
    here: str


def preview(recurrence: Recurrence, now: datetime) -> list[Run]:
    """The next runs after `now`."""
    place = zone(recurrence.tz) if recurrence.line else timezone.get_current_timezone()
    return [_run(slot, place, utc(now)) for slot in islice(recurrence.upcoming(utc(now)), PREVIEW)]


def stored(row: Any) -> Recurrence | None:
    """Return the recurrence of a stored schedule, or None if the stored value is invalid."""
    with suppress(ValueError, OverflowError):
        return recurrence_of(row)
    return None


def _run(slot: datetime, place: tzinfo, now: datetime) -> Run:
    there, here = slot.astimezone(place), slot.astimezone(timezone.get_current_timezone())
    return Run(moment(slot, now), _clock(there), "" if there.utcoffset() == here.utcoffset() else _clock(here))


def _clock(wall: datetime) -> str:
    seconds = ":%S" if wall.second else ""
    return f"{WEEKDAYS_ABBR[wall.weekday()]} {wall:%Y-%m-%d %H:%M}{wall.strftime(seconds)} {wall:%Z}"


class Problem(NamedTuple):
    label: str
    sentence: str


def has_failed(row: Any) -> bool:
    """Whether a worker failed to start the next slot. If so, `due_at` is the time of the next try."""
    if row.due_at is None or row.next_slot is None:
        return False
    return bool((utc(row.due_at) - utc(row.next_slot)).total_seconds() > row.jitter_seconds + 0.5)


def _delays(row: Any) -> Iterator[Problem]:
    if has_failed(row) and (row.now - row.next_slot - LATE).total_seconds() > row.jitter_seconds:
        yield Problem(_("Cannot start"), _("A worker could not start it. The reason is in the worker's log."))
    elif row.due_at and row.due_at < row.now - LATE:
        yield Problem(
            _("Late"), _("The schedule is overdue. No live worker serves its backend, or none has its function.")
        )


def problems(row: Any) -> Iterator[Problem]:
    """Yield a schedule's problems, worst first. A paused schedule has none, since it is not expected to run."""
    if row.paused_at:
        return
    if row.is_unknown:
        yield Problem(
            _("Function unknown"),
            _("The function does not exist in this site's code. A worker that has it can still run the next slot."),
        )
    yield from _delays(row)
    if row.last_state == State.DEAD:
        yield Problem(_("Last task dead"), _("The last task has used up its attempts. The next slot will still run."))
    if row.skipped >= SKIPS:
        message = ngettext("%s slot skipped", "%s slots skipped", row.skipped) % row.skipped
        yield Problem(message, _("Slots are being skipped because the previous task has not finished."))


def badges(row: Any) -> list[SafeString]:
    """Return the schedule's status as colored labels."""
    if row.paused_at:
        return [tag("pending", "‖", _("Paused"))]
    if found := [tag("dead", "!", problem.label) for problem in problems(row)]:
        return found
    if row.next_slot is None:
        return [tag("canceled", "■", _("Ended"))]
    return [tag("completed", "✓", _("Active"))]
