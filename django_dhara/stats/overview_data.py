"""Reads all the data for the overview page."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from datetime import datetime
from fnmatch import fnmatchcase
from functools import partial
from typing import Any, TypeVar

from django_dhara.conf import Options
from django_dhara.database import origin, sql, tuning
from django_dhara.database.tuning import TooSlow
from django_dhara.stats import aggregates, current, failures
from django_dhara.stats.aggregates import RANGES, Range
from django_dhara.stats.attention_items import AttentionItem
from django_dhara.stats.catalog import RECENT_HISTORY_SECTION, STATUS_COUNTS_SECTION
from django_dhara.stats.current import WorkerInfo
from django_dhara.stats.held_problems import read_held_summaries
from django_dhara.stats.problems.checks import find_attention_items
from django_dhara.stats.problems.facts import Facts
from django_dhara.stats.problems.functions import find_failures
from django_dhara.stats.schedules import read_schedule_overview
from django_dhara.stats.tally import Tally
from django_dhara.stats.warned import count_recently_warned
from django_dhara.tasks import registry

_Section = TypeVar("_Section")


@dataclass(frozen=True, slots=True)
class Overview(Facts):
    """The statistics for a period, the current state, and the problems that need attention."""

    attention: list[AttentionItem] = field(default_factory=list)
    #: Whether PostgreSQL hides the sessions of other roles. If so, a session that blocks vacuum may go unreported.
    hides_sessions: bool = False
    #: The names of the sections that took too long to load.
    slow: list[str] = field(default_factory=list)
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
    now, options = current.read_time(sql.on(alias)), current.options_of(alias, backend)
    slow: list[str] = []
    read = partial(_read_section, slow, alias)
    past = load_section(slow, "past", lambda: aggregates.history(alias, backend, range_))
    counts = load_section(slow, STATUS_COUNTS_SECTION, lambda: current.count_by_status_and_queue(alias, backend))
    waiting = load_section(slow, "waiting", lambda: current.waiting(alias, backend))
    backends_with_held = {queue.backend for queue in waiting or () if queue.held}
    read_recent = partial(read, RECENT_HISTORY_SECTION, aggregates.read_recent_history, backend, **aggregates.SETTINGS)
    data = Overview(
        now=now,
        range=range_,
        slow=slow,
        past=past,
        status_counts=counts[0] if counts else None,
        running_by_queue=counts[1] if counts else {},
        waiting=waiting,
        workers=load_section(slow, "workers", lambda: current.workers(alias, backend)),
        held_tasks=load_section(slow, "limits", lambda: read_held_summaries(alias, backend, backends_with_held)),
        schedule_overview=read("schedules", read_schedule_overview, backend),
        hides_sessions=bool(read("holders", current.hides_sessions)),
        recent_history=past if range_ == RANGES["5m"] else read_recent(),
        died=read("died", current.count_recently_dead, backend, range_.seconds),
        holders=read("holders", current.find_snapshot_holders),
        overdue=read("leases", _count_overdue_leases, options),
        warned=read("warnings", count_recently_warned, backend, range_.seconds),
        lasting=read("lasting", _read_lasting_failures, options, jit="off"),
        is_copy=read("origin", origin.is_copy),
        is_missing=partial(is_missing, alias),
    )
    functions = {failure.function for failure in find_failures(data)}
    failed_runs = read("errors", failures.read_failed_runs, backend, functions, range_.seconds, jit="off")
    data = replace(data, failed_runs=failed_runs)
    return replace(data, attention=find_attention_items(data))


def _read_section(slow: list[str], alias: str, name: str, read: Callable[..., Any], *args: Any, **settings: str) -> Any:
    """Like `load_section`, for a function that takes `execute` and has no time limit of its own."""

    def load() -> Any:
        with tuning.time_limit(alias, aggregates.LIMIT_SECONDS, **settings) as execute:
            return read(execute, *args)

    return load_section(slow, name, load)


def is_missing(alias: str, backend: str, function: str) -> bool:
    """The backends and functions of other codebases do not count."""
    options = current.options_of(alias, backend).get(backend)
    is_foreign = not options or any(fnmatchcase(function, pattern) for pattern in options.unchecked_functions)
    return not is_foreign and registry.try_resolve(function) is None


def _count_overdue_leases(execute: sql.Execute, backends: Mapping[str, Options]) -> dict[str, tuple[int, float]]:
    return {name: current.count_overdue_leases(execute, name, options) for name, options in backends.items()}


def _read_lasting_failures(execute: sql.Execute, backends: Mapping[str, Options]) -> list[failures.LastingFailures]:
    return [
        group
        for name, options in backends.items()
        for group in failures.read_lasting_failures(execute, name, options.report_after_failures)
    ]


def load_section(slow: list[str], name: str, load: Callable[[], _Section]) -> _Section | None:
    """Return the result of `load`. If it times out, add `name` to `slow` and return None."""
    try:
        return load()
    except TooSlow:
        slow.append(name)
        return None
