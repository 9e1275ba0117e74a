"""In-memory counters for the metrics of this process.

Individual runs are not counted here, because a worker's `Recorder` aggregates settled runs. These counters are
for enqueued tasks, and for rare or batched events: SQL statements, lost leases, rescued tasks and new connections.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

#: The maximum number of (queue, function) pairs with their own time series; the rest are counted as `OTHER`. A limit is
#: needed because queues can be created at run time, and each new name would add a permanent series. The value is set by
#: `DHARA["METRICS_MAX_SERIES"]`.
max_series = 200
OTHER = "other"


def limit_series(number: int) -> None:
    global max_series
    max_series = number


class Counts:
    """A counter for each combination of labels.

    Args:
        labels: the label names. Beyond `max_series` combinations, all labels but the first are counted as `OTHER`.
    """

    def __init__(self, *labels: str) -> None:
        self.labels = labels
        self._lock = threading.Lock()
        self._counts: dict[tuple[str, ...], int] = {}
        #: An optional callback that receives the label values and the amount of each increment; see
        #: `metrics/shared.py`.
        self.on_add: Callable[[tuple[str, ...], int], None] | None = None

    def add(self, *values: str, amount: int = 1) -> None:
        with self._lock:
            key = values if values in self._counts or len(self._counts) < max_series else overflow_labels(values)
            self._counts[key] = self._counts.get(key, 0) + amount
        if self.on_add is not None:
            self.on_add(key, amount)

    def all(self) -> dict[tuple[str, ...], int]:
        with self._lock:
            return dict(self._counts)

    def take(self) -> dict[tuple[str, ...], int]:
        """Return the counts and reset them, so that a child process can pass them to its parent."""
        with self._lock:
            counts, self._counts = self._counts, {}
        return counts

    def add_all(self, counts: Mapping[tuple[str, ...], int]) -> None:
        for key, amount in counts.items():
            self.add(*key, amount=amount)


def overflow_labels(values: tuple[str, ...]) -> tuple[str, ...]:
    """Return the labels to use once the series limit is reached. Only the first label, the backend, is kept."""
    return (*values[:1], *[OTHER] * (len(values) - 1))


class HistogramSnapshot(NamedTuple):
    """A snapshot of a histogram: the count in each bucket, and the sum of all values.

    The last count is for values above the highest bound.
    """

    bounds: Sequence[float]
    counts: Sequence[int]
    total: float


class Histogram:
    """Counts values in buckets with the given upper bounds."""

    def __init__(self, *bounds: float) -> None:
        self._bounds = bounds
        self._lock = threading.Lock()
        self._counts = [0] * (len(bounds) + 1)
        self._total = 0.0

    def observe(self, value: float) -> None:
        bucket = bisect_left(self._bounds, value)
        with self._lock:
            self._counts[bucket] += 1
            self._total += value

    def sum(self) -> HistogramSnapshot:
        with self._lock:
            return HistogramSnapshot(self._bounds, list(self._counts), self._total)


_SECONDS = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10)
_NUMBERS = (0, 1, 2, 5, 10, 20, 50, 100, 200, 500, 1000)

#: Enqueued tasks, counted when their transaction commits.
ENQUEUED = Counts("backend", "queue", "function")
#: Published events. The `heard` label indicates whether the topic has any subscribers.
PUBLISHED = Counts("backend", "topic", "heard")
#: Tasks that this process rescued from lost workers.
RESCUED = Counts("backend", "queue")
#: Runs that lost their lease.
LEASES_LOST = Counts("backend", "queue")
#: Counts a worker's database errors. The `kind` label is `lost` (the connection was lost), `busy` (the statement will
#: be retried), `refused` (the statement was rejected) or `connect` (an attempt to connect failed).
DATABASE_ERRORS = Counts("session", "kind")
#: Database sessions that a worker has opened, labeled by their purpose.
CONNECTS = Counts("session")
#: The number of tasks returned by each claim query, and the query's duration.
CLAIM_TASKS, CLAIM_SECONDS = Histogram(*_NUMBERS), Histogram(*_SECONDS)
#: The number of run outcomes saved by each SQL statement, and the statement's duration.
SETTLE_RUNS, SETTLE_SECONDS = Histogram(*_NUMBERS), Histogram(*_SECONDS)
