"""Calculates a schedule's slots, the times at which it is due, from a cron expression or an interval, in UTC.

Clock changes follow cron's rules. If a fixed time, such as `30 2 * * *`, is skipped when clocks go forward, its slot is
right after the change. If it occurs twice when clocks go back, it has one slot. If the minute or hour field begins with
`*`, slots follow elapsed time: there are no slots in the skipped hour, and the slots in the repeated hour occur twice.
After a change of more than three hours, such as a move across the date line, skipped times have no slot and repeated
times have two.

cronsim finds the matching wall-clock times as if clocks never changed. This module applies the time zone to them.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, tzinfo
from functools import lru_cache
from itertools import pairwise
from typing import NamedTuple

from cronsim import CronSim, CronSimError

SECOND = timedelta(seconds=1)
#: The largest shift that cron treats as daylight saving time. A larger one counts as a correction of the clock.
MAX_DST_SHIFT = timedelta(hours=3)
#: The range of times in which a cron expression can have slots. cronsim searches up to 50 years ahead, and Python's
#: calendar ends in the year 9999.
BEGINNING, END_OF_TIME = datetime(1900, 1, 1, tzinfo=UTC), datetime(9900, 1, 1, tzinfo=UTC)
#: A placeholder for "no wall-clock time". In this module, every naive datetime is a wall-clock time.
NEVER = datetime.min  # noqa: DTZ901
#: The step size used when searching for clock changes. It is shorter than the gap between any two changes in any time
#: zone.
SEARCH_STEP = timedelta(days=5)

NICKNAMES = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
FIELDS = "minute (0-59), hour (0-23), day of month (1-31), month (1-12 or JAN-DEC), day of week (0-7 or SUN-SAT)"


class Interval:
    """Calculates slots that are a fixed interval apart, regardless of clock changes.

    Args:
        start: the time of any one slot. All other slots are calculated from it.

    Raises:
        ValueError: the interval is not positive.
    """

    def __init__(self, length: timedelta, start: datetime) -> None:
        if length <= timedelta():
            raise ValueError(f"{length} is not a positive interval")
        self._length, self._start = length, start

    def after(self, moment: datetime) -> datetime | None:
        """Return the first slot after `moment`, or None if there is none."""
        if moment >= END_OF_TIME:
            return None
        slot = self._start + ((moment - self._start) // self._length + 1) * self._length
        return slot if slot < END_OF_TIME else None

    def newest(self, after: datetime, until: datetime, most: int) -> list[datetime]:
        """Return the latest slots with `after < slot <= until`, oldest first. `most` is the maximum number."""
        last = (until - self._start) // self._length
        first = max((after - self._start) // self._length, last - most) + 1
        return [self._start + number * self._length for number in range(first, last + 1)]


class Cron:
    """Calculates the slots of a cron expression in a given time zone, with the same methods as `Interval`.

    Raises:
        ValueError: the line is invalid or never matches.
    """

    def __init__(self, line: str, zone: tzinfo) -> None:
        self._line, self._zone = validate_cron_line(line), zone
        minute, hour, *_ = self._line.split()
        self._is_fixed = not minute.startswith("*") and not hour.startswith("*")
        #: Caches the last lookup as (moment, first slot after it). Schedules with the same line and zone share it.
        self._last_lookup = (END_OF_TIME, END_OF_TIME)

    def after(self, moment: datetime) -> datetime | None:
        since, cached_slot = self._last_lookup
        if since <= moment < cached_slot:
            return cached_slot
        slot = self._find_next_slot(max(moment, BEGINNING))
        if slot is not None:
            self._last_lookup = (moment, slot)
        return slot

    def _find_next_slot(self, moment: datetime) -> datetime | None:
        # No time between `searched` and `wall` matches the expression. Remembering this range avoids repeating the
        # search for every period. That matters for rare expressions, which may match only once in 28 years.
        searched_from = wall = NEVER
        for period in _periods_from(self._zone, moment):
            search_from = period.first(self._is_fixed) - SECOND
            if moment >= period.start:
                search_from = max(search_from, period.wall(moment))
            if not searched_from <= search_from < wall:
                searched_from, match = search_from, next(CronSim(self._line, search_from), None)
                if match is None:
                    return None
                wall = match
            slot = period.real(wall)
            if slot < period.end:
                return slot
        return None

    def newest(self, after: datetime, until: datetime, most: int) -> list[datetime]:
        # Search backward from `until`, because there can be a huge number of missed slots after a long outage.
        slots: list[datetime] = []
        searched_from = wall = NEVER
        wall_times: Iterator[datetime] = iter(())
        for period in _periods_until(self._zone, until):
            before = period.wall(min(until.replace(microsecond=0) + SECOND, period.end))
            if not wall < before <= searched_from:
                wall_times = CronSim(self._line, before, reverse=True)
                searched_from, wall = before, next(wall_times, NEVER)
            while wall >= period.first(self._is_fixed):
                slot = period.real(wall)
                if slot <= after:
                    return slots[::-1]
                if slot not in slots[-1:]:
                    slots.append(slot)
                if len(slots) == most:
                    return slots[::-1]
                searched_from, wall = wall, next(wall_times, NEVER)
        return slots[::-1]


class Period(NamedTuple):
    """A span of time during which the UTC offset does not change."""

    start: datetime
    end: datetime
    offset: timedelta
    #: The wall-clock time at `start`.
    shown: datetime
    #: For cron expressions with a fixed time: the earliest wall-clock time that earlier periods have not covered.
    pending: datetime

    def first(self, is_fixed: bool) -> datetime:
        """Return the earliest wall-clock time whose slot can be in this period."""
        return self.pending if is_fixed else self.shown

    def wall(self, moment: datetime) -> datetime:
        return (moment + self.offset).replace(tzinfo=None)

    def real(self, wall: datetime) -> datetime:
        """Convert a wall-clock time to its slot in UTC. A time that the clock skipped is due at the period's start."""
        return max((wall - self.offset).replace(tzinfo=UTC), self.start)


