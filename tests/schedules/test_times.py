"""Schedules are due when cronie would run them, including across clock changes."""

from bisect import bisect_right
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from zoneinfo import ZoneInfo

import pytest
from cronsim import CronSim
from hypothesis import given
from hypothesis import strategies as st

from django_dhara.tasks import schedule_times as times
from django_dhara.tasks.schedule_times import NICKNAMES, Cron
from tests.support import cronie
from tests.support.effort import examples, some

pytestmark = pytest.mark.oldest

DAY, MICROSECOND = timedelta(days=1), timedelta(microseconds=1)

#: Days on which clocks change. The change is near the middle of the 48 hours around that day's midnight in UTC.
CHANGES = {
    "Europe/Berlin": ("2024-03-31", "2024-10-27"),
    "Australia/Lord_Howe": ("2024-04-07", "2024-10-06"),  # by half an hour
    "Africa/Casablanca": ("2024-03-10", "2024-04-14"),  # back for Ramadan
    "Pacific/Apia": ("2011-04-02", "2011-09-24", "2011-12-30"),  # without 30 December
    "America/New_York": ("2024-03-10", "2024-11-03"),
    "Antarctica/Troll": ("2024-03-31", "2024-10-27"),  # by two hours
    "Antarctica/Casey": ("2018-10-07", "2019-03-17"),  # by three hours
    "Pacific/Kwajalein": ("1969-10-01", "1993-08-21"),  # one day was repeated, another skipped
    "America/Boa_Vista": ("2000-10-08", "2000-10-15"),  # for a week
    "UTC": ("2024-03-31",),
}
CASES = [(zone, day) for zone, days in CHANGES.items() for day in days]

LINES = [
    *("* * * * *", "*/5 * * * *", "*/7 * * * *", "*/30 * * * *", "7 * * * *", "0 * * * *", "0,30 * * * *"),
    *("* 2 * * *", "*/20 2 * * *", "*/20 1-3 * * *", "15 */2 * * *", "30 */3 * * *", "59 *,2 * * *"),
    *("0 0 * * *", "30 0 * * *", "0 1 * * *", "30 1 * * *", "59 1 * * *", "0 2 * * *", "30 2 * * *", "59 2 * * *"),
    *(
        "0 3 * * *",
        "1 3 * * *",
        "30 3 * * *",
        "0 0-23 * * *",
        "0-59 2 * * *",
        "0-59 0-23 * * *",
        "10-50/20 1,2,3 * * *",
    ),
    *("0 12 * * *", "0 0 L * *", "30 2 L * *", "30 2 31 * *", "30 2 * * SUN", "30 2 * * 7", "30 2 * * 0"),
    *(
        "30 2 30 * SUN",
        "30 2 */2 * SUN",
        "30 2 1 * */2",
        "0 12 30,31 mar,oct,dec fri-sat",
        "30 2 * * 0L",
        "30 2 * * SUN#5",
    ),
    *("0 0 1 1 *", "30 2 1-7 * MON", "45 23 * 1-12/2 1-5"),
    *NICKNAMES.values(),
]


def span(day):
    middle = datetime.fromisoformat(day).replace(tzinfo=UTC)
    return middle - DAY, middle + DAY


@pytest.mark.thorough
@pytest.mark.parametrize(("zone", "day"), CASES)
def test_slots_match_the_times_at_which_cronie_runs_jobs(zone, day):
    start, end = span(day)
    for line in some(LINES, 15):
        expected = cronie.runs(line, zone, start, end)
        cron = Cron(line, ZoneInfo(zone))
        assert cron.newest(start - MICROSECOND, end - MICROSECOND, 3000) == expected, line
        steps = pairwise([start - MICROSECOND, *expected])
        # Checking each slot is too slow for lines with many slots. The next test samples those.
        assert len(expected) > 100 or all(cron.after(slot) == following for slot, following in steps), line


def field(low, high, *others):
    """A field of a cron line: a star, a step, a number, a range, or a list."""
    number = st.integers(low, high)
    pair = st.tuples(number, number).filter(lambda pair: pair[0] < pair[1])
    span = st.one_of(number.map(str), pair.map("{0[0]}-{0[1]}".format), *map(st.just, others))
    step = st.integers(2, (high - low) // 2)
    stepped = st.one_of(st.builds("*/{}".format, step), st.builds("{0[0]}-{0[1]}/{1}".format, pair, step))
    return st.one_of(st.just("*"), span, stepped, st.lists(span, min_size=2, max_size=4).map(",".join))


#: Favors the hours in which clocks change, and lines that match most days: a line without a slot tests little.
LINE = st.builds(
    "{} {} {} * {}".format,
    field(0, 59),
    field(0, 23) | field(0, 4),
    st.just("*") | field(1, 31, "L"),
    st.just("*") | field(0, 7, "SUN", "MON-FRI", "sat", "0L", "SUN#5", "6#1"),
)
MOMENT = st.integers(0, 2 * DAY // MICROSECOND - 1) | st.integers(0, 2 * 24 * 60 - 1).map(
    lambda minute: minute * 60_000_000
)


@examples(60)
@given(st.sampled_from(CASES), LINE | st.sampled_from(LINES), st.lists(MOMENT, min_size=6, max_size=6))
def test_slots_are_the_same_from_any_moment(case, line, moments):
    zone, (start, end) = ZoneInfo(case[0]), span(case[1])
    expected = cronie.runs(line, case[0], start, end)
    try:
        cron = Cron(line, zone)
    except ValueError:  # such as the fifth Sunday, if it is the first of the month
        assert expected == []
        return
    moments = [start + number * MICROSECOND for number in moments]
    for moment in moments:
        following = expected[bisect_right(expected, moment) :]
        for each in (cron, Cron(line, zone)):  # one with a warm cache and one without
            slot = each.after(moment)
            assert [slot] == following[:1] if following else slot is None or slot >= end
    for after, until in pairwise(moments):
        between = expected[bisect_right(expected, after) : bisect_right(expected, until)]
        for most in (1, 3, 1000):
            assert cron.newest(after, until, most) == between[-most:], (after, until, most)


def test_skipped_times_that_share_a_slot_count_once_among_the_newest():
    # Sixty times that the clock skips are due together, right after the change.
    newest = Cron("0-59 2 * * *", ZoneInfo("Europe/Berlin")).newest(
        span("2024-01-01")[0], span("2024-03-30")[1] + DAY / 2, 3
    )
    assert [f"{slot:%d %H:%M}" for slot in newest] == ["30 01:58", "30 01:59", "31 01:00"]


def test_cronsim_searches_once_for_a_line_that_rarely_matches(monkeypatch):
    searches = []
    cron = Cron("0 0 */28 2 MON#5", ZoneInfo("Europe/Berlin"))
    monkeypatch.setattr(times, "CronSim", lambda *args, **kwargs: searches.append(args) or CronSim(*args, **kwargs))
    before, after = (datetime(year, 2, 28, 23, tzinfo=UTC) for year in (2016, 2044))
    assert cron.after(before - MICROSECOND) == before
    assert cron.after(before) == after
    assert cron.newest(before, after - MICROSECOND, 9) == []
    assert len(searches) == 3
