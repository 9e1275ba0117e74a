"""Human-readable descriptions of when a schedule runs and of any problems with it."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime, timedelta, tzinfo
from itertools import islice
from typing import Any, NamedTuple

from django.conf import settings
from django.utils import timezone
from django.utils.dates import WEEKDAYS, WEEKDAYS_ABBR
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.text import colored_label, relative_time_html, visible
from django_dhara.database.times import to_utc
from django_dhara.humanize import format_period
from django_dhara.schedules.define import load_recurrence
from django_dhara.states import State
from django_dhara.tasks.recurrence import Recurrence, get_time_zone

#: The number of upcoming runs to show in the preview.
PREVIEW_RUNS = 5
#: How overdue a schedule must be to count as late, and how many consecutive skipped runs count as a problem.
LATE_AFTER, SKIPPED_SLOTS_THRESHOLD = timedelta(minutes=1), 3


def format_times(row: Any) -> SafeString:
    """Describe when a schedule runs: in words, as a cron expression, and with its time zone."""
    description = visible(describe_cron(row.cron) if row.cron else describe_interval(row.every_seconds or 0))
    if not row.cron:
        return format_html("{}", description)
    expression = format_html('<code class="dhara-cron">{}</code>', visible(row.cron))
    zone = visible(row.time_zone or settings.TIME_ZONE)
    return format_html('{} {} <span class="dhara-quiet">{}</span>', description, expression, zone)


def describe_interval(seconds: float) -> str:
    """Describe an interval without rounding, such as "every 1 h 30 min"."""
    common_intervals = {60: _("every minute"), 3600: _("every hour"), 86_400: _("every day")}
    if seconds in common_intervals:
        return common_intervals[int(seconds)]
    return _("every %s") % format_period(seconds)


def describe_cron(line: str) -> str:
    """Describe a common cron expression in words. Return "" if the expression is too complex to describe simply."""
    match line.split():
        case ["*", "*", "*", "*", "*"]:
            return describe_interval(60)
        case [minute, "*", "*", "*", "*"] if minute.startswith("*/") and minute[2:].isdecimal():
            # Runs are evenly spaced only if the step divides 60. With */7, for example, the last run of an hour is only
            # 4 minutes before the next one.
            return describe_interval(int(minute[2:]) * 60) if int(minute[2:]) and not 60 % int(minute[2:]) else ""
        case [minute, "*", "*", "*", "*"] if minute.isdecimal():
            return _("every hour at minute %s") % int(minute)
        case [minute, hour, day, "*", weekday] if minute.isdecimal() and hour.isdecimal():
            return _describe_days_and_time(f"{int(hour):02}:{int(minute):02}", day, weekday)
    return ""


def _describe_days_and_time(time: str, day: str, weekday: str) -> str:
    if day == weekday == "*":
        return _("every day at %s") % time
    if weekday == "*" and day.isdecimal():
        return _("on day %(day)s of each month at %(time)s") % {"day": int(day), "time": time}
    if day == "*" and (days := _weekday_names(weekday)):
        return _("%(days)s at %(time)s") % {"days": days, "time": time}
    return ""


def _weekday_names(field: str) -> str:
    """Return the weekday names for a field such as `1,3` or `1-5`, or "" for anything else."""
    numbers = field.replace("-", ",").split(",")
    if not all(number in "01234567" and number for number in numbers) or ("-" in field and len(numbers) != 2):
        return ""
    names = [str(WEEKDAYS[(int(number) - 1) % 7]) for number in numbers]
    return ("–" if "-" in field else ", ").join(names)


class UpcomingRun(NamedTuple):
    """A time at which a schedule will run."""

    when: SafeString | str
    #: The time in the schedule's time zone.
    there: str
    #: The time in the user's time zone, or an empty string if it is the same.
    here: str


def preview(recurrence: Recurrence, now: datetime) -> list[UpcomingRun]:
    """Return the next few runs after `now`."""
    zone = get_time_zone(recurrence.tz) if recurrence.line else timezone.get_current_timezone()
    return [_format_run(slot, zone, to_utc(now)) for slot in islice(recurrence.upcoming(to_utc(now)), PREVIEW_RUNS)]


def stored_recurrence(row: Any) -> Recurrence | None:
    """Return the recurrence of a stored schedule, or None if the stored value is invalid."""
    with suppress(ValueError, OverflowError):
        return load_recurrence(row)
    return None


def _format_run(slot: datetime, zone: tzinfo, now: datetime) -> UpcomingRun:
    schedule_time, user_time = slot.astimezone(zone), slot.astimezone(timezone.get_current_timezone())
    return UpcomingRun(
        relative_time_html(slot, now),
        _format_local_time(schedule_time),
        "" if schedule_time.utcoffset() == user_time.utcoffset() else _format_local_time(user_time),
    )


def _format_local_time(when: datetime) -> str:
    seconds = ":%S" if when.second else ""
    return f"{WEEKDAYS_ABBR[when.weekday()]} {when:%Y-%m-%d %H:%M}{when.strftime(seconds)} {when:%Z}"


class ProblemText(NamedTuple):
    label: str
    sentence: str


def failed_to_start(row: Any) -> bool:
    """Whether a worker failed to enqueue the schedule's next run. If so, `due_at` is the time of the next attempt."""
    if row.due_at is None or row.next_slot is None:
        return False
    return bool((to_utc(row.due_at) - to_utc(row.next_slot)).total_seconds() > row.jitter_seconds + 0.5)


def _delay_problems(row: Any) -> Iterator[ProblemText]:
    if failed_to_start(row) and (row.now - row.next_slot - LATE_AFTER).total_seconds() > row.jitter_seconds:
        yield ProblemText(
            _("Cannot start"), _("A worker could not start this schedule's task. See the worker's log for the reason.")
        )
    elif row.due_at and row.due_at < row.now - LATE_AFTER:
        yield ProblemText(
            _("Late"),
            _("This schedule is overdue. Either its backend has no live worker, or no worker can import its function."),
        )


def problems(row: Any) -> Iterator[ProblemText]:
    """Yield a schedule's problems, most serious first. Nothing is reported for a paused schedule."""
    if row.paused_at:
        return
    if row.is_unknown:
        yield ProblemText(
            _("Function unknown"),
            _(
                "This schedule's function was not found in this site's code. Workers that can import it will "
                "still run the schedule."
            ),
        )
    yield from _delay_problems(row)
    if row.lacks_row:
        yield ProblemText(
            _("Row deleted"),
            _(
                "An argument refers to a deleted row, so this schedule starts no tasks. Change its arguments, or "
                "delete it. If you restore the row instead, retry the last task."
            ),
        )
    elif row.last_task and row.last_task.state == State.DEAD and not row.last_task.is_resolved:
        yield ProblemText(
            _("Last task dead"),
            _("The most recent task has used up all its attempts. The schedule is still active."),
        )
    if row.skipped >= SKIPPED_SLOTS_THRESHOLD:
        message = ngettext("%s run skipped", "%s runs skipped", row.skipped) % row.skipped
        yield ProblemText(message, _("Runs are being skipped because the previous task has not finished."))


def badges(row: Any) -> list[SafeString]:
    if row.paused_at:
        return [colored_label("pending", "‖", _("Paused"))]
    if labels := [colored_label("dead", "!", problem.label) for problem in problems(row)]:
        return labels
    if row.next_slot is None:
        return [colored_label("canceled", "■", _("Ended"))]
    return [colored_label("completed", "✓", _("Active"))]


def joined_badges(row: Any) -> SafeString:
    return format_html_join(" ", "{}", ((badge,) for badge in badges(row)))