def _periods_from(zone: tzinfo, moment: datetime) -> Iterator[Period]:
    """Yield the period that contains `moment`, and then all later ones."""
    for year in range(moment.year, END_OF_TIME.year):
        yield from (period for period in _periods_in_year(zone, year) if period.end > moment)


def _periods_until(zone: tzinfo, moment: datetime) -> Iterator[Period]:
    """Yield the period that contains `moment`, and then all earlier ones, newest first."""
    for year in range(moment.year, BEGINNING.year - 1, -1):
        yield from (period for period in reversed(_periods_in_year(zone, year)) if period.start <= moment)


@lru_cache(maxsize=10_000)
def _periods_in_year(zone: tzinfo, year: int) -> tuple[Period, ...]:
    """Split a UTC year into periods at each clock change."""
    starts, end = [datetime(year, 1, 1, tzinfo=UTC)], datetime(year + 1, 1, 1, tzinfo=UTC)
    while (change := _find_clock_change(zone, starts[-1], end)) is not None:
        starts.append(change)
    return tuple(_build_period(zone, *bounds) for bounds in pairwise([*starts, end]))


def _build_period(zone: tzinfo, start: datetime, end: datetime) -> Period:
    previous_offset, offset = _utc_offset(zone, start - SECOND), _utc_offset(zone, start)
    shown, shift = (start + offset).replace(tzinfo=None), offset - previous_offset
    pending = shown - shift if abs(shift) <= MAX_DST_SHIFT else shown
    return Period(start, end, offset, shown, pending)


def _find_clock_change(zone: tzinfo, start: datetime, end: datetime) -> datetime | None:
    """Return the first moment after `start`, and before `end`, at which the UTC offset changes."""
    offset = _utc_offset(zone, start)

    def is_changed(seconds: int) -> bool:
        return _utc_offset(zone, start + seconds * SECOND) != offset

    while start < end:
        seconds = min(SEARCH_STEP, end - start) // SECOND
        if is_changed(seconds - 1):
            return start + bisect_left(range(seconds), True, key=is_changed) * SECOND
        start += SEARCH_STEP
    return None


def _utc_offset(zone: tzinfo, moment: datetime) -> timedelta:
    return moment.astimezone(zone).utcoffset() or timedelta()


def validate_cron_line(text: str, *, shown: str = "") -> str:
    """Validate a cron expression, and return it in a form that cronsim can parse.

    Args:
        shown: the expression as the user wrote it, for the error message.

    Raises:
        ValueError: the expression is invalid. The message explains why.
    """
    line = NICKNAMES.get(text.strip().lower(), text)
    if line.strip().startswith("@"):
        raise ValueError(f"{shown or text!r} is not a cron line. The available shortcuts are {', '.join(NICKNAMES)}")
    fields = line.split()
    # Six fields are ambiguous: cronsim reads the first as seconds, but other schedulers read the sixth as a year.
    if problem := _syntax_error(line) if len(fields) == 5 else f"{len(fields)} field{'' if len(fields) == 1 else 's'}":
        raise ValueError(f"{shown or text!r} is not a cron line: {problem}. A cron line has five fields: {FIELDS}")
    return " ".join(fields)


def _syntax_error(line: str) -> str:
    try:
        return "" if next(CronSim(line, NEVER.replace(year=2000)), None) else "it matches no date"
    except CronSimError as error:
        minute, hour, day, month, weekday = line.split()
        # cronsim also calls the day bad if the month is too short for it.
        if "day-of-month" in str(error) and month != "*" and not _syntax_error(f"{minute} {hour} {day} * {weekday}"):
            return "it matches no date"
        return str(error)[:1].lower() + str(error)[1:]
