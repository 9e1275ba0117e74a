"""Statistics: the counts and times that workers write, and fast queries about the queue. Processing does not need them.

    record.py         what a worker counts and writes, by minute
    rollup.py         minutes are merged into 15 minutes, and those into two hours
    histogram.py      histograms of times, and their percentiles
    aggregates.py     what happened in a period
    current.py        waiting tasks, running tasks and workers now
    schedules.py      schedules and topics now, and the rules for what needs attention
    limit_backlog.py  the tasks that wait in lines
    limits.py         limits, their keys and pauses now
    held_problems.py  the rules for held tasks that need attention
    problems.py       what needs attention, the worst first
    overview_data.py  all of these together

The database computes the sums, in statements with a time limit of `LIMIT_SECONDS`.
"""

from django_dhara.database.sql import TooSlow
from django_dhara.stats.aggregates import (
    LIMIT_SECONDS,
    RANGES,
    By,
    History,
    Point,
    Range,
    Tally,
    history,
    series,
    totals,
)
from django_dhara.stats.current import (
    COUNT_LIMIT,
    DEPTH_LIMIT,
    HELD_SECONDS,
    LOST_SECONDS,
    DeadTasks,
    SnapshotHolder,
    StatusCounts,
    Waiting,
    WorkerSeen,
    died,
    holders,
    standing,
    waiting,
    workers,
)
from django_dhara.stats.histogram import BUCKETS, bucket, percentile, upper_bound
from django_dhara.stats.overview_data import Overview, overview
from django_dhara.stats.problems import Facts, Item, attention, in_words
from django_dhara.stats.record import COUNTED, Counts, Event, Recorder, events_of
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
    "By",
    "Counts",
    "DeadTasks",
    "Event",
    "Facts",
    "History",
    "Item",
    "Overview",
    "Point",
    "Range",
    "Recorder",
    "SnapshotHolder",
    "StatusCounts",
    "Tally",
    "TooSlow",
    "Waiting",
    "WorkerSeen",
    "attention",
    "bucket",
    "died",
    "events_of",
    "history",
    "holders",
    "in_words",
    "overview",
    "percentile",
    "roll_up",
    "series",
    "standing",
    "totals",
    "upper_bound",
    "waiting",
    "workers",
]
