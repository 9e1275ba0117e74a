"""What `cron()` and `every()` accept and refuse, and which slots run: late, missed, between start and end."""

import datetime as dt
from collections import Counter
from datetime import UTC, datetime, timedelta
from itertools import islice, pairwise
from time import process_time
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from django_dhara import cron, every
from django_dhara.errors import ScheduleError
from django_dhara.tasks.recurrence import GRACE_PERIOD, Recurrence
from tests.support.effort import examples

SECOND, DAY = timedelta(seconds=1), timedelta(days=1)
NOW = datetime(2026, 3, 4, 5, 6, 7, tzinfo=UTC)
DAILY = "0 3 * * *"


class Crontab:
    """Imitates Celery's `crontab` object."""

    def __repr__(self):
        return "<crontab: 0 3 * * * (m/h/dM/MY/d)>"


def first(recurrence, number=3, moment=NOW):
    return [f"{slot:%Y-%m-%d %H:%M:%S}" for slot in islice(recurrence.upcoming(moment), number)]


@pytest.mark.parametrize(
    ("line", "slot"),
    [
        ("0 3 * * MON-FRI", "2026-03-05 03:00:00"),
        ("0 3 * * sat,Sun", "2026-03-07 03:00:00"),
        ("@daily", "2026-03-05 00:00:00"),
        (" @Hourly\n", "2026-03-04 06:00:00"),
        ("0  3\t*   * *  ", "2026-03-05 03:00:00"),
        ("0 3 1 apr *", "2026-04-01 03:00:00"),
        ("0 3 L * *", "2026-03-31 03:00:00"),
        ("0 0 29 2 1", "2027-02-01 00:00:00"),
        ("0 0 29 2 */7", "2032-02-29 00:00:00"),
    ],
)
def test_accepts_the_usual_spellings_of_a_cron_line(line, slot):
    assert first(cron(line, tz="UTC"), 1) == [slot]
    assert cron(line).line == " ".join(line.split()), "it is stored so, and compared"


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        *(
            (line, "five fields: minute (0-59), hour")
            for line in ("", "3 Uhr", "0 3 * * * *", "0 3 * * * 2026", "03:00")
        ),
        *((line, "hour (0-23)") for line in ("0 25 * * *", "0 24 * * *", "0 ? * * *")),
        *((line, "minute (0-59)") for line in ("*/0 * * * *", "60 * * * *", "H * * * *", "-5 * * * *")),
        *((line, "month (1-12 or JAN-DEC)") for line in ("0 3 1 MÄR *", "0 3 1 Mai *", "0 3 1 0 *")),
        *((line, "week (0-7 or SUN-SAT)") for line in ("0 3 * * MI", "0 3 * * 8", "0 3 * * 1#6")),
        *((line, "bad day-of-month") for line in ("0 3 32 * *", "0 3 32 2 *")),
        *((line, "matches no date") for line in ("0 3 30 2 *", "0 3 31 APR,JUN *", "0 3 */31 * MON#2")),
        *((line, "@daily") for line in ("@reboot", "@every 5m", "@")),
        *(
            (line, "an expression such as '0 3 * * *'")
            for line in (None, 5, ("0", "3"), b"0 3 * * *", timedelta(hours=1), Crontab())
        ),
    ],
)
def test_an_invalid_cron_line_is_refused_with_a_suggestion(line, remedy):
    with pytest.raises(ScheduleError) as raised:
        cron(line)
    assert repr(line) in str(raised.value)
    assert remedy in str(raised.value)


@pytest.mark.parametrize("tz", ["Europe/Berlin", ZoneInfo("Europe/Berlin")])
def test_a_time_zone_is_a_name_or_an_object(tz):
    assert first(cron(DAILY, tz=tz), 1) == ["2026-03-05 02:00:00"]
    assert first(cron(DAILY, tz=dt.UTC), 1) == ["2026-03-05 03:00:00"]


