"""The valid ranges of column values, and the constraints that enforce them."""

from __future__ import annotations

from datetime import UTC, datetime

from django.db import models
from django.db.models import Q
from django.db.models.functions import Greatest, Least
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

#: Bounds of a priority, from Django's tasks API (django.tasks.base); larger runs sooner.
MIN_PRIORITY, MAX_PRIORITY = -100, 100

#: Python must be able to read every row that a claim returns. Otherwise a row with `run_at = '-infinity'` would be
#: claimed over and over but never read, along with the rest of its batch. Likewise, a lease number at the bigint
#: maximum could not be incremented, so every claim that included it would fail.
READABLE = datetime(2, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
MAX_COUNT, MAX_LEASE = 10**9, 10**18


def readable(name: str, *times: str) -> models.CheckConstraint:
    """Refuse times that Python cannot read, because every page that shows the row would fail."""
    return models.CheckConstraint(name=name, condition=Q(**{f"{time}__range": READABLE for time in times}))


def all_within(bounds: tuple[object, object], *columns: str) -> Q:
    """Check the range of many columns with only two comparisons.

    PostgreSQL parses every CHECK again for each statement that writes a row, so short constraints are faster.
    """
    return Q(GreaterThanOrEqual(Least(*columns), bounds[0]), LessThanOrEqual(Greatest(*columns), bounds[1]))
