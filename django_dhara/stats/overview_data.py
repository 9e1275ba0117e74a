"""Reads all the data for the overview page."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from fnmatch import fnmatchcase
from functools import partial
from typing import TypeVar

from django_dhara.database import origin, sql, tuning
from django_dhara.database.tuning import TooSlow
from django_dhara.stats import aggregates, current, failures
from django_dhara.stats.aggregates import RANGES, History, Range, Tally
from django_dhara.stats.attention_items import AttentionItem
from django_dhara.stats.catalog import RECENT_HISTORY_SECTION, STATUS_COUNTS_SECTION
from django_dhara.stats.current import QueueBacklog, StatusCounts, WorkerInfo
from django_dhara.stats.held_problems import HeldSummary, read_held_summaries
from django_dhara.stats.problems.checks import find_attention_items
from django_dhara.stats.problems.facts import Facts
from django_dhara.stats.problems.functions import find_failures
from django_dhara.stats.schedules import ScheduleOverview, read_schedule_overview
from django_dhara.stats.warned import count_recently_warned
from django_dhara.tasks import registry

_Section = TypeVar("_Section")


@dataclass(slots=True)
class Overview:
    """The statistics for a period, the current state, and the problems that need attention.

    A field is None if its data took too long to load.
    """

    now: datetime
    range: Range
    past: History | None = None
    status_counts: StatusCounts | None = None
    waiting: list[QueueBacklog] | None = None
    workers: list[WorkerInfo] | None = None
    schedule_overview: ScheduleOverview | None = None
    attention: list[AttentionItem] = field(default_factory=list)
    #: Whether PostgreSQL hides the sessions of other roles. If so, a session that blocks vacuum may go unreported.
    hides_sessions: bool = False
    #: The names of the sections that took too long to load.
    slow: list[str] = field(default_factory=list)
    held: list[HeldSummary] | None = None
    #: The data in which `attention` was found.
    facts: Facts | None = None
    running_by_queue: Mapping[str, int] = field(default_factory=dict)

    @property
    def alive(self) -> list[WorkerInfo]:
        """The workers that are claiming tasks or draining."""
        return [worker for worker in self.workers or () if worker.lives]

    @property
    def slots(self) -> tuple[int, int]:
        """The number of busy slots and the total number of slots, across all running workers."""
        return sum(worker.busy for worker in self.alive), sum(worker.concurrency for worker in self.alive)

    @property
    def queues(self) -> dict[str, Tally]:
        """The statistics of each queue that has runs in the period or unfinished tasks, the busiest first."""
        names = [*self.running_by_queue, *(backlog.queue for backlog in self.waiting or ())]
        tallies = {name: Tally() for name in names} | (self.past.queues if self.past else {})
        return dict(sorted(tallies.items(), key=lambda pair: (-pair[1].runs, pair[0])))

    @property
    def ready_since(self) -> datetime | None:
        """When the oldest ready task became ready. Paused queues do not count."""
        return min((q.ready_since for q in self.waiting or () if q.ready_since and not q.paused_at), default=None)


def overview(alias: str, backend: str | None, range_: Range) -> Overview:
    """Read the overview. Sections that take longer than `LIMIT_SECONDS` to load are omitted and listed in `slow`.

    Args:
        alias: the database alias.
        backend: include only this backend; None includes all backends in the database.
    """
    now = current.read_time(sql.on(alias))
    data = Overview(now, range_)
    data.past = load_section(data.slow, "past", lambda: aggregates.history(alias, backend, range_))
    counts = load_section(data.slow, STATUS_COUNTS_SECTION, lambda: current.count_by_status_and_queue(alias, backend))
    if counts:
        data.status_counts, data.running_by_queue = counts
    data.waiting = load_section(data.slow, "waiting", lambda: current.waiting(alias, backend))
    data.workers = load_section(data.slow, "workers", lambda: current.workers(alias, backend))
    backends_with_held = {queue.backend for queue in data.waiting or () if queue.held}
    data.held = load_section(data.slow, "limits", lambda: read_held_summaries(alias, backend, backends_with_held))
    data.schedule_overview = load_section(data.slow, "schedules", lambda: _read_schedules(alias, backend))
    dead_tasks = load_section(data.slow, "died", lambda: current.count_recently_dead(alias, backend, range_.seconds))
    holders = load_section(data.slow, "holders", lambda: current.find_snapshot_holders(alias))
    data.hides_sessions = bool(load_section(data.slow, "holders", lambda: current.hides_sessions(alias)))
    recent_history = data.past
    if range_ != RANGES["5m"]:
        recent_history = load_section(data.slow, RECENT_HISTORY_SECTION, lambda: _read_recent_history(alias, backend))
    overdue = load_section(data.slow, "leases", lambda: current.overdue_leases(alias, backend))
    warned = load_section(data.slow, "warnings", lambda: count_recently_warned(alias, backend, range_.seconds))
    current_state = (data.status_counts, data.waiting, data.workers, dead_tasks, holders)
    facts = Facts(
        now, range_, data.past, *current_state, recent_history, data.schedule_overview, data.held, overdue, warned
    )
    failed_runs = load_section(data.slow, "errors", lambda: _read_failed_runs(alias, backend, facts))
    lasting = load_section(data.slow, "lasting", lambda: _read_lasting_failures(alias, backend))
    is_copy = load_section(data.slow, "origin", lambda: _is_copy(alias))
    data.facts = replace(
        facts, failed_runs=failed_runs, lasting=lasting, is_copy=is_copy, is_missing=partial(is_missing, alias)
    )
    data.attention = find_attention_items(data.facts)
    return data


def _read_schedules(alias: str, backend: str | None) -> ScheduleOverview:
    with tuning.time_limit(alias, aggregates.LIMIT_SECONDS) as execute:
        return read_schedule_overview(execute, backend)


def _read_recent_history(alias: str, backend: str | None) -> History:
    with tuning.time_limit(alias, aggregates.LIMIT_SECONDS, **aggregates.SETTINGS) as execute:
        return aggregates.read_recent_history(execute, backend)


def _is_copy(alias: str) -> bool:
    with tuning.time_limit(alias, aggregates.LIMIT_SECONDS) as execute:
        return origin.is_copy(execute)


def is_missing(alias: str, backend: str, function: str) -> bool:
    """The backends and functions of other codebases do not count."""
    options = current.options_of(alias, backend).get(backend)
    is_foreign = not options or any(fnmatchcase(function, pattern) for pattern in options.unchecked_functions)
    return not is_foreign and registry.try_resolve(function) is None


def _read_failed_runs(alias: str, backend: str | None, facts: Facts) -> dict[str, list[failures.FailedRuns]]:
    if not (functions := {failure.function for failure in find_failures(facts)}):
        return {}
    with tuning.time_limit(alias, aggregates.LIMIT_SECONDS, jit="off") as execute:
        return failures.read_failed_runs(execute, backend, functions, facts.range.seconds)


def _read_lasting_failures(alias: str, backend: str | None) -> list[failures.LastingFailures]:
    with tuning.time_limit(alias, aggregates.LIMIT_SECONDS, jit="off") as execute:
        return [
            group
            for name, options in current.options_of(alias, backend).items()
            for group in failures.read_lasting_failures(execute, name, options.report_after_failures)
        ]


def load_section(slow: list[str], name: str, load: Callable[[], _Section]) -> _Section | None:
    """Return the result of `load`. If it times out, add `name` to `slow` and return None."""
    try:
        return load()
    except TooSlow:
        slow.append(name)
        return None
