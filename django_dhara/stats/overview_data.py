"""All data of the overview page, read at once."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from datetime import datetime
from typing import TypeVar

from django_dhara.database import sql
from django_dhara.database.sql import TooSlow
from django_dhara.stats import aggregates, current, problems
from django_dhara.stats.aggregates import RANGES, History, Range
from django_dhara.stats.current import QueueBacklog, StatusCounts, WorkerInfo
from django_dhara.stats.held_problems import HeldSummary, read_held_summaries
from django_dhara.stats.problems import AttentionItem, Facts
from django_dhara.stats.schedules import ScheduleOverview, read_schedule_overview

_Part = TypeVar("_Part")


@dataclass(slots=True)
class Overview:
    """What happened in a period, the current state, and what needs attention. None means that reading took too long."""

    now: datetime
    range: Range
    past: History | None = None
    standing: StatusCounts | None = None
    waiting: list[QueueBacklog] | None = None
    workers: list[WorkerInfo] | None = None
    agenda: ScheduleOverview | None = None
    attention: list[AttentionItem] = field(default_factory=list)
    #: Whether sessions of other roles are hidden, so that an old snapshot may go unnoticed.
    hides_sessions: bool = False
    #: Names of the parts that took too long.
    slow: list[str] = field(default_factory=list)
    held: list[HeldSummary] | None = None

    @property
    def alive(self) -> list[WorkerInfo]:
        """Workers that claim tasks, or are draining."""
        return [worker for worker in self.workers or () if worker.lives]

    @property
    def slots(self) -> tuple[int, int]:
        """The slots in use, and all slots, of running workers."""
        return sum(worker.busy for worker in self.alive), sum(worker.concurrency for worker in self.alive)

    @property
    def ready_since(self) -> datetime | None:
        """When the oldest ready task became ready. Paused queues do not count."""
        return min((q.ready_since for q in self.waiting or () if q.ready_since and not q.paused_at), default=None)


def overview(alias: str, backend: str | None, range_: Range) -> Overview:
    """Read all parts. Those that take longer than `LIMIT_SECONDS` are left out and named in `slow`.

    Args:
        alias: the database.
        backend: include only this backend; None for all in the database.
    """
    [[now]] = sql.on(alias)("/* dhara:stats_time */ SELECT statement_timestamp()", {})
    found = Overview(now, range_)
    found.past = _read_unless_slow(found, "past", lambda: aggregates.history(alias, backend, range_))
    found.standing = _read_unless_slow(found, "standing", lambda: current.standing(alias, backend))
    found.waiting = _read_unless_slow(found, "waiting", lambda: current.waiting(alias, backend))
    found.workers = _read_unless_slow(found, "workers", lambda: current.workers(alias, backend))
    found.agenda = _read_unless_slow(found, "schedules", lambda: read_schedule_overview(alias, backend))
    holding = {queue.backend for queue in found.waiting or () if queue.held}
    found.held = _read_unless_slow(found, "limits", lambda: read_held_summaries(alias, backend, holding))
    died = _read_unless_slow(found, "died", lambda: current.count_recently_dead(alias, backend, range_.seconds))
    holders = _read_unless_slow(found, "holders", lambda: current.find_snapshot_holders(alias))
    found.hides_sessions = bool(_read_unless_slow(found, "holders", lambda: current.hides_sessions(alias)))
    shortest = range_ == RANGES["5m"]
    lately = (
        found.past
        if shortest
        else _read_unless_slow(found, "lately", lambda: aggregates.history(alias, backend, RANGES["5m"]))
    )
    current_state = (found.standing, found.waiting, found.workers)
    facts = Facts(now, range_, found.past, *current_state, died, holders, lately, found.agenda, found.held)
    found.attention = problems.find_attention_items(facts)
    return found


def _read_unless_slow(found: Overview, name: str, read: Callable[[], _Part]) -> _Part | None:
    try:
        return read()
    except TooSlow:
        found.slow.append(name)
        return None
