"""Provides Celery's `crontab` and `schedule` classes, and converts them to `cron()` and `every()` schedules."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from copy import copy
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from itertools import groupby
from typing import Any, NamedTuple, Self, Unpack

from django_dhara.contrib.celery import _state
from django_dhara.contrib.celery._unmapped import REMEDIES, map_keywords, missing_attribute, unsupported_stub
from django_dhara.contrib.celery.utils.time import humanize_seconds, maybe_make_aware, maybe_timedelta
from django_dhara.errors import ScheduleError
from django_dhara.tasks import registry
from django_dhara.tasks.recurrence import Options, Recurrence, cron, every

__all__ = [
    "BaseSchedule",
    "ParseException",
    "crontab",
    "maybe_schedule",
    "recurrence_of",
    "running_entries",
    "schedstate",
    "schedule",
    "solar",
]

ParseException = ScheduleError
solar = unsupported_stub("solar")

Field = str | int | Iterable[int]

#: The allowed values of each field, in the order of a cron expression.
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
_FIELD_PART_RE = re.compile(r"(?P<single>\w+)|(?:\*|(?P<first>\w+)-(?P<last>\w+))(?:/(?P<step>0*[1-9]\d*))?")


class schedstate(NamedTuple):  # noqa: N801 - Celery's name
    """The return value of `is_due()`."""

    is_due: bool
    #: The number of seconds until the next run.
    next: float


class BaseSchedule:
    """The base class of schedules. Workers never call a schedule's methods; they convert it with `recurrence_of`."""

    #: An optional callable that returns the current time.
    nowfun: Any = None
    _app: Any = None
    _tz: tzinfo | None = None

    __getattr__ = missing_attribute

    def __init__(self, nowfun: Any = None, app: Any = None) -> None:
        self.nowfun, self._app = nowfun, app

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_app": None}  # an app cannot be pickled

    @property
    def app(self) -> Any:
        return self._app or _state.get_current_app()

    @app.setter
    def app(self, app: Any) -> None:
        self._app = app

    @property
    def tz(self) -> tzinfo:
        zone: tzinfo = self._tz or self.app.timezone
        return zone

    @tz.setter
    def tz(self, tz: tzinfo) -> None:
        self._tz = tz

    def now(self) -> datetime:
        now: datetime = (self.nowfun or self.app.now)()
        return now

    def maybe_make_aware(self, dt: datetime, naive_as_utc: bool = True) -> datetime:
        return maybe_make_aware(dt, self.tz, naive_as_utc)

    @map_keywords(ffwd=None)
    def remaining_estimate(self, last_run_at: datetime) -> timedelta:
        """Return the time left until the first run after `last_run_at`. It is negative if that run is overdue."""
        next_run, now = self._next_run_after(self.maybe_make_aware(last_run_at)), self.maybe_make_aware(self.now())
        return next_run.astimezone(UTC) - now.astimezone(UTC)

    def is_due(self, last_run_at: datetime) -> schedstate:
        """Return whether a run has become due since `last_run_at`, and the seconds until the next run."""
        remaining_seconds = self.remaining_estimate(last_run_at).total_seconds()
        if remaining_seconds > 0:
            return schedstate(False, remaining_seconds)
        now = self.maybe_make_aware(self.now())
        return schedstate(True, self._next_run_after(now).timestamp() - now.timestamp())

    def _next_run_after(self, moment: datetime) -> datetime:
        raise NotImplementedError(
            f"{type(self).__name__} does not define when it runs. Inherit from crontab or schedule."
        )


