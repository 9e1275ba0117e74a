"""Defines `Facts`, the data in which problems are found."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime

from django_dhara.stats import failures, held_problems, schedules
from django_dhara.stats.aggregates import History, Range
from django_dhara.stats.current import (
    DeadTasks,
    QueueBacklog,
    SnapshotHolder,
    StatusCounts,
    WorkerInfo,
)
from django_dhara.stats.warned import WarnedTasks


@dataclass(frozen=True, slots=True)
class Facts:
    """The data to check for problems. A field is None if its data took too long to load."""

    now: datetime
    range: Range
    past: History | None = None
    #: The current number of tasks in each status.
    status_counts: StatusCounts | None = None
    waiting: Sequence[QueueBacklog] | None = None
    workers: Sequence[WorkerInfo] | None = None
    died: Sequence[DeadTasks] | None = None
    holders: Sequence[SnapshotHolder] | None = None
    #: The statistics for the last 5 minutes, which show whether a problem is ongoing.
    recent_history: History | None = None
    schedule_overview: schedules.ScheduleOverview | None = None
    held_tasks: Sequence[held_problems.HeldSummary] | None = None
    #: For each backend, the number of runs that nobody rescues, and the seconds since the first lease expired.
    overdue: Mapping[str, tuple[int, float]] | None = None
    warned: Sequence[WarnedTasks] | None = None
    #: A sample of the failed runs of each function that has many.
    failed_runs: Mapping[str, Sequence[failures.FailedRuns]] | None = None
    lasting: Sequence[failures.LastingFailures] | None = None
    is_copy: bool | None = None
    #: Tells whether this code lacks a function of a backend.
    is_missing: Callable[[str, str], bool] = lambda backend, function: False
    #: How long a ready task may wait, if not for as long as `rules.py` says.
    ready_seconds: float | None = None

    @property
    def served_backends(self) -> set[str]:
        return {worker.backend for worker in self.workers or () if worker.status == "alive"}

    def is_served(self, backend: str, queue: str) -> bool:
        return self.workers is None or any(worker.serves(backend, queue) for worker in self.workers)