@pytest.mark.parametrize(
    "tz",
    [*("Europe/Berln", "CEST", "Europe", "/etc/passwd", "../UTC", "\0"), dt.timezone(timedelta(hours=1)), 1, ZoneInfo],
    ids=repr,
)
def test_an_invalid_time_zone_is_refused(tz):
    with pytest.raises(ScheduleError) as raised:
        cron(DAILY, tz=tz)
    assert (str(tz) if isinstance(tz, dt.tzinfo) else repr(tz)) in str(raised.value)
    assert "'Europe/Berlin'" in str(raised.value)


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ({"start": dt.date(2026, 1, 1)}, "a datetime"),
        ({"end": "2026-01-01"}, "a datetime"),
        ({"end": datetime.max}, "the years 1901 and 8999"),
        ({"missed": "newest"}, "'latest', 'none', 'all'"),
        ({"missed": -1}, "a number up to 1000"),
        ({"missed": True}, "a number"),
        ({"missed": 1001}, "up to 1000"),
        ({"overlap": True}, "'skip' or 'allow'"),
        ({"jitter": "1m"}, "a number or a timedelta"),
        ({"jitter": True}, "a number or a timedelta"),
        ({"jitter": -1}, "between 0 and 86400"),
        ({"jitter": float("nan")}, "between 0 and 86400"),
        ({"jitter": timedelta(days=2)}, "between 0 and 86400"),
        ({"name": None}, "a string"),
        ({"args": "report"}, "such as args=[1]"),
        ({"args": 5}, "such as args=[1]"),
        ({"kwargs": [1]}, "a dictionary"),
    ],
    ids=repr,
)
def test_an_invalid_option_is_refused(options, remedy):
    for make in (lambda: cron(DAILY, **options), lambda: every(hours=1, **options)):
        with pytest.raises(ScheduleError) as raised:
            make()
        [(name, value)] = options.items()
        assert str(raised.value).startswith(name)
        assert repr(value) in str(raised.value)
        assert remedy in str(raised.value)


@pytest.mark.parametrize(
    ("given", "shown"),
    [
        ({}, "every()"),
        ({"interval": 0.5}, "every(0.5)"),
        ({"interval": "5m"}, "every('5m')"),
        ({"minutes": "5"}, "every(minutes='5')"),
        ({"minutes": -5}, "every(minutes=-5)"),
        ({"hours": float("nan")}, "every(hours=nan)"),
        ({"seconds": 0.5}, "every(seconds=0.5)"),
        ({"days": 1e300}, "every(days=1e+300)"),
        ({"days": 40_000, "hours": 1}, "every(days=40000, hours=1)"),
    ],
)
def test_an_invalid_interval_is_refused(given, shown):
    interval = given.pop("interval", None)
    with pytest.raises(ScheduleError, match="between one second and 36500 days, such as every") as raised:
        every(interval, **given)
    assert f"not {shown}." in str(raised.value)


def test_contradictory_options_are_refused():
    for missed in ("all", 2):
        with pytest.raises(ScheduleError, match="use overlap='allow' or missed='latest'"):
            cron(DAILY, missed=missed, overlap="skip")
        assert cron(DAILY, missed=missed).overlaps
    assert not cron(DAILY, missed=1, overlap="skip").overlaps
    with pytest.raises(ScheduleError, match="end must not be before start"):
        cron(DAILY, start=NOW, end=NOW - SECOND)


def test_jitter_is_shorter_than_the_time_between_slots():
    for make in (lambda **given: cron("0 9,10 * * *", **given), lambda **given: every(hours=1, **given)):
        with pytest.raises(ScheduleError, match=r"jitter=3600 is too large for runs that are 3600 seconds apart"):
            make(jitter=3600)
        assert make(jitter=3599).jitter == timedelta(seconds=3599)
        assert make(jitter=3600, missed="all").missed == 1000
    assert cron(DAILY, jitter=3600, start=NOW, end=NOW).after(NOW) is None


