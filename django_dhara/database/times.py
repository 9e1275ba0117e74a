"""Converts datetimes to the form in which the tables store them."""

from __future__ import annotations

from datetime import UTC, datetime

from django.utils import timezone


def to_utc(when: datetime) -> datetime:
    """Convert a datetime to UTC. A naive datetime, as used without USE_TZ, is interpreted in TIME_ZONE."""
    aware_time = timezone.make_aware(when, timezone.get_default_timezone()) if timezone.is_naive(when) else when
    return aware_time.astimezone(UTC)
