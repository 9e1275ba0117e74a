"""Duration conversions. Wherever django_dhara accepts a duration, it may be a number of seconds or a timedelta."""

import math
import os
from datetime import datetime, timedelta
from decimal import Decimal
from numbers import Real
from random import Random

#: The source of Dhara's own random delays and orders.
#: It is separate from the `random` module, whose seed a task may set.
jitter = Random()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=jitter.seed)

#: About 32 years, in seconds. A larger number is almost certainly a Unix timestamp, such as `time.time() + 30`.
SMALLEST_TIMESTAMP = 10**9


def to_seconds(value: object) -> float:
    """Return a number or a timedelta as seconds.

    For any other value, return NaN. NaN fails every comparison, so the caller's range check rejects the value.
    """
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, bool) or not isinstance(value, (int, float, Real, Decimal)):
        return math.nan
    try:
        return float(value)
    except (OverflowError, ValueError):  # an integer of hundreds of digits, or Decimal("sNaN")
        return math.nan


def to_timedelta(value: object) -> timedelta | None:
    """Convert seconds or a timedelta to a timedelta. Return None for any other value, including a Unix timestamp."""
    if isinstance(value, timedelta):
        return value
    seconds = to_seconds(value)
    return timedelta(seconds=seconds) if abs(seconds) < SMALLEST_TIMESTAMP else None


def parse_duration(value: object, name: str) -> timedelta:
    """Convert seconds or a timedelta to a timedelta.

    Raises:
        ValueError: the value is not a valid duration. The message refers to the argument as `name`.
    """
    duration = to_timedelta(value)
    if duration is None:
        raise ValueError(f"{name}={value!r} is not a duration: use a number of seconds or a timedelta.")
    return duration


def parse_time_or_duration(value: object, name: str) -> datetime | timedelta:
    """Like `parse_duration()`, but also accept a datetime, which is returned unchanged."""
    converted = value if isinstance(value, datetime) else to_timedelta(value)
    if converted is None:
        raise ValueError(f"{name}={value!r} is not a duration or a datetime: use seconds, a timedelta or a datetime.")
    return converted
