"""Statistics: the counts and times that workers write, and fast queries about the queue. Processing does not need them.

record.py       what a worker counts and writes, by minute
rollup.py       minutes are merged into 15 minutes, and those into two hours
histogram.py    histograms of times, and their percentiles
past.py         what happened in a period
present.py      waiting tasks, running tasks and workers now
schedules.py    schedules and topics now, and the rules for what needs attention
backlog.py      the tasks that wait in lines
limits.py       limits, their keys and pauses now
held.py         the rules for held tasks that need attention
trouble.py      what needs attention, the worst first
glance.py       all of these together

The server does the adding up, in statements with a time limit of `LIMIT_SECONDS`.
"""

from django_dhara.database.sql import TooSlow
from django_dhara.stats.glance import Overview, overview
from django_dhara.stats.histogram import BUCKETS, bucket, percentile, upper_bound
from django_dhara.stats.past import LIMIT_SECONDS, RANGES, By, History, Point, Range, Tally, history, series, totals
from django_dhara.stats.present import (
    COUNT_LIMIT,
    DEPTH_LIMIT,
    HELD_SECONDS,
    LOST_SECONDS,
    Died,
    Holder,
    Standing,
    Waiting,
    WorkerSeen,
    died,
    holders,
    standing,
    waiting,
    workers,
)
from django_dhara.stats.record import COUNTED, Counts, Event, Recorder, events_of
from django_dhara.stats.rollup import roll_up
from django_dhara.stats.trouble import Facts, Item, attention, in_words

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
    "Died",
    "Event",
    "Facts",
    "History",
    "Holder",
    "Item",
    "Overview",
    "Point",
    "Range",
    "Recorder",
    "Standing",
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
