"""The valid ranges of column values, and the constraints that enforce them."""

from __future__ import annotations

from datetime import UTC, datetime

from django.db import models
from django.db.models import Q
from django.db.models.functions import Greatest, Least
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

#: The range of priorities, as in Django's tasks API (django.tasks.base). Tasks with a higher priority run first.
MIN_PRIORITY, MAX_PRIORITY = -100, 100

#: The range of timestamps that Python's `datetime` can represent. Without this bound, a row with
#: `run_at = '-infinity'` would fail to load, and would be claimed again and again along with the rest of its batch.
READABLE = datetime(2, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
#: The upper bounds for counters and lease numbers. They leave headroom, because incrementing a value that is already at
#: its column type's maximum would overflow and fail the whole claim.
MAX_COUNT, MAX_LEASE = 10**9, 10**18


def readable(name: str, *times: str) -> models.CheckConstraint:
    """Return a constraint that rejects timestamps outside Python's range, which would make the row fail to load."""
    return models.CheckConstraint(name=name, condition=Q(**{f"{column}__range": READABLE for column in times}))


def all_within(bounds: tuple[object, object], *columns: str) -> Q:
    """Return a condition that checks that all the columns are within `bounds`, using only two comparisons.

    PostgreSQL parses every CHECK again for each statement that writes a row, so short constraints are faster.
    """
    return Q(GreaterThanOrEqual(Least(*columns), bounds[0]), LessThanOrEqual(Greatest(*columns), bounds[1]))