def test_an_invalid_stored_schedule_raises_value_error():
    for row in ({"line": "x"}, {"line": DAILY, "tz": "x"}, {"interval": timedelta()}, {}):
        with pytest.raises(ValueError):
            Recurrence(**row)


@pytest.mark.parametrize(
    ("interval", "slots"),
    [
        (timedelta(minutes=7), ["2026-03-04 05:13:00", "2026-03-04 05:20:00", "2026-03-04 05:27:00"]),
        (timedelta(hours=36), ["2026-03-05 00:00:00", "2026-03-06 12:00:00", "2026-03-08 00:00:00"]),
        (timedelta(seconds=1.5), ["2026-03-04 05:06:07", "2026-03-04 05:06:09", "2026-03-04 05:06:10"]),
    ],
)
def test_an_interval_counts_from_1970_or_from_its_start(interval, slots):
    assert first(every(interval)) == slots
    start = NOW + timedelta(hours=1, microseconds=1)
    assert list(islice(every(interval, start=start).upcoming(NOW), 2)) == [start, start + interval]
    start = NOW - 100 * interval - SECOND
    assert every(interval, start=start).after(NOW) == start + 101 * interval


def test_no_slot_is_before_start_or_after_end():
    start, end = datetime(2026, 3, 6, 3, tzinfo=UTC), datetime(2026, 3, 7, 3, tzinfo=UTC)
    daily = cron(DAILY, tz="UTC", start=start, end=end, missed="all")
    assert list(daily.upcoming(NOW)) == [start, end]
    assert daily.due(start, end + 9 * DAY) == [start, end]
    assert daily.due(end, end + 9 * DAY) == [end]
    assert list(cron(DAILY, tz="UTC", start=start + SECOND, end=end - SECOND).upcoming(NOW)) == []


@pytest.mark.parametrize("use_tz", [True, False])
def test_naive_times_use_the_time_zone_setting(settings, use_tz):
    settings.USE_TZ, settings.TIME_ZONE = use_tz, "Asia/Tokyo"
    expected = ["2026-03-05 18:00:00", "2026-03-06 18:00:00"]
    start, end = datetime(2026, 3, 6, 3), datetime(2026, 3, 7, 3)
    for tz in ("", None, "Asia/Tokyo"):
        assert first(cron(DAILY, tz=tz, start=start, end=end)) == expected
    assert first(every(days=1, start=start, end=end)) == expected
    aware = start.replace(tzinfo=ZoneInfo("Asia/Tokyo"))
    assert first(every(days=1, start=aware, end=aware + DAY)) == expected
    settings.TIME_ZONE = "UTC"
    assert first(cron(DAILY), 1) == ["2026-03-05 03:00:00"]


@pytest.mark.parametrize(("missed", "number"), [("none", 0), ("latest", 1), (1, 1), (5, 5), ("all", 1000), (0, 0)])
@pytest.mark.parametrize(
    "make", [lambda **given: every(minutes=5, **given), lambda **given: cron("*/5 * * * *", **given)]
)
def test_the_newest_missed_slots_run(make, missed, number):
    recurrence = make(missed=missed)
    last = datetime(2026, 3, 4, 5, 5, tzinfo=UTC)
    now = last + GRACE_PERIOD + SECOND
    assert recurrence.due(last - 14 * DAY, now) == [last - n * timedelta(minutes=5) for n in range(number)][::-1]
    assert recurrence.due(last - 14 * DAY, last + GRACE_PERIOD)[-1:] == [last], (
        "one that is a minute late is not missed"
    )
    assert recurrence.due(last, last) == [last]


def test_a_slot_delayed_by_jitter_does_not_count_as_missed():
    recurrence = every(hours=1, missed="none", jitter=600)
    late = recurrence.jitter + GRACE_PERIOD
    assert recurrence.due(NOW, NOW + late) == [NOW]
    assert recurrence.due(NOW, NOW + late + SECOND) == []


