"""The sums of a number of runs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime, tzinfo
from typing import Any

from django_dhara.database.times import to_utc
from django_dhara.stats.histogram import bucket, percentile


@dataclass(slots=True)
class Tally:
    """Statistics about runs: a count for each outcome in `COUNTED`, and histograms of run times and wait times."""

    counts: Counter[str] = field(default_factory=Counter)
    run_seconds: float = 0.0
    wait_seconds: float = 0.0
    run: Counter[int] = field(default_factory=Counter)
    wait: Counter[int] = field(default_factory=Counter)
    #: The approximate time of the first failure. It is the start of the period for a one-minute row, and the end of the
    #: period for a 15-minute or two-hour row.
    failing_since: datetime | None = None

    @property
    def completed(self) -> int:
        return self.counts["completed"]

    @property
    def failed(self) -> int:
        """The number of runs that raised an error, timed out or were lost."""
        return self.counts["failed"] + self.counts["lost"]

    @property
    def runs(self) -> int:
        """The number of finished runs, whatever their outcome.

        A task that was returned to the queue without running is counted only if it was canceled at that point.
        """
        other_runs = sum(self.counts[name] for name in ("canceled", "snoozed", "interrupted"))
        return self.completed + self.failed + other_runs

    @property
    def failure_share(self) -> float:
        """The failed runs as a fraction (0 to 1) of the runs that succeeded or failed."""
        return self.failed / max(self.completed + self.failed, 1)

    def run_time(self, share: float) -> float | None:
        """Return a percentile of the run time, in seconds. `share` is the percentile as a fraction, such as 0.95."""
        return percentile(self.run, share)

    def latency(self, share: float) -> float | None:
        """Return a percentile of the time, in seconds, that due tasks waited to be claimed.

        `share` is the percentile as a fraction, such as 0.95.
        """
        return percentile(self.wait, share)

    def count(self, what: str, run_seconds: float | None, wait_seconds: float | None) -> None:
        self.counts[what] += 1
        if run_seconds is not None:
            self.run_seconds += run_seconds
            self.run[bucket(run_seconds)] += 1
        if wait_seconds is not None:
            self.wait_seconds += wait_seconds
            self.wait[bucket(wait_seconds)] += 1

    def add(self, other: Tally) -> None:
        """Add another tally. Its counters are copied first, because another thread may be updating them."""
        for target, source in ((self.counts, other.counts), (self.run, other.run), (self.wait, other.wait)):
            for key, count in dict(source).items():  # Counter.update() takes 50% longer
                target[key] += count  # type: ignore[index]
        self.run_seconds += other.run_seconds
        self.wait_seconds += other.wait_seconds
        times = [time for time in (self.failing_since, other.failing_since) if time]
        self.failing_since = min(times, default=None)

    def to_json(self) -> list[Any]:
        counters = [[[*counter], [*counter.values()]] for counter in (self.counts, self.run, self.wait)]
        since = self.failing_since and to_utc(self.failing_since).timestamp()
        return [self.run_seconds, self.wait_seconds, since, *counters]

    def add_json(self, stored: list[Any], zone: tzinfo | None) -> None:
        """Add a result of `to_json()`. `zone` is that of the connection's times, and None without `USE_TZ`."""
        run_seconds, wait_seconds, since, *counters = stored
        targets: tuple[Any, ...] = (self.counts, self.run, self.wait)
        for target, (keys, counts) in zip(targets, counters, strict=True):
            for key, count in zip(keys, counts, strict=True):
                target[key] += count
        self.run_seconds += run_seconds
        self.wait_seconds += wait_seconds
        if since:
            time = datetime.fromtimestamp(since, zone)
            self.failing_since = min(time, self.failing_since or time)


def sum_tallies(tallies: Iterable[Tally]) -> Tally:
    total = Tally()
    for tally in tallies:
        total.add(tally)
    return total
