"""Translates the cron lines of django-q2, which the library croniter reads differently from cron in a few cases."""

from __future__ import annotations

import re
from collections.abc import Iterator
from datetime import UTC, datetime
from functools import lru_cache
from importlib import import_module
from itertools import islice, zip_longest
from typing import Any

from django_dhara.management.importers.translation import Stays
from django_dhara.schedules.options import cron

NOT_COMPARED = "Its times could not be compared with those of django-q2. Install croniter for that."
#: How many slots are compared for each part of a line, and the day to start from. 400 daily slots cover over a year.
SLOTS, START = 400, datetime(2024, 1, 1, tzinfo=UTC)


def translate_cron_line(line: str, notes: list[str]) -> str:
    """Return a cron line that has the same slots in Dhara as `line` has in django-q2.

    Raises:
        Stays: there is no equivalent line.
        ScheduleError: the line is not valid.
    """
    ours = cron(_rewrite_line(line)).line
    try:
        croniter = import_module("croniter").croniter
    except ImportError:
        notes.append(NOT_COMPARED)
        return ours
    return _find_equivalent_line(croniter, line, ours)


def _rewrite_line(line: str) -> str:
    """Rewrite the line to account for the two known differences.

    In croniter, an open range of weekdays, such as `1/2`, ends on Saturday; in cron it ends on Sunday. If both day
    fields are set, croniter runs when either matches, while cron requires both if one begins with `*`, as `*/2` does.
    """
    match line.split():
        case [minute, hour, day, month, weekday]:
            weekday = re.sub(r"(^|,)([0-6]|[a-zA-Z]{3})/", r"\1\2-6/", weekday)
            if "*" not in (day, weekday):
                day, weekday = day.replace("*", "1-31"), weekday.replace("*", "0-6")
            return f"{minute} {hour} {day} {month} {weekday}"
    return line


@lru_cache(maxsize=1000)
def _find_equivalent_line(croniter: Any, theirs: str, ours: str) -> str:
    if _has_same_slots(croniter, theirs, ours):
        return ours
    listed = " ".join(",".join(map(str, values)) for values in croniter.expand(theirs)[0])
    if _has_same_slots(croniter, theirs, listed):
        return listed
    raise Stays(f"django-q2 and Dhara read its cron line {theirs!r} differently. Write it with plain lists of numbers.")


def _has_same_slots(croniter: Any, theirs: str, ours: str) -> bool:
    """Compare the slots in UTC, because croniter and Dhara differ anyway when the clocks change."""
    pairs = zip(_split_line(theirs), _split_line(ours), strict=False) if len(theirs.split()) == 5 else [(theirs, ours)]
    return all(
        their_slot == our_slot
        for their_part, our_part in pairs
        for their_slot, our_slot in zip_longest(_croniter_slots(croniter, their_part), _dhara_slots(our_part))
    )


def _split_line(line: str) -> list[str]:
    """Minutes, hours and days as separate lines. Otherwise the slots of one day could fill the whole comparison."""
    minute, hour, *days = line.split()
    return [f"{minute} * * * *", f"0 {hour} * * *", f"0 0 {' '.join(days)}"]


def _croniter_slots(croniter: Any, line: str) -> Iterator[datetime]:
    return islice(croniter(line, START).all_next(datetime), SLOTS)


def _dhara_slots(line: str) -> Iterator[datetime]:
    return islice(cron(line, tz="UTC").upcoming(START), SLOTS)
