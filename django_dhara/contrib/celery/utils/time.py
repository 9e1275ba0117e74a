"""What projects import from `celery.utils.time`."""

from datetime import UTC, datetime, timedelta, tzinfo
from random import randint
from typing import Any

_UNITS = {"day": 86_400, "hour": 3_600, "minute": 60, "second": 1}


def get_exponential_backoff_interval(factor: int, retries: int, maximum: int, full_jitter: bool = False) -> int:
    """A delay in seconds that doubles with each retry, from `factor` to `maximum`. Jitter picks a random lower one."""
    longest: int = max(min(factor * 2**retries, maximum), 0)
    return randint(0, longest) if full_jitter else longest


def maybe_timedelta(delta: Any) -> Any:
    """Turn seconds into a timedelta, and leave any other value as it is."""
    return timedelta(seconds=delta) if isinstance(delta, (int, float)) else delta


def maybe_iso8601(dt: datetime | str | None) -> datetime | None:
    """Turn text into a datetime, such as `request.eta`."""
    return (datetime.fromisoformat(dt) if isinstance(dt, str) else dt) if dt else None


def is_naive(dt: datetime) -> bool:
    return dt.utcoffset() is None


def make_aware(dt: datetime, tz: tzinfo) -> datetime:
    return dt.replace(tzinfo=tz)


def to_utc(dt: datetime) -> datetime:
    """Declare that a naive time is in UTC. The time is not converted."""
    return make_aware(dt, UTC)


def maybe_make_aware(dt: datetime, tz: tzinfo | None = None, naive_as_utc: bool = True) -> datetime:
    """Give a naive time the zone `tz`. It is converted from UTC, unless `naive_as_utc` is false."""
    if not is_naive(dt):
        return dt
    return make_aware(dt, UTC if naive_as_utc else tz or UTC).astimezone(tz or UTC)


def rate(r: str | float | None) -> float:
    """The calls per second that a rate limit such as "10/m" allows; 0 if there is no limit."""
    count, _, unit = str(r or 0).partition("/")
    return float(count) / {"": 1, "s": 1, "m": 60, "h": 3_600}[unit]


def humanize_seconds(secs: float, prefix: str = "", sep: str = "", now: str = "now", microseconds: bool = False) -> str:
    """A length of time in its largest unit, such as "1.50 minutes". Less than a second is `now`."""
    seconds = round(float(secs), 2)
    unit = next((unit for unit, length in _UNITS.items() if seconds >= length), "second")
    count = seconds / _UNITS[unit]
    if count >= 1 or (microseconds and count > 0):
        return f"{prefix}{sep}{count:.2f} {unit}{'' if count == 1 else 's'}"
    return now
