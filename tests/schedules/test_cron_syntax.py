"""Cron lines and time zones as people write them: what is stored, what is refused, and what gets a warning."""

from datetime import UTC, datetime, timedelta, timezone
from itertools import islice, product

import pytest
from cronsim import CronSim

from django_dhara import cron
from django_dhara.errors import ScheduleError
from django_dhara.tasks.cron_syntax import MAX_LINE_LENGTH
from django_dhara.tasks.recurrence import Recurrence

pytestmark = pytest.mark.oldest

NOW = datetime(2026, 3, 4, 5, 6, 7, tzinfo=UTC)

#: The input, followed by the cron line and the time zone that are stored for it.
REWRITTEN = [
    ("0 3 * * sat-sun", "0 3 * * 6,0", ""),
    ("0 3 * * MON-SUN", "0 3 * * 1-6,0", ""),
    ("0 3 * * wed,fri-mon", "0 3 * * wed,5-6,0-1", ""),
    ("0 3 * * 7-2", "0 3 * * 0-2", ""),
    ("0 22-6 * * *", "0 22-23,0-6 * * *", ""),
    ("*/30 21-6/2 * * *", "*/30 21,23,1,3,5 * * *", ""),
    ("55-5 3 28-2 nov-feb *", "55-59,0-5 3 28-31,1-2 11-12,1-2 *", ""),
    ("0 3 ? * mon", "0 3 * * mon", ""),
    ("0 3 1 * ?", "0 3 1 * *", ""),
    ("0 3 * January-Sept Monday,tues", "0 3 * Jan-Sep Mon,tue", ""),
    ("0 3 * * saturday-sunday", "0 3 * * 6,0", ""),
    ("0 3, 15 * * *", "0 3,15 * * *", ""),
    ("0 3 * * * # nightly, at 3", "0 3 * * *", ""),
    ("# the second Monday\n0 3 * * mon#2\t#report", "0 3 * * mon#2", ""),
    ("CRON_TZ=Europe/Berlin 30 2 * * *", "30 2 * * *", "Europe/Berlin"),
    ('TZ="asia/tokyo"\n@daily # midnight', "@daily", "Asia/Tokyo"),
]
UNCHANGED = [
    "0 3 * * Mon-FRI",
    "@Daily",
    "0 3 * * 0-7",
    "0 3 * * sun-sun",
    "0 3 LW * *",
    "00 03 * * 5L",
    "*/90 * * * *",
]
ZONES = [("utc", "UTC"), ("europe/berlin", "Europe/Berlin"), (" AMERICA/NEW YORK ", "America/New_York"), (" ", "")]


def refusal(line, **options):
    with pytest.raises(ScheduleError) as raised:
        cron(line, **options)
    return str(raised.value)


@pytest.mark.parametrize(("written", "line", "tz"), [*REWRITTEN, *((line, line, "") for line in UNCHANGED)])
def test_stores_plain_cron_syntax(written, line, tz):
    assert cron(written) == Recurrence(line=line, tz=tz)


@pytest.mark.parametrize(("written", "stored"), ZONES)
def test_stores_a_time_zone_as_the_database_spells_it(written, stored):
    assert cron("@daily", tz=written).tz == stored


@pytest.mark.parametrize("step", [1, 2, 5])
def test_a_range_of_hours_counts_through_midnight(step):
    for first, length in product(range(24), range(24)):
        line = cron(f"0 {first}-{(first + length) % 24}/{step} * * *").line
        assert CronSim(line, NOW).hours == {hour % 24 for hour in range(first, first + length + 1, step)}


def test_a_question_mark_leaves_the_choice_to_the_other_day_field():
    assert [slot.day for slot in islice(cron("0 3 ? * sat-sun", tz="UTC").upcoming(NOW), 4)] == [7, 8, 14, 15]


def test_a_line_and_tz_must_agree_on_the_time_zone():
    assert cron("CRON_TZ=utc @daily", tz=UTC).tz == "UTC"
    assert "specify only one of them" in refusal("CRON_TZ=Asia/Tokyo @daily", tz="Europe/Berlin")
    assert "unknown time zone 'Mars'" in refusal("CRON_TZ=Mars @daily")


