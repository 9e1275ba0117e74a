"""What a row may hold, and the constraints that refuse the rest."""

from __future__ import annotations

from datetime import UTC, datetime

from django.db import models
from django.db.models import Q
from django.db.models.functions import Greatest, Least
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

#: Bounds of a priority, from Django's tasks API (django.tasks.base); larger runs sooner.
MIN_PRIORITY, MAX_PRIORITY = -100, 100

#: Python must be able to read every row that a claim returns. Otherwise one row with `run_at = '-infinity'` would be
#: claimed again and again without being read, together with its neighbours. A lease at the largest bigint could not be
#: increased, and every claim of it would fail.
READABLE = datetime(2, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
MAX_COUNT, MAX_LEASE = 10**9, 10**18


def readable(name: str, *times: str) -> models.CheckConstraint:
    """Refuse times that Python cannot read, because every page that shows the row would fail."""
    return models.CheckConstraint(name=name, condition=Q(**{f"{time}__range": READABLE for time in times}))


def all_within(bounds: tuple[object, object], *columns: str) -> Q:
    """Two comparisons for many columns. PostgreSQL parses each CHECK anew for each statement that writes a row."""
    return Q(GreaterThanOrEqual(Least(*columns), bounds[0]), LessThanOrEqual(Greatest(*columns), bounds[1]))