@dataclass(init=False, repr=False, unsafe_hash=True)
class crontab(BaseSchedule):  # noqa: N801 - Celery's name
    """A schedule that runs when all five fields match.

    An omitted field matches any value, so `crontab(hour=4)` runs 60 times a day.

    Raises:
        ScheduleError: a field is not valid.
    """

    minute: frozenset[int]
    hour: frozenset[int]
    day_of_month: frozenset[int]
    month_of_year: frozenset[int]
    day_of_week: frozenset[int]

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
        self.nowfun, self._app = nowfun, app
        for name, spec in zip(_FIELDS, (minute, hour, day_of_month, month_of_year, day_of_week), strict=True):
            setattr(self, name, _parse_field(name, spec))

    @classmethod
    @map_keywords(crontab="line")
    def from_string(cls, line: str) -> Self:
        if len(line.split()) != len(_FIELDS):
            raise ScheduleError(f"crontab: {line!r} must have five fields: {', '.join(_FIELDS)}.")
        return cls(**dict(zip(_FIELDS, line.split(), strict=True)))

    def __repr__(self) -> str:
        return f"<crontab: {' '.join(_format_field(name, getattr(self, name)) for name in _FIELDS)}>"

    def _next_run_after(self, moment: datetime) -> datetime:
        """Return the first run time after `moment`.

        Celery requires both the day of the month and the weekday to match, whereas cron accepts either. The weekday is
        therefore checked separately.
        """
        minute, hour, day, month, _ = (_format_field(name, getattr(self, name)) for name in _FIELDS)
        recurrence = cron(f"{minute} {hour} {day} {month} *", tz=self.tz)
        while slot := recurrence.after(moment):
            local_time = slot.astimezone(self.tz)
            if local_time.isoweekday() % 7 in self.day_of_week:
                return local_time
            moment = max(slot, local_time.replace(hour=23, minute=59))
        raise ScheduleError(f"{self!r} never runs after {moment}.")


class schedule(BaseSchedule):  # noqa: N801 - Celery's name
    """A fixed interval. Workers align runs to the clock, whereas `is_due()` counts from the last run."""

    #: If True, `is_due()` rounds down to a whole day, hour or minute, whichever is the largest that fits in the
    #: interval.
    relative = False

    def __init__(
        self, run_every: float | timedelta, relative: bool = False, nowfun: Any = None, app: Any = None
    ) -> None:
        self.run_every = run_every if isinstance(run_every, timedelta) else timedelta(seconds=run_every)
        self.relative, self.nowfun, self._app = relative, nowfun, app

    def __repr__(self) -> str:
        return f"<freq: {self.human_seconds}>"

    def __eq__(self, other: object) -> bool:
        return self.run_every == getattr(other, "run_every", other)

    def __hash__(self) -> int:
        return hash(self.run_every)

    @property
    def seconds(self) -> float:
        return max(self.run_every.total_seconds(), 0)

    @property
    def human_seconds(self) -> str:
        return humanize_seconds(self.seconds)

    def _next_run_after(self, moment: datetime) -> datetime:
        if self.relative and self.run_every.days > 0:
            return (moment + self.run_every).replace(hour=0, minute=0, second=0, microsecond=0)
        next_run = (moment.astimezone(UTC) + self.run_every).astimezone(moment.tzinfo)
        if self.relative and self.seconds >= 60:
            return next_run.replace(minute=0 if self.seconds >= 3600 else next_run.minute, second=0, microsecond=0)
        return next_run


def maybe_schedule(s: Any, relative: bool = False, app: Any = None) -> Any:
    """Turn seconds or a timedelta into a `schedule`, and leave any other value as it is."""
    return schedule(s, relative, app=app) if isinstance(maybe_timedelta(s), timedelta) else s


def _parse_field(name: str, spec: Field) -> frozenset[int]:
    allowed_values = _FIELDS[name]
    try:
        if isinstance(spec, str):
            values = frozenset(value for part in spec.split(",") for value in _parse_field_part(name, part.strip()))
        else:
            values = frozenset([spec] if isinstance(spec, int) else spec)
    except (ValueError, TypeError):
        values = frozenset()
    if not values or not values.issubset(allowed_values):
        raise ScheduleError(
            f"crontab({name}={spec!r}): use numbers from {allowed_values[0]} to {allowed_values[-1]}, "
            "as in '1,3', '1-5' or '*/2'."
        )
    return values


def _parse_field_part(name: str, part: str) -> list[int]:
    match, values = _FIELD_PART_RE.fullmatch(part), list(_FIELDS[name])
    if match is None:
        raise ValueError(part)
    if match["single"]:
        return [_parse_number(name, match["single"])]
    if match["first"]:
        first, last = (values.index(_parse_number(name, match[end])) for end in ("first", "last"))
        values = (values * 2)[first : first + (last - first) % len(values) + 1]  # "22-2" wraps around
    return values[:: int(match["step"] or 1)]


def _parse_number(name: str, word: str) -> int:
    return int(word) if word.isdecimal() else _NAMES.get(name, ()).index(word[:3].lower())


