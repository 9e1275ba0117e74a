"""Data for the queue pages. All queues in a database are read with a few queries, each with a timeout."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, TypeVar
from urllib.parse import quote, unquote

from django.conf import settings
from django.db.models import F

from django_dhara import stats
from django_dhara.admin import audit, databases
from django_dhara.database import tuning
from django_dhara.models import Queue
from django_dhara.operate import fleet
from django_dhara.operate.fleet import ActiveCounts
from django_dhara.stats import RANGES, Point, QueueBacklog, Tally, WorkerInfo
from django_dhara.stats.aggregates import sum_tallies
from django_dhara.stats.overview_data import load_section
from django_dhara.stats.rules import BEHIND_SECONDS
from django_dhara.tasks.backends import configured_databases

T = TypeVar("T")

#: A (backend alias, queue name) pair.
Name = tuple[str, str]
#: The maximum number of queues to load and display. If there are more, paused queues take priority and idle queues are
#: left out first.
MAX_QUEUES = 1000
NO_ACTIVE_TASKS = ActiveCounts(0, 0)
#: The number of one-minute data points needed to cover the last five minutes. The current, incomplete minute counts as
#: one of them.
RECENT_POINTS = 6


def make_key(backend: str, queue: str) -> str:
    """Return the key that identifies a queue in URLs and in the admin log, even if the queue has no database row."""
    return f"{quote(backend, safe='')}:{queue}"


def parse_key(key: str) -> Name | None:
    """Split a key into backend and queue.

    Return None if the key is malformed or contains a NUL character, which PostgreSQL rejects.
    """
    backend, colon, queue = key.partition(":")
    backend = unquote(backend)
    return (backend, queue) if colon and backend and queue and "\0" not in backend + queue else None


@dataclass(slots=True, kw_only=True)
class QueueRow:
    """The data for one queue. If a query times out, the fields that it would have filled keep their defaults."""

    backend: str
    queue: str
    waiting: QueueBacklog | None = None
    held: ActiveCounts = NO_ACTIVE_TASKS
    paused_at: datetime | None = None
    #: The user who paused the queue, if it was paused in the admin.
    paused_by: str = ""
    #: The live, healthy workers that serve the queue.
    servers: Sequence[WorkerInfo] = ()
    #: Whether the queue's tasks and workers were read in time.
    is_known: bool = True
    #: Per-minute statistics for the last hour.
    points: Sequence[Point] = ()

    @property
    def key(self) -> str:
        return make_key(self.backend, self.queue)

    @property
    def ready(self) -> int:
        return self.waiting.ready if self.waiting else 0

    @property
    def ready_since(self) -> datetime | None:
        return self.waiting.ready_since if self.waiting else None

    @property
    def is_unserved(self) -> bool:
        """Whether the queue has tasks that are ready or held by a limit, but no live worker to run them."""
        has_limited_tasks = self.waiting and self.waiting.in_line
        has_work = bool(self.ready or self.held.suspects or has_limited_tasks)
        return has_work and self.is_known and not self.servers and not self.paused_at

    def is_behind(self, now: datetime) -> bool:
        """Whether a ready task has been waiting for too long, even though the queue has workers."""
        ready_since = self.ready_since if self.servers and not self.paused_at else None
        return ready_since is not None and (now - ready_since).total_seconds() >= BEHIND_SECONDS

    def recent_totals(self, steps: int = 0) -> tuple[Tally, float]:
        """Return the sum of the most recent data points, and the number of seconds that they cover.

        `steps` is the number of data points to include. By default, all of them are included.
        """
        points = self.points[-steps:]
        return sum_tallies(point.tally for point in points), sum(point.seconds for point in points)


@dataclass(slots=True)
class QueueData:
    """All the queues in one database."""

    database: str
    now: datetime
    rows: list[QueueRow] = field(default_factory=list)
    #: The names of the queries that timed out.
    slow: list[str] = field(default_factory=list)

    @property
    def paused(self) -> list[QueueRow]:
        return [row for row in self.rows if row.paused_at]

    @property
    def unserved(self) -> list[QueueRow]:
        return [row for row in self.rows if row.is_unserved]

    @property
    def has_held(self) -> bool:
        return any(row.waiting and row.waiting.shown_as_held for row in self.rows)

    def find(self, name: Name) -> QueueRow | None:
        return next((row for row in self.rows if (row.backend, row.queue) == name), None)


def configured_queues(database: str) -> dict[str, Iterable[str]]:
    """Map the alias of each backend that uses this database to that backend's QUEUES setting."""
    return {alias: queues for alias, db_alias, queues in _configured_backends() if db_alias == database}


