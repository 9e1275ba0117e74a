"""When cronie runs a job, minute by minute: a simulation of its rules, to compare schedules with.

cronie keeps two clocks. One is the wall clock. The other, the virtual one, is the minute up to which fixed-time jobs
have run: it catches up when the wall clock jumps forward, and waits when it jumps back.
"""

import calendar
from datetime import timedelta
from functools import cache, lru_cache
from zoneinfo import ZoneInfo

MINUTE = timedelta(minutes=1)
SMALL, LARGE = 5 * MINUTE, 180 * MINUTE
WEEKDAYS = ("SUN", "MON", "TUE", "WED", "THU", "FRI", "SAT")
MONTHS = ("", "JAN", "FEB", "MAR", "APR", "MAY", "JUN", "JUL", "AUG", "SEP", "OCT", "NOV", "DEC")


def runs(line, zone, start, end):
    """The times from `start` until before `end` at which cronie runs the job of this line."""
    minute, hour, *_ = line.split()
    is_wild = minute.startswith("*") or hour.startswith("*")
    fits = matcher(line)
    return [now for now, wild, fixed in _minutes(zone, start, end) if any(map(fits, wild if is_wild else fixed))]


@lru_cache
def _minutes(zone, start, end):
    """Each minute, with the wall-clock minutes whose wildcard jobs and fixed-time jobs run during it."""
    found, virtual = [], _wall(zone, start - MINUTE)
    for number in range((end - start) // MINUTE):
        now = start + number * MINUTE
        wall = _wall(zone, now)
        missed = [virtual + step * MINUTE for step in range(1, (wall - virtual) // MINUTE + 1)]
        if abs(wall - virtual - MINUTE) > LARGE:
            found.append((now, [wall], [wall]))
            virtual = wall
        elif wall <= virtual:
            found.append((now, [wall], []))
        else:
            found.append((now, missed if wall - virtual <= SMALL else [wall], missed))
            virtual = wall
    return found


def _wall(zone, moment):
    return moment.astimezone(ZoneInfo(zone)).replace(tzinfo=None)


def matcher(line):
    """Return a function that tests a wall-clock minute against a cron line. Unlike cronie, it supports L and #."""
    minute, hour, day, month, weekday = line.upper().split()
    minutes, hours, months = _numbers(minute, 0, 59), _numbers(hour, 0, 23), _numbers(month, 1, 12, MONTHS)
    both = all if day.startswith("*") or weekday.startswith("*") else any

    @cache
    def is_day(date):
        return date.month in months and both((_is_day(day, date), _is_weekday(weekday, date)))

    return lambda wall: wall.minute in minutes and wall.hour in hours and is_day(wall.date())


def _numbers(field, low, high, names=()):
    found = set()
    for part in field.split(","):
        span, _, step = part.partition("/")
        first, _, last = (f"{low}-{high}" if span == "*" else span).partition("-")
        first, last = (names.index(each) if each in names else int(each) for each in (first, last or first))
        found.update(range(first, last + 1, int(step or 1)))
    return found


def _is_day(field, date):
    last = calendar.monthrange(date.year, date.month)[1]
    return date.day in _numbers(field.replace("L", str(last)), 1, 31)


def _is_weekday(field, date):
    last, weekday = calendar.monthrange(date.year, date.month)[1], date.isoweekday()
    for part in field.split(","):
        name, mark, nth = part.partition("#") if "#" in part else part.partition("L")
        if mark and (date.day - 1) // 7 + 1 != int(nth or 0) and (nth or date.day + 7 <= last):
            continue
        if {weekday, weekday % 7} & _numbers(name, 0, 7, WEEKDAYS):
            return True
    return False