@examples(60)
@given(
    st.sampled_from(["* * * * *", "*/7 1-3 * * *", "0 0 * * *", "30 2 * * 0", "0 0 L * *"]) | st.integers(60, 10**6),
    st.integers(0, 10**7),
    st.integers(0, 10**6),
    st.integers(1, 30),
)
def test_due_slots_match_the_upcoming_slots(times, since, length, missed):
    given = {"missed": missed, "start": NOW}
    recurrence = every(seconds=times, **given) if isinstance(times, int) else cron(times, tz="Europe/Berlin", **given)
    slot = recurrence.after(NOW + since * SECOND)
    now = slot + length * SECOND
    expected = [slot]
    while (slot := recurrence.after(slot)) <= now and len(expected) < 3000:
        expected.append(slot)
    if len(expected) < 3000:
        assert recurrence.due(expected[0], now) == expected[-missed:]


def test_jitter_is_deterministic_and_evenly_distributed():
    hourly = every(hours=1, jitter=600)
    assert hourly.delay("report", NOW) == timedelta(seconds=365, microseconds=572247), "as in other processes"
    delays = [hourly.delay(f"report-{number}", NOW + number % 7 * DAY) for number in range(5000)]
    assert timedelta() <= min(delays)
    assert max(delays) < hourly.jitter
    shares = Counter(delay // timedelta(minutes=1) for delay in delays)
    assert all(400 < shares[minute] < 600 for minute in range(10))
    assert hourly.delay("report", NOW) == hourly.delay("report", NOW.astimezone(ZoneInfo("Asia/Tokyo")))
    assert every(hours=1).delay("report", NOW) == timedelta()


def test_handles_times_in_the_distant_past_and_future():
    for recurrence in (cron(DAILY, tz="America/New_York"), cron("0 0 29 2 1", tz="Europe/Berlin"), every(minutes=7)):
        for year in (1, 1899, 1969, 2099, 8999):
            moment = datetime(year, 1, 1, tzinfo=UTC)
            assert recurrence.after(moment) > moment
        assert recurrence.after(datetime(9999, 12, 31, 23, 59, tzinfo=UTC)) is None


@pytest.mark.parametrize(
    "make",
    [
        lambda **given: every(seconds=1, **given),
        *(
            lambda line=line, **given: cron(line, tz="Europe/Berlin", **given)
            for line in ("* * * * *", "0 0 29 2 */7", "0 0 L 2 1", "0 0 */28 2 MON#5", "59 23 31 12 */6")
        ),
    ],
)
def test_missed_slots_are_computed_quickly_after_any_downtime(make):
    began = process_time()
    recurrence = make(missed="all")
    for downtime in (DAY, 366 * DAY, 60 * 366 * DAY):
        slot = recurrence.after(NOW - downtime)
        assert all(earlier < later for earlier, later in pairwise(recurrence.due(slot, max(slot, NOW))))
    assert process_time() - began < 1


def test_ten_thousand_schedules_are_quick():
    midnight = datetime(2026, 3, 5, tzinfo=UTC)
    began = process_time()
    for number in range(10_000):
        recurrence = Recurrence(line=f"0 0 * * {number % 7},4", tz="UTC")
        assert recurrence.due(midnight, midnight + SECOND) == [midnight]
        assert recurrence.after(midnight + SECOND) > midnight
    assert process_time() - began < 2


@pytest.mark.parametrize("place", ["Europe/Berlin", "America/New_York", "Pacific/Kiritimati"])
def test_the_next_slot_does_not_depend_on_the_zone_in_which_the_moment_is_given(place):
    moment = datetime(2030, 12, 31, 23, 30, tzinfo=UTC)
    slot = cron("0 * * * *", tz=place).after(moment.astimezone(ZoneInfo(place)))
    assert slot == datetime(2031, 1, 1, tzinfo=UTC)