def database_for_backend(backend: str) -> str | None:
    """Return the database alias of a backend, or None if the backend is not in TASKS."""
    return next((db_alias for alias, db_alias, _ in _configured_backends() if alias == backend), None)


def _configured_backends() -> Iterator[tuple[str, str, Sequence[str]]]:
    for alias, database in configured_databases():
        queues: Any = settings.TASKS[alias].get("QUEUES", ["default"])
        with suppress(TypeError):  # skip a misconfigured backend; a system check reports the error
            names = [queue for queue in queues if isinstance(queue, str)] if not isinstance(queues, str) else []
            yield alias, database, names


def load_queues(database: str, history_of: str | None = None, *, with_history: bool = True) -> QueueData:
    """Load the queues of a database.

    A queue is included if it is listed in TASKS, has unfinished tasks, has ever been paused, or was served by a worker
    in the last day. With `history_of`, only the queue of that name gets its statistics, which are the slowest part.
    """
    data = QueueData(database, databases.now(database))
    queues_by_backend, pause_times = configured_queues(database), _load_pause_times(database)
    waiting = load_section(data.slow, "waiting", lambda: stats.waiting(database, None))
    backlogs = {(backlog.backend, backlog.queue): backlog for backlog in waiting or ()}
    running = load_section(data.slow, "running", lambda: _read_with_timeout(database, fleet.count_active_tasks))
    active_counts = running or {}
    recently_served = load_section(data.slow, "day", lambda: _read_with_timeout(database, fleet.recently_served_queues))
    configured = {(backend, queue) for backend, queues in queues_by_backend.items() for queue in queues}
    names = {*backlogs, *active_counts, *pause_times, *(recently_served or ()), *configured}
    series: dict[str, Mapping[str, Sequence[Point]]] = {}
    for backend in {*queues_by_backend, *(backend for backend, _ in names)}:
        read_series = partial(stats.series, database, backend, RANGES["1h"], "queue", queue=history_of)
        series[backend] = (load_section(data.slow, "past", read_series) if with_history else None) or {}
        names |= {(backend, queue) for queue in series[backend]}
    workers = load_section(data.slow, "workers", lambda: stats.workers(database, None)) or []
    authors = audit.find_authors(Queue, [(make_key(*name), at) for name, at in pause_times.items() if at])
    idle_queues = names - backlogs.keys() - active_counts.keys() - {name for name, at in pause_times.items() if at}
    for backend, queue in sorted(sorted(names, key=lambda name: (name in idle_queues, name))[:MAX_QUEUES]):
        data.rows.append(
            QueueRow(
                backend=backend,
                queue=queue,
                waiting=backlogs.get((backend, queue)),
                held=active_counts.get((backend, queue), NO_ACTIVE_TASKS),
                paused_at=pause_times.get((backend, queue)),
                paused_by=authors.get(make_key(backend, queue), ""),
                servers=[
                    worker for worker in workers if worker.serves(backend, queue) and not fleet.is_unhealthy(worker)
                ],
                is_known={"waiting", "running", "workers"}.isdisjoint(data.slow),
                points=series[backend].get(queue, ()),
            )
        )
    return data


def _read_with_timeout(database: str, load: Callable[[str], T]) -> T:
    with tuning.time_limit(database, stats.LIMIT_SECONDS):
        return load(database)


def _load_pause_times(database: str) -> dict[Name, datetime | None]:
    """Map each queue to the time when it was paused, or to None if it has been resumed.

    Queues that have never been paused are omitted.
    """
    rows = Queue.objects.using(database).order_by(F("paused_at").desc(nulls_last=True), "backend", "name")
    return {(row.backend, row.name): row.paused_at for row in rows[:MAX_QUEUES]}


def database_for_key(key: str, default: str) -> str:
    """Return the database of a key's backend, or `default` if that backend is not in TASKS."""
    key_parts = parse_key(key)
    return (database_for_backend(key_parts[0]) if key_parts else None) or default


def find_queue(alias: str, key: str) -> tuple[QueueData, QueueRow | None]:
    key_parts = parse_key(key)
    queues = load_queues(alias, key_parts and key_parts[1])
    return queues, queues.find(key_parts) if key_parts else None