@pytest.mark.parametrize(
    ("line", "remedy"),
    [
        ("0 30 3 * * *", "If the first field is for seconds, write '30 3 * * *'."),
        ("0 0 3 ? * 2 *", "write '0 3 * * 2'. Note that Monday is day 1 of the week in cron"),
        ("0 0 12 * * ?", "write '0 12 * * *'. Note that Monday is day 1"),
        ("0 3 * * * 2030", "If it ends with a year or a command, write '0 3 * * *'."),
        ("0 3 * * * /usr/bin/backup --all", "or a command, write '0 3 * * *'."),
        ("*/30 * * * * *", "use every(seconds=30)."),
        ("@every 5m", "use every(minutes=5)."),
        ("@every 1h30m", "use every(hours=1, minutes=30)."),
        ("@every 500ms", "use every(minutes=5)."),
        ("@reboot", "Enqueue the task from your startup"),
        ("H/15 * * * *", "Write a number in place of H, and use jitter"),
        ("0 H(0-7) * * *", "Write a number in place of H, and use jitter"),
        ("0 3 * * mon #2", "6 fields"),
        ("0 3 * * * # one\n0 4 * * *", "10 fields"),
        ("0 25-6 * * *", "bad hour"),
        ("0 22-6/0 * * *", "bad hour"),
        ("0 3 * * monkey", "bad day-of-week"),
        ("# 0 3 * * *", "0 fields"),
    ],
)
def test_a_refusal_quotes_the_line_and_says_what_to_write(line, remedy):
    assert refusal(line).startswith(repr(line))
    assert remedy in refusal(line)


@pytest.mark.parametrize(
    ("tz", "name", "hours"),
    [("UTC+2", "Etc/GMT-2", 2), ("gmt-05:00", "Etc/GMT+5", -5), (timezone(timedelta(hours=14)), "Etc/GMT-14", 14)],
)
def test_the_error_for_a_utc_offset_suggests_a_time_zone(tz, name, hours):
    assert f"write {name!r}" in refusal("@daily", tz=tz)
    assert cron("@daily", tz=name).after(NOW).hour == -hours % 24


def test_a_long_line_is_refused_but_a_stored_one_still_loads():
    line = "0," * MAX_LINE_LENGTH + "0 3 * * *"
    assert refusal(line) == "a cron line can have up to 1,000 characters, not 2,009."
    assert cron("0 3 * * *".ljust(MAX_LINE_LENGTH)).line == "0 3 * * *"
    assert Recurrence(line=line, tz="UTC").after(NOW) == datetime(2026, 3, 5, 3, tzinfo=UTC)
    assert len(refusal("@daily", tz="x" * 1_000_000)) < 200


@pytest.mark.parametrize(
    ("line", "meaning", "remedy"),
    [
        ("*/90 * * * *", "when the minute is 0, not every 90 minutes", "every(minutes=90)"),
        ("0-59/90 * * * *", "when the minute is 0, not", "every(minutes=90)"),
        ("*/45 * * * *", "when the minute is 0 or 45, not", "every(minutes=45)"),
        ("0 */48 * * *", "when the hour is 0, not every 48 hours", "every(hours=48)"),
        ("0 0 */30 * *", "when the day of month is 1 or 31, not", "every(days=30)"),
        ("0 0 1 */18 *", "when the month is 1,", "not every 18 months"),
        ("0 0 * * */14", "when the day of week is 0, not", "every(days=14)"),
        ("0 9 1-7 * 1", "is 1-7, and also whenever the day of week is 1", "write '0 9 * * 1#1'"),
        ("0 9 15-21 * fri", "is 15-21, and also", "write '0 9 * * fri#3'"),
        ("0 9 13 * 5", "is 13, and also", "check that condition in your function"),
        ("* */12 * * *", "every minute during the selected hours", "write '0 */12 * * *'"),
        ("* 3 * * *", "every minute during the selected hours", "write '0 3 * * *'"),
        ("0 9 31 * *", "skips day 31 if the month is too short (February, April, June, September, Nov", "write L"),
        ("0 9 31 3,6,9,12 *", "(June, September)", "write L"),
        ("0 9 15,30 * *", "skips day 30 if the month is too short (February)", "write L"),
        ("0 9 29-31 * *", "skips day 29 if the month is too short (February)", "write L"),
        ("0 9 * * fri#5", "occurs only four times", "write L instead of #5"),
    ],
)
def test_warns_about_what_a_misleading_line_means(line, meaning, remedy):
    [warning] = cron(line).warnings()
    assert meaning in warning
    assert remedy in warning


@pytest.mark.parametrize(
    "line",
    [
        *("* * * * *", "*/7 * * * *", "*/60 * * * *", "10-50/40 * * * *", "0 */24 * * *", "0 0 1 */12 *", "@weekly"),
        *("* 9-17 * * 1-5", "* 23-0 * * *", "0-59 3 * * *", "0 9 * * 1#1", "0 9 1 * ?", "0 0 L/40 * *", "0 0 * * */5"),
        *("0 9 31 12 *", "0 9 30 3-12 *", "0 9 28-31 * *", "0 9 31,L * *", "0 9 */2 * *", "0 9 28 * *", "0 9 * * 5L"),
    ],
)
def test_an_ordinary_line_has_no_warning(line):
    assert cron(line).warnings() == []