def recurrence_of(schedule: Any, *, timezone: str | tzinfo | None = None, **options: Unpack[Options]) -> Recurrence:
    """Convert the "schedule" value of a beat entry to a `Recurrence`.

    Args:
        schedule: a `crontab` or `schedule` (from this module or from Celery), a timedelta, or a number of seconds.
        timezone: the time zone of a crontab. Default: the TIME_ZONE setting.
        options: as in `cron()`. By default, runs may overlap, as in Celery beat.

    Raises:
        ScheduleError: the schedule cannot be converted; the message explains why.
    """
    options.setdefault("overlap", "allow")
    schedule_class = type(schedule)
    if _overrides_method(schedule, "is_due"):
        raise ScheduleError(
            f"{schedule_class.__name__} overrides is_due(), which is not supported. "
            "Use an interval, and check the condition in the task."
        )
    if all(hasattr(schedule, name) for name in _FIELDS):
        return cron(_to_cron_line(schedule), tz=_nowfun_timezone(schedule) or timezone, **options)
    interval = getattr(schedule, "run_every", schedule)
    if isinstance(interval, timedelta):
        return every(interval, **options)
    if isinstance(interval, (int, float)):
        return every(seconds=interval, **options)
    remedy = REMEDIES.get(schedule_class.__name__, "")
    raise ScheduleError(f"{schedule!r} is not a crontab, timedelta or number. {remedy}".strip())


def find_timing_differences(schedule: Any, app: Any) -> Iterator[tuple[str, str]]:
    """Yield a (problem, remedy) pair for each reason why a beat entry would run at different times than in Celery.

    Celery 5.6 and earlier use the time zone of `nowfun`, and Celery 5.7 and later use the `tz` attribute. django_dhara
    behaves like Celery 5.6.
    """
    if _overrides_method(schedule, "remaining_estimate"):
        problem = f"ignores the custom remaining_estimate() method of {type(schedule).__name__}"
        yield problem, "Use an interval, and check the condition in the task."
    if isinstance(schedule, crontab):
        app_schedule = copy(schedule)
        vars(app_schedule)["_app"] = app  # Celery beat also sets the app on each schedule
        if (actual_zone := str(_nowfun_timezone(schedule) or app.timezone)) != str(app_schedule.tz):
            yield (
                f"runs in the time zone {actual_zone}, as in Celery 5.6. Celery 5.7 runs it in {app_schedule.tz}",
                "Use the same time zone for the crontab's nowfun and its tz attribute, or set neither.",
            )


def _overrides_method(schedule: object, method: str) -> bool:
    module = getattr(getattr(type(schedule), method, None), "__module__", __name__)
    return module != __name__ and module.split(".")[0] not in ("celery", "django_celery_beat")


def _nowfun_timezone(schedule: Any) -> tzinfo | None:
    return getattr(schedule.nowfun(), "tzinfo", None) if getattr(schedule, "nowfun", None) else None


def _to_cron_line(schedule: Any) -> str:
    minute, hour, day, month, weekday = (_format_field(name, getattr(schedule, name)) for name in _FIELDS)
    if "*" not in (day, weekday):
        day, weekday = "*", _to_nth_weekday_syntax(schedule)
    return f"{minute} {hour} {day} {month} {weekday}"


def _to_nth_weekday_syntax(schedule: Any) -> str:
    """Express a day of the month plus a weekday in cron's "nth weekday" syntax, such as 1#2 for the second Monday.

    Celery runs a task only when both fields match, whereas cron runs it when either one matches. A combination of the
    two fields can therefore be translated only if it fits this syntax.
    """
    weeks = {(day + 6) // 7 for day in schedule.day_of_month}
    if {day for day in _FIELDS["day_of_month"] if (day + 6) // 7 in weeks} != set(schedule.day_of_month):
        raise ScheduleError(
            f"{schedule!r} requires both day_of_month and day_of_week to match, but a cron schedule runs when either "
            "one matches. Keep one of them, and check the other in the task."
        )
    return ",".join(f"{weekday}#{week}" for weekday in sorted(schedule.day_of_week) for week in sorted(weeks))


def _format_field(name: str, field_values: Iterable[int]) -> str:
    values, allowed_values = sorted(field_values), list(_FIELDS[name])
    if values == allowed_values:
        return "*"
    if len(values) > 2 and values == allowed_values[:: values[1] - values[0]]:
        return f"*/{values[1] - values[0]}"
    spans = [[value for _, value in span] for _, span in groupby(enumerate(values), lambda pair: pair[1] - pair[0])]
    return ",".join(f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]) for span in spans)


def running_entries() -> set[str]:
    """Return the names of the `beat_schedule` entries that workers already run, so `dhara_import` can skip them."""
    registry.discover()
    return {entry.name for schedules in _state.declared.schedules.values() for entry in schedules}
