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
    GroupBy,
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
    QueueBacklog,
    SnapshotHolder,
    StatusCounts,
    WorkerInfo,
    count_recently_dead,
    find_snapshot_holders,
    standing,
    waiting,
    workers,
)
from django_dhara.stats.histogram import BUCKETS, bucket, percentile, upper_bound
from django_dhara.stats.overview_data import Overview, overview
from django_dhara.stats.problems import AttentionItem, Facts, describe_range, find_attention_items
from django_dhara.stats.record import COUNTED, Counts, Event, Recorder, events_for_run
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
    "DeadTasks",
    "Event",
    "Facts",
    "GroupBy",
    "History",
    "Overview",
    "Point",
    "QueueBacklog",
    "Range",
    "Recorder",
    "SnapshotHolder",
    "StatusCounts",
    "Tally",
    "TooSlow",
    "WorkerInfo",
    "bucket",
    "count_recently_dead",
    "describe_range",
    "events_for_run",
    "find_attention_items",
    "find_snapshot_holders",
    "history",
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
