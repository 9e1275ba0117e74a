"""Parses the times in a search: a relative time (2h, 1d12h), a date, a time of day, or an ISO 8601 timestamp."""

from __future__ import annotations

import re
from datetime import UTC, datetime, time, timedelta

from django.utils import timezone

from django_dhara.database.times import to_utc
from django_dhara.encoding import user_text
from django_dhara.models import READABLE
from django_dhara.tasks.options import MAX_DELAY

_TIME_OF_DAY = re.compile(r"\d{1,2}:\d{2}(:\d{2})?")


def parse_moment(text: str, now: datetime) -> datetime:
    """Parse a time, which may be relative to `now`. A time without an offset is in Django's current time zone.

    Raises:
        ValueError: the text is not a time.
    """
    try:
        return _parse_moment(text.strip(), to_utc(now))
    except OverflowError as error:
        raise ValueError("the time is too far in the past or future") from error


def format_moment(moment: datetime) -> str:
    """Format a time for a search, rounded down to the second. A link with it means the same when it is opened later."""
    return f"{to_utc(moment):%Y-%m-%dT%H:%M:%SZ}"


def parse_duration_seconds(text: str) -> float:
    """Parse a duration such as 90s, 2h or 1d12h, and return it in seconds.

    Raises:
        ValueError: the text is not a duration.
    """
    if (duration := user_text.read_units(text.strip())) is None:
        raise ValueError("expected a duration such as 90s, 2h or 1d12h")
    return duration.total_seconds()


def parse_pause_end(text: str, now: datetime) -> datetime | timedelta:
    """Parse the end of a pause, which is either a duration from now or a point in time.

    Raises:
        ValueError: the text is not a duration or a time, or the end is not within the next 100 years.
    """
    moment = parse_moment(text, now) if user_text.read_units(text.strip()) is None else None
    seconds = (moment - to_utc(now)).total_seconds() if moment else parse_duration_seconds(text)
    if not 1 <= seconds <= MAX_DELAY.total_seconds():
        raise ValueError("the pause must end within the next 100 years")
    return moment or timedelta(seconds=seconds)


def parse_iso_time(text: str) -> datetime:
    """Parse an ISO 8601 time from a URL. Convert it to UTC, because PostgreSQL rejects offsets of 16 hours or more.

    Raises:
        ValueError: the text is not a time, has no offset, or is outside the range that the database can store.
    """
    moment = datetime.fromisoformat(text)
    if moment.tzinfo is None or not READABLE[0] <= moment <= READABLE[1]:
        raise ValueError("the time must have a UTC offset and be within the range that the database can store")
    return moment.astimezone(UTC)


def _parse_moment(text: str, now: datetime) -> datetime:
    if (duration := user_text.read_units(text)) is not None:
        return now - duration
    local_now = timezone.localtime(now)
    if text in ("today", "yesterday"):
        return _to_checked_utc(datetime.combine(local_now.date() - timedelta(days=text == "yesterday"), time()))
    if _TIME_OF_DAY.fullmatch(text):
        return _to_checked_utc(datetime.combine(local_now.date(), user_text.read_time(text)))
    return _to_checked_utc(user_text.read_datetime(text))


def _to_checked_utc(moment: datetime) -> datetime:
    aware_time = user_text.make_aware(moment) if moment.tzinfo is None else moment
    if not 1970 <= aware_time.year <= 9000:
        raise ValueError("the year must be between 1970 and 9000")
    return aware_time.astimezone(UTC)  # PostgreSQL rejects UTC offsets of 16 hours or more
