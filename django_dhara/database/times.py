"""Times as the tables store them."""

from __future__ import annotations

from datetime import UTC, datetime

from django.utils import timezone


def utc(when: datetime) -> datetime:
    """A time of the project, in UTC. Without USE_TZ it is naive and means the time in TIME_ZONE."""
    aware = timezone.make_aware(when, timezone.get_default_timezone()) if timezone.is_naive(when) else when
    return aware.astimezone(UTC)
