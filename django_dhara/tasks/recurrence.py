"""`cron()` and `every()`: when a recurring task runs, and what happens if a run is late or takes too long."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta, tzinfo
from functools import cache, lru_cache
from hashlib import blake2b
from itertools import islice, pairwise
from typing import Any, Literal, TypedDict, Unpack
from zoneinfo import ZoneInfo, available_timezones

from django.conf import settings

from django_dhara.conf import short_repr
from django_dhara.database.times import to_utc
from django_dhara.durations import to_seconds, to_timedelta
from django_dhara.errors import ScheduleError
from django_dhara.tasks.cron_syntax import cron_warnings, parse_cron_line
from django_dhara.tasks.schedule_times import Cron, Interval

#: Maps each string value of the `missed` option to the maximum number of missed runs to catch up on.
MISSED = {"none": 0, "latest": 1, "all": 1000}
#: With `missed="none"`, a slot still runs if it is overdue by no more than this, for example because workers were
#: restarting.
GRACE_PERIOD = timedelta(seconds=60)
MIN_INTERVAL, MAX_INTERVAL = timedelta(seconds=1), timedelta(days=36_500)
_EPOCH, _MICROSECOND = datetime(1970, 1, 1, tzinfo=UTC), timedelta(microseconds=1)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recurrence:
    """The times at which a task recurs. Create it with `cron()` or `every()`."""

    #: The cron expression, or "" for an interval.
    line: str = ""
    interval: timedelta | None = None
    #: The name of the time zone, or "" for the TIME_ZONE setting.
    tz: str = ""
    #: The schedule runs only between `start` and `end`.
    start: datetime | None = None
    end: datetime | None = None
    #: The maximum number of missed runs to catch up on. The most recent ones are chosen.
    missed: int = 1
    #: Whether a slot runs even if the schedule's previous task has not ended.
    overlaps: bool = False
    jitter: timedelta = timedelta()
    #: A name that distinguishes this schedule from other schedules of the same function.
    name: str = ""
    args: Sequence[Any] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    #: The options for the schedule's tasks, as accepted by `Task.using`.
    using: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        _ = self._timing

    @property
    def _timing(self) -> Interval | Cron:
        if self.interval is not None:
            return Interval(self.interval, _utc_or_none(self.start) or _EPOCH)
        return _cached_cron(self.line, get_time_zone(self.tz))

    def after(self, moment: datetime) -> datetime | None:
        """Return the first slot after `moment`, or None if there is none."""
        moment, start, end = to_utc(moment), _utc_or_none(self.start), _utc_or_none(self.end)
        slot = self._timing.after(moment if start is None else max(moment, start - _MICROSECOND))
        return None if slot is None or (end is not None and slot > end) else slot

    def due(self, first: datetime, now: datetime) -> list[datetime]:
        """Return the slots to run now. `first` is the earliest slot that has not run."""
        second = self.after(first)
        slots = [first]
        if second is not None and second <= now:
            until = min(now, _utc_or_none(self.end) or now)
            slots = self._timing.newest(first - _MICROSECOND, until, max(self.missed, 1))
        return self.not_too_late(slots, now)

    def not_too_late(self, slots: list[datetime], now: datetime) -> list[datetime]:
        """Return those of the due slots that `missed` allows to run."""
        newest = slots[-max(self.missed, 1) :]
        return newest if self.missed else [slot for slot in newest if now - slot <= GRACE_PERIOD + self.jitter]

    def dropped(self, first: datetime, now: datetime, due: Sequence[datetime], most: int) -> list[datetime]:
        """Return the newest slots that `due()` has left out, given its arguments and its result."""
        until = due[0] - _MICROSECOND if due else min(now, _utc_or_none(self.end) or now)
        return self._timing.newest(first - _MICROSECOND, until, most) if first <= until else []

    def upcoming(self, moment: datetime) -> Iterator[datetime]:
        """Yield all slots after `moment`, in order."""
        slot = self.after(moment)
        while slot is not None:
            yield slot
            slot = self.after(slot)

    def warnings(self) -> list[str]:
        """Return warnings if the cron expression probably does not do what its author intended."""
        return cron_warnings(self.line) if self.line else []

    def delay(self, name: str, slot: datetime) -> timedelta:
        """Return the jitter for a slot of the schedule `name`. Every process computes the same value."""
        digest = blake2b(f"{name} {slot.timestamp()}".encode(), digest_size=8).digest()
        return self.jitter * (int.from_bytes(digest) / 2**64)


#: The ways to specify when a schedule is due. A string is short for `cron(string)`, and a duration is short for
#: `every(duration)`.
Times = Recurrence | str | timedelta | float


class Options(TypedDict, total=False):
    """The options that both `cron()` and `every()` accept."""

    #: The schedule does not run before this time. `every()` counts its intervals from `start`, or by default from
    #: midnight UTC on 1 January 1970.
    start: datetime | None
    #: The schedule does not run after this time.
    end: datetime | None
    #: What to do with slots that were missed because no worker was running. "latest" runs only the newest one. "none"
    #: skips every slot that is more than a minute late. "all" runs all of them, and a number runs that many, choosing
    #: the newest. The maximum is 1,000.
    missed: Literal["latest", "none", "all"] | int
    #: What to do if the schedule's previous task has not ended: "skip" the slot, or "allow" it to run. The default is
    #: "skip", unless `missed` allows catching up on more than one slot.
    overlap: Literal["skip", "allow"] | None
    #: A random delay of up to this many seconds for each slot, so that not all schedules start at once.
    jitter: float | timedelta
    #: The name of the schedule. It is required if a function has several schedules.
    name: str
    #: The arguments to pass to the function, if the schedule is declared on the task's decorator.
    args: Sequence[Any]
    kwargs: Mapping[str, Any] | None


def cron(line: str, *, tz: str | tzinfo | None = "", **options: Unpack[Options]) -> Recurrence:
    """Run according to a cron expression, such as `"0 3 * * *"` (minute, hour, day of month, month, day of week).

    Args:
        line: the cron expression, up to 1,000 characters long. It may start with `CRON_TZ=Europe/Berlin` and end with a
            comment.
        tz: the time zone, such as "Europe/Berlin". Default: the TIME_ZONE setting. A schedule with a fixed time of day
            runs exactly once on days when the clocks change.
        options: `start`, `end`, `missed`, `overlap`, `jitter`, `name`, `args` and `kwargs`.

    Raises:
        ScheduleError: a value is not valid.
    """
    if not isinstance(line, str):
        raise ScheduleError(f"cron() needs an expression such as '0 3 * * *', not {line!r}.")
    try:
        stored_line, inline_zone = parse_cron_line(line)
    except ValueError as error:
        raise ScheduleError(f"{error}.") from None
    zones = {_zone_name(tz), _zone_name(inline_zone)} - {""}
    if len(zones) > 1:
        raise ScheduleError(f"the time zone in {line!r} conflicts with tz={tz!r}: specify only one of them.")
    return _build_recurrence({"line": stored_line, "tz": next(iter(zones), "")}, **options)


def every(
    interval: timedelta | float | None = None,
    /,
    *,
    days: float = 0,
    hours: float = 0,
    minutes: float = 0,
    seconds: float = 0,
    **options: Unpack[Options],
) -> Recurrence:
    """Run at a fixed interval, such as `every(minutes=5)`: at 0, 5, 10 … minutes past the hour.

    Args:
        interval: a number of seconds or a timedelta, as an alternative to `days`, `hours`, `minutes` and `seconds`. The
            minimum is one second.
        options: `start`, `end`, `missed`, `overlap`, `jitter`, `name`, `args` and `kwargs`.

    Raises:
        ScheduleError: a value is not valid.
    """
    parts = {"days": days, "hours": hours, "minutes": minutes, "seconds": seconds}
    try:
        base = timedelta() if interval is None else to_timedelta(interval)
        length = None if base is None else base + timedelta(**parts)
    except (TypeError, ValueError, OverflowError):
        length = None
    if length is None or not MIN_INTERVAL <= length <= MAX_INTERVAL:
        arguments = [] if interval is None else [repr(interval)]
        arguments += [f"{name}={value!r}" for name, value in parts.items() if value != 0]
        raise ScheduleError(
            f"every() needs an interval between one second and {MAX_INTERVAL.days} days, such as every(minutes=5), "
            f"not every({', '.join(arguments)})."
        )
    return _build_recurrence({"interval": length}, **options)


def to_recurrence(times: object) -> Recurrence:
    """Convert a cron expression or an interval to a `Recurrence`. A `Recurrence` is also accepted.

    Raises:
        ScheduleError: the value is not valid.
    """
    if isinstance(times, Recurrence):
        return times
    if isinstance(times, str):
        return cron(times)
    if (interval := to_timedelta(times)) is not None:
        return every(interval)
    raise ScheduleError(
        f"schedule must be created with cron() or every(), or be a cron line or an interval, not {times!r}."
    )


def to_recurrences(option: object) -> tuple[Recurrence, ...]:
    """Like `to_recurrence()`, for the value of `schedule=`, which may also be a list."""
    if isinstance(option, Iterable) and not isinstance(option, str | bytes | Mapping):
        return tuple(map(to_recurrence, option))
    return (to_recurrence(option),)


def _build_recurrence(
    timing: Mapping[str, Any],
    /,
    *,
    start: datetime | None = None,
    end: datetime | None = None,
    missed: str | int = "latest",
    overlap: str | None = None,
    jitter: float | timedelta = 0,
    name: str = "",
    args: Sequence[Any] = (),
    kwargs: Mapping[str, Any] | None = None,
    **unknown: object,
) -> Recurrence:
    for option in unknown:
        remedy = "Only cron() has a time zone" if option == "tz" else "Put the task's arguments in kwargs={...}"
        raise TypeError(f"this schedule has no option {option!r}. {remedy}.")
    if not isinstance(name, str):
        raise ScheduleError(f"name must be a string, not {name!r}.")
    if not isinstance(args, (list, tuple)):
        raise ScheduleError(f"args must be a list or a tuple, such as args=[1], not {args!r}.")
    if kwargs is not None and not isinstance(kwargs, Mapping):
        raise ScheduleError(f"kwargs must be a dictionary, not {kwargs!r}.")
    _check_start_and_end(start, end)
    recurrence = Recurrence(
        **timing,
        start=start,
        end=end,
        missed=_clean_missed(missed),
        overlaps=_clean_overlap(overlap, missed),
        jitter=_clean_jitter(jitter),
        name=name,
        args=tuple(args),
        kwargs=dict(kwargs or {}),
    )
    if recurrence.jitter and recurrence.missed <= 1:
        _check_jitter(recurrence)
    return recurrence


def _check_jitter(recurrence: Recurrence) -> None:
    """Reject a jitter that could delay a run until the next one is due, since it would then count as missed."""
    slots = pairwise(islice(recurrence.upcoming(datetime(2000, 1, 1, tzinfo=UTC)), 50))
    shortest_gap = min((next_slot - slot for slot, next_slot in slots), default=MAX_INTERVAL)
    if recurrence.jitter >= shortest_gap:
        jitter, gap = recurrence.jitter.total_seconds(), shortest_gap.total_seconds()
        raise ScheduleError(
            f"jitter={jitter:g} is too large for runs that are {gap:g} seconds apart: use a smaller jitter, or "
            "missed='all'."
        )


def _clean_missed(missed: str | int) -> int:
    count = MISSED.get(missed) if isinstance(missed, str) else missed
    if not isinstance(count, int) or isinstance(count, bool) or not 0 <= count <= MISSED["all"]:
        raise ScheduleError(
            f"missed must be 'latest', 'none', 'all' or a number up to {MISSED['all']}, not {missed!r}."
        )
    return count


def _clean_overlap(overlap: str | None, missed: str | int) -> bool:
    runs_multiple = _clean_missed(missed) > 1
    if overlap not in (None, "skip", "allow"):
        raise ScheduleError(f"overlap must be 'skip' or 'allow', not {overlap!r}.")
    if overlap == "skip" and runs_multiple:
        raise ScheduleError(
            f"missed={missed!r} can start several runs at once: use overlap='allow' or missed='latest'."
        )
    return overlap == "allow" or runs_multiple


def _clean_jitter(jitter: object) -> timedelta:
    seconds = to_seconds(jitter)
    if not 0 <= seconds <= 86_400:
        raise ScheduleError(f"jitter must be between 0 and 86400 seconds, as a number or a timedelta, not {jitter!r}.")
    return timedelta(seconds=seconds)


def _check_start_and_end(start: Any, end: Any) -> None:
    for label, moment in (("start", start), ("end", end)):
        if moment is not None and (not isinstance(moment, datetime) or not 1900 < moment.year < 9000):
            raise ScheduleError(f"{label} must be a datetime between the years 1901 and 8999, not {moment!r}.")
    if start is not None and end is not None and to_utc(end) < to_utc(start):
        raise ScheduleError(f"end must not be before start: {end} is before {start}.")


def _zone_name(tz: object) -> str:
    """Return the name of the time zone, spelled as in the time zone database."""
    if not isinstance(tz, str | tzinfo | None):
        raise ScheduleError(f"tz must be the name of a time zone, such as 'Europe/Berlin', not {tz!r}.")
    name = getattr(tz, "key", None) or str(tz or "").strip()
    return name and str(get_time_zone(name))


def _utc_or_none(moment: datetime | None) -> datetime | None:
    return None if moment is None else to_utc(moment)


def get_time_zone(name: str) -> tzinfo:
    """Return the time zone with this name, ignoring case. An empty name means the TIME_ZONE setting.

    Raises:
        ScheduleError: the time zone does not exist.
    """
    with suppress(OSError, ValueError, LookupError):  # the name is unknown, or is not the path of a zone file
        return ZoneInfo(name or settings.TIME_ZONE)
    if canonical_name := _zone_names().get(name.strip().lower().replace(" ", "_")):
        return ZoneInfo(canonical_name)
    raise ScheduleError(
        f"unknown time zone {short_repr(name)}; use a name such as 'Europe/Berlin'.{_offset_hint(name)}"
    )


@cache
def _zone_names() -> dict[str, str]:
    return {name.lower(): name for name in available_timezones()}


def _offset_hint(name: str) -> str:
    """Suggest a zone name to use instead of an offset such as `UTC+2`.

    Offsets are rejected as ambiguous: POSIX reads `UTC+2` as two hours behind UTC, but most people mean ahead.
    """
    offset = re.fullmatch(r"(?:UTC|GMT)? ?([+-][0-9]{1,2})(?::?00)?", name, re.IGNORECASE)
    hours = int(offset[1]) if offset else 0
    if not hours or not -12 <= hours <= 14:
        return ""
    return (
        f" For UTC{hours:+} all year, without daylight saving time, write 'Etc/GMT{-hours:+}' (the sign is reversed)."
    )


_cached_cron = lru_cache(maxsize=10_000)(Cron)
