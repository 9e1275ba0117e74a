"""Counts the collected values that are not in a task yet."""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import NamedTuple

from django_dhara.database.fragments import skip_scan
from django_dhara.database.sql import Execute
from django_dhara.humanize import format_number
from django_dhara.stats.rules import BEHIND_SECONDS

#: The most calls to read for each backend, among the new ones and among the others. The earliest due come first.
MAX_CALLS = 10_000


class CollectedValues(NamedTuple):
    """The collected values that wait for a task in one queue."""

    number: int = 0
    #: When the first of them is due to become a task.
    due_at: datetime | None = None
    is_capped: bool = False

    def is_overdue(self, now: datetime) -> bool:
        return self.due_at is not None and (now - self.due_at).total_seconds() >= BEHIND_SECONDS


_COLLECTED = f"""/* dhara:stats_collected */
WITH RECURSIVE {skip_scan("used", "dhara_collected", "backend, is_new", by_backend=True)}
SELECT backend, queue, sum(number), min(due_at), bool_or(is_capped) FROM used CROSS JOIN LATERAL (
    SELECT *, count(*) OVER () = {MAX_CALLS} AS is_capped FROM (
        SELECT queue, number, due_at FROM dhara_collected WHERE (backend, is_new) = (used.backend, used.is_new)
        ORDER BY backend, is_new, due_at LIMIT {MAX_CALLS}) AS few) AS call
GROUP BY backend, queue
"""


def count_collected(execute: Execute, backend: str | None) -> dict[tuple[str, str], CollectedValues]:
    """Return the waiting values by backend and queue."""
    return {(row[0], row[1]): CollectedValues(*row[2:]) for row in execute(_COLLECTED, {"backend": backend})}


def format_total(counts: Iterable[CollectedValues]) -> str:
    """Return the sum of these counts for display, or "" if no value is waiting."""
    counts = list(counts)
    total = sum(each.number for each in counts)
    return format_number(total) + "+" * any(each.is_capped for each in counts) if total else ""
