"""Records statistics about runs, and provides fast queries about the queue.

Tasks are processed normally even if statistics are unavailable. The overview, the doctor, the health check and the
metrics take every fact and threshold that they share from this package.

    record.py           counts each worker's runs and saves them by minute
    rollup.py           merges old rows into 15-minute rows, and later into two-hour rows
    histogram.py        histograms of durations, and their percentiles
    tally.py            the sums of a number of runs
    summaries.py        stores the sums of past periods
    aggregates.py       run statistics for a period
    current.py          the current state of tasks, workers and snapshots
    collected.py        the collected values that are not in a task yet
    survey.py           where to find those tasks under an old snapshot
    rules.py            the thresholds for queues, failing functions and leases
    schedules.py        the current state of schedules and topics, and their problems
    limit_backlog.py    the tasks that are held back by limits
    limits.py           the current state of limits, their keys and pauses
    held_problems.py    the rules for held tasks that need attention
    throttled.py        the functions that keep being throttled, and complete nothing
    breakers.py         the breakers that need attention, and the failures that they account for
    warned.py           the tasks that have recently got a warning
    failures.py         the errors of failed runs, and which of those runs count
    recovery.py         whether a failing function has recovered
    endings.py          how a problem has ended
    catalog.py          one record for each kind of problem
    problems/           the problems that need attention, most severe first
    attention_items.py  the class that represents one of these problems
    overview_data.py    combines all of the above for the overview page

The database computes the sums, in statements with a time limit of `LIMIT_SECONDS`.
"""

from typing import TYPE_CHECKING

from django_dhara.database.tuning import TooSlow
from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.stats.aggregates import (
        LIMIT_SECONDS,
        RANGES,
        History,
        Point,
        Range,
        Tally,
        history,
        series,
        totals,
    )
    from django_dhara.stats.attention_items import AttentionItem
    from django_dhara.stats.current import (
        COUNT_LIMIT,
        DEPTH_LIMIT,
        HELD_SECONDS,
        LOST_SECONDS,
        QueueBacklog,
        StatusCounts,
        WorkerInfo,
        count_by_status,
        waiting,
        workers,
    )
    from django_dhara.stats.histogram import BUCKETS, bucket, percentile, upper_bound
    from django_dhara.stats.overview_data import Overview, overview
    from django_dhara.stats.problems.phrases import describe_range
    from django_dhara.stats.record import COUNTED, Counts, Event, Recorder, events_for_ending
    from django_dhara.stats.rollup import roll_up

__all__ = [
    "BUCKETS",
    "COUNTED",
    "COUNT_LIMIT",
    "DEPTH_LIMIT",
    "HELD_SECONDS",
    "LIMIT_SECONDS",
    "LOST_SECONDS",
    "RANGES",
    "AttentionItem",
    "Counts",
    "Event",
    "History",
    "Overview",
    "Point",
    "QueueBacklog",
    "Range",
    "Recorder",
    "StatusCounts",
    "Tally",
    "TooSlow",
    "WorkerInfo",
    "bucket",
    "count_by_status",
    "describe_range",
    "events_for_ending",
    "history",
    "overview",
    "percentile",
    "roll_up",
    "series",
    "totals",
    "upper_bound",
    "waiting",
    "workers",
]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(
        __name__,
        {
            "aggregates": "LIMIT_SECONDS RANGES History Point Range Tally history series totals",
            "attention_items": "AttentionItem",
            "current": "COUNT_LIMIT DEPTH_LIMIT HELD_SECONDS LOST_SECONDS QueueBacklog "
            "StatusCounts WorkerInfo count_by_status waiting workers",
            "histogram": "BUCKETS bucket percentile upper_bound",
            "overview_data": "Overview overview",
            "problems.phrases": "describe_range",
            "record": "COUNTED Counts Event Recorder events_for_ending",
            "rollup": "roll_up",
        },
    )
