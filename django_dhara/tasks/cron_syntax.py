"""Parses cron expressions ("lines"), including common variants, and warns about commonly misunderstood ones.

A schedule stores only the syntax that `schedule_times.validate_cron_line` accepts. Other forms, such as `22-6`, are
rewritten here. A line that needs no rewriting is stored as it was written.
"""

from __future__ import annotations

import re
from calendar import monthrange
from collections.abc import Iterator
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple

from cronsim import CronSim

from django_dhara.tasks.schedule_times import BEGINNING, validate_cron_line

#: The maximum length of a cron expression, in characters. Listing every value of every field takes fewer than 400.
MAX_LINE_LENGTH = 1000


class Field(NamedTuple):
    """One of the five fields of a cron expression."""

    label: str
    #: The field's possible values, in order.
    cycle: range
    #: The `CronSim` attribute that holds the values selected for this field.
    attribute: str
    #: The matching keyword argument of `every()`, such as "minutes", if there is one.
    unit: str = ""
    names: tuple[str, ...] = ()


_MONTHS = (
    *("january", "february", "march", "april", "may", "june"),
    *("july", "august", "september", "october", "november", "december"),
)
_WEEKDAYS = ("sunday", "monday", "tuesday", "wednesday", "thursday", "friday", "saturday")
_FIELDS = _MINUTE, _HOUR, _DAY, _MONTH, _WEEKDAY = (
    Field("minute", range(60), "minutes", "minutes"),
    Field("hour", range(24), "hours", "hours"),
    Field("day of month", range(1, 32), "days", "days"),
    Field("month", range(1, 13), "months", names=_MONTHS),
    Field("day of week", range(7), "weekdays", "days", _WEEKDAYS),
)

#: Matches a trailing comment. `mon #2` is not treated as one, because it is probably a typo for `mon#2` (the second
#: Monday).
_COMMENT = re.compile(r"(?:^|\s)#(?![1-5]\s*$).*")
_ZONE = re.compile(r"""(?:CRON_)?TZ=(["']?)(?P<name>\S+?)\1 """, re.IGNORECASE)
_RANGE = re.compile(r"(?P<first>\w+)-(?P<last>\w+)(?:/(?P<step>0*[1-9][0-9]*))?", re.ASCII)
_STEP = re.compile(r"(?P<start>\*|[0-9]+|[A-Za-z]{3}|\w+-\w+)/(?P<step>[0-9]+)")
_UNITS = {"d": "days", "h": "hours", "m": "minutes", "s": "seconds"}


def parse_cron_line(text: str) -> tuple[str, str]:
    """Return the cron expression to store, and the time zone from its `CRON_TZ=` prefix (or "" if there is none).

    Raises:
        ValueError: the expression is invalid. The message explains why, and may suggest a fix.
    """
    if len(text) > MAX_LINE_LENGTH:
        raise ValueError(f"a cron line can have up to {MAX_LINE_LENGTH:,} characters, not {len(text):,}")
    line = " ".join(_COMMENT.sub("", text).split()).replace(", ", ",")
    zone = _ZONE.match(line)
    line = line[zone.end() :] if zone else line
    normalized_fields = _normalize_fields(line.split())
    try:
        validate_cron_line(normalized_fields, shown=text)
    except ValueError as error:
        raise ValueError(". ".join([str(error), *_suggest_fixes(line)])) from None
    return normalized_fields, zone["name"] if zone else ""


def _normalize_fields(parts: list[str]) -> str:
    return " ".join(map(_normalize_field, _FIELDS, parts) if len(parts) == len(_FIELDS) else parts)


def _normalize_field(field: Field, text: str) -> str:
    if text == "?" and field in (_DAY, _WEEKDAY):
        return "*"
    text = re.sub("[A-Za-z]{4,}", lambda word: _abbreviate_name(field, word[0]), text)
    return ",".join(_split_wrapping_range(field, term) for term in text.split(","))


def _abbreviate_name(field: Field, word: str) -> str:
    return word[:3] if any(name.startswith(word.lower()) for name in field.names) else word


def _split_wrapping_range(field: Field, term: str) -> str:
    """Rewrite a range that wraps around: `22-6` becomes `22-23,0-6`."""
    match = _RANGE.fullmatch(term)
    if match is None:
        return term
    first, last = _parse_value(field, match["first"]), _parse_value(field, match["last"])
    if first is None or last is None or first <= last:
        return term
    values = [*range(first, field.cycle.stop), *range(field.cycle.start, last + 1)]
    return _format_values(values[:: int(match["step"] or 1)])


def _parse_value(field: Field, text: str) -> int | None:
    """Convert a number or a name, such as "mon", to its value. Returns None if it is not valid for this field."""
    if text.isdecimal():
        return int(text) if int(text) in field.cycle or (field is _WEEKDAY and int(text) == 7) else None
    return {name[:3]: value for name, value in zip(field.names, field.cycle, strict=False)}.get(text.lower())


def _format_values(values: list[int]) -> str:
    """Format values as a cron field, collapsing consecutive values into ranges."""
    runs = ([value for _, value in run] for _, run in groupby(enumerate(values), lambda pair: pair[1] - pair[0]))
    return ",".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


