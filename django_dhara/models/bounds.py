"""The valid ranges of column values, and the constraints that enforce them."""

from __future__ import annotations

from datetime import UTC, datetime

from django.db import models
from django.db.models import Q
from django.db.models.functions import Greatest, Least
from django.db.models.lookups import GreaterThanOrEqual, LessThanOrEqual

#: The range of priorities, as in Django's tasks API (django.tasks.base). Tasks with a higher priority run first.
MIN_PRIORITY, MAX_PRIORITY = -100, 100

#: The range of timestamps that can safely be loaded as a Python `datetime`. Without these bounds, a row with
#: `run_at = '-infinity'` would fail to load, and workers would keep claiming it and the rest of its batch.
READABLE = datetime(2, 1, 1, tzinfo=UTC), datetime(9999, 1, 1, tzinfo=UTC)
#: The upper bounds for counters and lease numbers. The bounds are well below the maximums of the column types, because
#: an overflow while incrementing one row would make the whole claim query fail.
MAX_COUNT, MAX_LEASE = 10**9, 10**18


def readable(name: str, *times: str) -> models.CheckConstraint:
    """Return a constraint that rejects timestamps outside Python's range. A row with such a value cannot be loaded."""
    return models.CheckConstraint(name=name, condition=Q(**{f"{column}__range": READABLE for column in times}))


def all_within(bounds: tuple[object, object], *columns: str) -> Q:
    """Return a condition that checks that all the columns are within `bounds`, using only two comparisons.

    PostgreSQL parses every CHECK again for each statement that writes a row, so short constraints are faster.
    """
    return Q(GreaterThanOrEqual(Least(*columns), bounds[0]), LessThanOrEqual(Greatest(*columns), bounds[1]))
