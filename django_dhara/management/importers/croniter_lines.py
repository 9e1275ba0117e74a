"""Translates django-q2's cron expressions. django-q2 uses croniter, which differs slightly from standard cron."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from functools import lru_cache
from importlib import import_module
from itertools import islice, zip_longest
from typing import Any

from django_dhara.management.importers.translation import RowNotMovable
from django_dhara.tasks.recurrence import cron

NOT_COMPARED = "Its run times could not be compared with django-q2's. Install croniter to compare them."
#: The number of run times to compare for each part of a cron expression, and the date at which the comparison starts.
#: With 400, even a daily schedule is compared over more than a year.
SLOTS, START = 400, datetime(2024, 1, 1, tzinfo=UTC)


def translate_cron_line(line: str, notes: list[str]) -> str:
    """Return a cron expression that runs at the same times in Dhara as `line` does in django-q2.

    Raises:
        RowNotMovable: there is no equivalent line.
        ScheduleError: the line is not valid.
    """
    translated_line = cron(_rewrite_line(line)).line
    try:
        croniter = import_module("croniter").croniter
    except ImportError:
        notes.append(NOT_COMPARED)
        return translated_line
    return _find_equivalent_line(croniter, line, translated_line)


def _rewrite_line(line: str) -> str:
    """Rewrite a cron expression to account for the two known differences between croniter and cron.

    In croniter, an open range of weekdays, such as `1/2`, ends on Saturday; in cron it ends on Sunday.

    If both day fields are set, croniter runs when either one matches. Cron requires both to match if one of them begins
    with `*`, as in `*/2`.
    """
    match line.split():
        case [minute, hour, day, month, weekday]:
            weekday = re.sub(r"(^|,)([0-6]|[a-zA-Z]{3})/", r"\1\2-6/", weekday)
            if "*" not in (day, weekday):
                day, weekday = day.replace("*", "1-31"), weekday.replace("*", "0-6")
            return f"{minute} {hour} {day} {month} {weekday}"
    return line


@lru_cache(maxsize=1000)
def _find_equivalent_line(croniter: Any, original_line: str, translated_line: str) -> str:
    if _has_same_slots(croniter, original_line, translated_line):
        return translated_line
    expanded_line = " ".join(",".join(map(str, values)) for values in croniter.expand(original_line)[0])
    if _has_same_slots(croniter, original_line, expanded_line):
        return expanded_line
    raise RowNotMovable(
        f"django-q2 and Dhara interpret the cron line {original_line!r} differently. Use plain lists of numbers."
    )


def _has_same_slots(croniter: Any, original_line: str, translated_line: str) -> bool:
    """Return whether two cron expressions produce the same run times.

    They are compared in UTC, because croniter and Dhara handle DST changes differently.
    """
    pairs = (
        zip(_split_line(original_line), _split_line(translated_line), strict=False)
        if len(original_line.split()) == 5
        else [(original_line, translated_line)]
    )
    for original_part, translated_part in pairs:
        expected_slots = islice(croniter(original_part, START).all_next(datetime), SLOTS)
        actual_slots = islice(cron(translated_part, tz="UTC").upcoming(START), SLOTS)
        if any(expected != actual for expected, actual in zip_longest(expected_slots, actual_slots)):
            return False
    return True


def _split_line(line: str) -> list[str]:
    """Split a cron expression into three expressions, so that minutes, hours and days can be compared separately.

    Otherwise, all the run times that are compared could fall on a single day.
    """
    minute, hour, *days = line.split()
    return [f"{minute} * * * *", f"0 {hour} * * *", f"0 0 {' '.join(days)}"]