def _suggest_fixes(line: str) -> Iterator[str]:
    """Suggest what to write instead if the line uses another scheduler's syntax."""
    parts = line.split()
    if line.lower().startswith("@every"):
        amounts = re.findall(r"([0-9]+(?:\.[0-9]+)?) ?([dhms])(?!(?<=m)[so])", line.lower())
        arguments = ", ".join(f"{_UNITS[unit]}={number}" for number, unit in amounts)
        yield f"For an interval, use every({arguments or 'minutes=5'})"
    elif line.lower() == "@reboot":
        yield "A schedule cannot run at startup. Enqueue the task from your startup or deployment script instead"
    elif len(parts) > len(_FIELDS):
        yield from _suggest_five_fields(parts)
    elif any(re.match(r"H\b", part, re.IGNORECASE) for part in parts):
        yield "Write a number in place of H, and use jitter to spread the load, as in cron('0 * * * *', jitter=600)"


def _suggest_five_fields(parts: list[str]) -> Iterator[str]:
    """Other schedulers add a seconds field at the start, or a year or a command at the end."""
    if (seconds := re.fullmatch(r"\*|[*0]/([0-9]+)", parts[0])) and {*parts[1:]} <= {"*", "?"}:
        yield f"If the first field is for seconds, use every(seconds={seconds[1] or 1})"
        return
    interpretations = {"the first field is for seconds": parts[1:6]}
    if parts[5] != "?":
        interpretations["it ends with a year or a command"] = parts[:5]
    for condition, five_fields in interpretations.items():
        with suppress(ValueError):  # skip a suggestion that is not a valid expression
            yield f"If {condition}, write {validate_cron_line(_normalize_fields(five_fields))!r}"
    if "?" in parts:
        yield "Note that Monday is day 1 of the week in cron, but day 2 in Quartz and AWS"


def cron_warnings(line: str) -> list[str]:
    """Return warnings for a cron expression that is valid but probably does not do what its author intended."""
    parts = validate_cron_line(line).split()
    parsed = CronSim(" ".join(parts), BEGINNING)
    explanations = [
        *(_long_step_warning(field, part, parsed) for field, part in zip(_FIELDS, parts, strict=True)),
        _every_minute_warning(parts, parsed),
        _either_day_warning(parts, parsed),
        _missing_day_warning(parts, parsed),
    ]
    return [f"The cron line {line!r} {explanation}." for explanation in explanations if explanation]


def _long_step_warning(field: Field, text: str, parsed: CronSim) -> str:
    """Warn about a step value that is so large that the runs are unevenly spaced.

    For example, a step in the minute field starts again from 0 every hour. `*/7` still gives almost equal gaps, but
    `*/45` does not.
    """
    match = _STEP.fullmatch(text)
    if match is None:
        return ""
    step, size = int(match["step"]), len(field.cycle)
    is_uneven = size / 2 < step < size and "-" not in match["start"] and field is not _WEEKDAY
    if not (step > size or is_uneven):
        return ""
    values = " or ".join(map(str, sorted(getattr(parsed, field.attribute))))
    remedy = f". For equal intervals, use every({field.unit}={step})" if field.unit else ""
    return f"runs when the {field.label} is {values}, not every {step} {field.unit or 'months'}{remedy}"


def _every_minute_warning(parts: list[str], parsed: CronSim) -> str:
    """Warn about a line like `* 3 * * *`. A range of hours, as in `* 9-17 * * *`, is usually intentional."""
    if parts[0] != "*" or any((hour + 1) % 24 in parsed.hours for hour in parsed.hours):
        return ""
    hourly_line = " ".join(["0", *parts[1:]])
    return f"runs every minute during the selected hours. To run once per selected hour, write {hourly_line!r}"


def _missing_day_warning(parts: list[str], parsed: CronSim) -> str:
    """Warn about a day that some months lack. A longer list, such as `28-31`, is usually intentional."""
    if "#5" in parts[4]:
        return "skips the months in which that weekday occurs only four times. For the last one, write L instead of #5"
    days = sorted(parsed.days)  # L is a negative number
    day = days[0] if len(days) != 2 or days[0] > 28 else days[1]
    months = [_MONTHS[month - 1].title() for month in sorted(parsed.months) if monthrange(2001, month)[1] < day]
    if days[0] < 1 or "/" in parts[2] or not months:
        return ""
    return f"skips day {day} if the month is too short ({', '.join(months)}). For the last day of the month, write L"


def _either_day_warning(parts: list[str], parsed: CronSim) -> str:
    minute, hour, day, month, weekday = parts
    if day.startswith("*") or weekday.startswith("*"):
        return ""
    explanation = f"runs when the day of month is {day}, and also whenever the day of week is {weekday}"
    week = next((week for week in range(1, 5) if parsed.days == {*range(7 * week - 6, 7 * week + 1)}), None)
    if week is None or _parse_value(_WEEKDAY, weekday) is None:
        return f"{explanation}. To require both, set one of them to * and check that condition in your function"
    return f"{explanation}. To require both, write '{minute} {hour} * {month} {weekday}#{week}'"
