"""`crontab` and `schedule`, and their translation into `cron()` and `every()`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta, tzinfo
from itertools import groupby
from typing import Any, Self, Unpack

from django_dhara.contrib.celery._unmapped import REMEDIES, missing_attribute, refusing
from django_dhara.errors import ScheduleError
from django_dhara.recurrence import Options, Recurrence, cron, every

__all__ = ["ParseException", "crontab", "recurrence_of", "running_entries", "schedule", "solar"]

ParseException = ScheduleError
solar = refusing("solar")

Field = str | int | Iterable[int]

#: The values of each field, in the order of a cron line.
_FIELDS = {
    "minute": range(60),
    "hour": range(24),
    "day_of_month": range(1, 32),
    "month_of_year": range(1, 13),
    "day_of_week": range(7),
}
_NAMES = {
    "month_of_year": ("", "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"),
    "day_of_week": ("sun", "mon", "tue", "wed", "thu", "fri", "sat"),
}
_PART = re.compile(r"(?P<single>\w+)|(?:\*|(?P<first>\w+)-(?P<last>\w+))(?:/(?P<step>0*[1-9]\d*))?")


@dataclass(init=False, repr=False, unsafe_hash=True)
class crontab:  # noqa: N801 - Celery's name
    """The times that fit all five fields. A field that is left out fits always, so `crontab(hour=4)` has 60 a day.

    Raises:
        ScheduleError: a field is not valid.
    """

    minute: frozenset[int]
    hour: frozenset[int]
    day_of_month: frozenset[int]
    month_of_year: frozenset[int]
    day_of_week: frozenset[int]

    __getattr__ = missing_attribute

    def __init__(
        self,
        minute: Field = "*",
        hour: Field = "*",
        day_of_week: Field = "*",
        day_of_month: Field = "*",
        month_of_year: Field = "*",
        *,
        nowfun: Any = None,
        app: Any = None,
    ) -> None:
        #: Returns the time in the zone that the fields are meant in.
        self.nowfun = nowfun
        for name, given in zip(_FIELDS, (minute, hour, day_of_month, month_of_year, day_of_week), strict=True):
            setattr(self, name, _read(name, given))

    @classmethod
    def from_string(cls, line: str) -> Self:
        if len(line.split()) != len(_FIELDS):
            raise ScheduleError(f"crontab: {line!r} must have five fields: {', '.join(_FIELDS)}.")
        return cls(**dict(zip(_FIELDS, line.split(), strict=True)))

    def __repr__(self) -> str:
        return f"<crontab: {' '.join(_written(name, getattr(self, name)) for name in _FIELDS)}>"


class schedule:  # noqa: N801 - Celery's name
    """Times at equal distances. They are always aligned to the clock, as with `relative=True`."""

    def __init__(self, run_every: float | timedelta, relative: bool = False) -> None:
        self.run_every = run_every if isinstance(run_every, timedelta) else timedelta(seconds=run_every)


def _read(name: str, given: Field) -> frozenset[int]:
    allowed = _FIELDS[name]
    try:
        if isinstance(given, str):
            values = frozenset(value for part in given.split(",") for value in _read_part(name, part.strip()))
        else:
            values = frozenset([given] if isinstance(given, int) else given)
    except (ValueError, TypeError):
        values = frozenset()
    if not values or not values.issubset(allowed):
        raise ScheduleError(
            f"crontab({name}={given!r}): use numbers from {allowed[0]} to {allowed[-1]}, as in '1,3', '1-5' or '*/2'."
        )
    return values


def _read_part(name: str, part: str) -> list[int]:
    found, values = _PART.fullmatch(part), list(_FIELDS[name])
    if found is None:
        raise ValueError(part)
    if found["single"]:
        return [_number(name, found["single"])]
    if found["first"]:
        first, last = (values.index(_number(name, found[end])) for end in ("first", "last"))
        values = (values * 2)[first : first + (last - first) % len(values) + 1]  # "22-2" passes midnight
    return values[:: int(found["step"] or 1)]


def _number(name: str, word: str) -> int:
    return int(word) if word.isdecimal() else _NAMES.get(name, ()).index(word[:3].lower())


def recurrence_of(schedule: Any, *, timezone: str | tzinfo | None = None, **options: Unpack[Options]) -> Recurrence:
    """Translate the "schedule" of an entry of beat.

    Args:
        schedule: a `crontab` or a `schedule`, of this module or of Celery; a timedelta; or seconds.
        timezone: of a crontab. Default: TIME_ZONE of the settings.
        options: as in `cron()`. Runs may overlap unless they say otherwise, as in beat.

    Raises:
        ScheduleError: it has no translation; the message says why.
    """
    options.setdefault("overlap", "allow")
    kind = type(schedule)
    if hasattr(kind, "is_due") and kind.is_due.__module__.split(".")[0] not in ("celery", "django_celery_beat"):
        raise ScheduleError(f"{kind.__name__} has its own is_due(): use an interval, and let the task decide.")
    if all(hasattr(schedule, name) for name in _FIELDS):
        now = schedule.nowfun() if getattr(schedule, "nowfun", None) else None
        return cron(_line(schedule), tz=getattr(now, "tzinfo", None) or timezone, **options)
    interval = getattr(schedule, "run_every", schedule)
    if isinstance(interval, timedelta):
        return every(interval, **options)
    if isinstance(interval, (int, float)):
        return every(seconds=interval, **options)
    raise ScheduleError(f"{schedule!r} is no crontab, timedelta or number. {REMEDIES.get(kind.__name__, '')}".strip())


def _line(times: Any) -> str:
    minute, hour, day, month, weekday = (_written(name, getattr(times, name)) for name in _FIELDS)
    if "*" not in (day, weekday):
        day, weekday = "*", _numbered_weekdays(times)
    return f"{minute} {hour} {day} {month} {weekday}"


def _numbered_weekdays(times: Any) -> str:
    """In Celery both kinds of day must fit, in cron either. Cron can only say "the second Monday": 1#2."""
    weeks = {(day + 6) // 7 for day in times.day_of_month}
    if {day for day in _FIELDS["day_of_month"] if (day + 6) // 7 in weeks} != set(times.day_of_month):
        raise ScheduleError(
            f"{times!r} needs both day_of_month and day_of_week to fit, and cron runs when either does: "
            "keep one of them, and test the other in the task."
        )
    return ",".join(f"{weekday}#{week}" for weekday in sorted(times.day_of_week) for week in sorted(weeks))


def _written(name: str, given: Iterable[int]) -> str:
    values, allowed = sorted(given), list(_FIELDS[name])
    if values == allowed:
        return "*"
    if len(values) > 2 and values == allowed[:: values[1] - values[0]]:
        return f"*/{values[1] - values[0]}"
    spans = [[value for _, value in span] for _, span in groupby(enumerate(values), lambda each: each[1] - each[0])]
    return ",".join(f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]) for span in spans)


def running_entries() -> set[str]:
    """The names of the entries of `beat_schedule` that workers run as schedules in code. They need no import."""
    from django_dhara import registry
    from django_dhara.contrib.celery._state import declared

    registry.discover()
    return {each.name for schedules in declared.schedules.values() for each in schedules}
