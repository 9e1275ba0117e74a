"""Data for the queue pages. All queues in a database are read with a few queries, each with a timeout."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote, unquote

from django.conf import settings
from django.db.models import F

from django_dhara.admin import audit, databases
from django_dhara.database import tuning
from django_dhara.models import Queue
from django_dhara.operate import fleet
from django_dhara.operate.fleet import ActiveCounts
from django_dhara.stats import aggregates, current
from django_dhara.stats.aggregates import LIMIT_SECONDS, RANGES, Point
from django_dhara.stats.current import QueueBacklog, WorkerInfo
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


class Location(NamedTuple):
    """A queue, a topic or a limit, and the database in which to look for it."""

    database: str
    backend: str
    name: str


def locate(key: str, default: str) -> Location | None:
    """Split a key. The database is that of its backend, or `default` if that backend is not in TASKS.

    Return None if the key is malformed or contains a NUL character, which PostgreSQL rejects.
    """
    backend, _colon, name = key.partition(":")
    backend = unquote(backend)
    is_valid = backend and name and "\0" not in backend + name
    return Location(database_for_backend(backend) or default, backend, name) if is_valid else None


@dataclass(slots=True, kw_only=True)
class QueueRow:
    """The data for one queue. If a query times out, the fields that it would have filled keep their defaults."""

    backend: str
    queue: str
    waiting: QueueBacklog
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
    def is_unserved(self) -> bool:
        """Whether the queue has tasks that are ready or held by a limit, but no live worker to run them."""
        has_work = bool(self.waiting.ready or self.held.suspects or self.waiting.in_line)
        return has_work and self.is_known and not self.servers and not self.paused_at

    def needs_attention(self, now: datetime) -> bool:
        return self.is_unserved or self.is_behind(now)

    def is_behind(self, now: datetime) -> bool:
        """Whether a ready task has been waiting for too long, even though the queue has workers."""
        ready_since = self.waiting.ready_since if self.servers and not self.paused_at else None
        return ready_since is not None and (now - ready_since).total_seconds() >= BEHIND_SECONDS


@dataclass(slots=True)
class QueueData:
    """All the queues in one database."""

    database: str
    now: datetime
    rows: list[QueueRow] = field(default_factory=list)
    #: The names of the queries that timed out.
    slow: list[str] = field(default_factory=list)

    @property
    def has_held(self) -> bool:
        return any(row.waiting.shown_as_held for row in self.rows)


def configured_queues(database: str) -> dict[str, Iterable[str]]:
    """Map the alias of each backend that uses this database to that backend's QUEUES setting."""
    names: dict[str, Iterable[str]] = {}
    for backend in (backend for backend, alias in configured_databases() if alias == database):
        queues: Any = settings.TASKS[backend].get("QUEUES", ["default"])
        with suppress(TypeError):  # skip a misconfigured backend; a system check reports the error
            names[backend] = [] if isinstance(queues, str) else [queue for queue in queues if isinstance(queue, str)]
    return names


def database_for_backend(backend: str) -> str | None:
    """Return the database alias of a backend, or None if the backend is not in TASKS."""
    return dict(configured_databases()).get(backend)


def load_queues(database: str, history_of: str | None = None, *, with_history: bool = True) -> QueueData:
    """Load the queues of a database.

    A queue is included if it is listed in TASKS, has unfinished tasks, has ever been paused, or was served by a worker
    in the last day. With `history_of`, only the queue of that name gets its statistics, which are the slowest part.
    """
    data = QueueData(database, databases.now(database))
    queues_by_backend, pause_times = configured_queues(database), _load_pause_times(database)
    waiting = load_section(data.slow, "waiting", lambda: current.waiting(database, None))
    backlogs = {(backlog.backend, backlog.queue): backlog for backlog in waiting or ()}
    running = load_section(data.slow, "running", lambda: _read_with_timeout(database, fleet.count_active_tasks))
    active_counts = running or {}
    recently_served = load_section(data.slow, "day", lambda: _read_with_timeout(database, fleet.recently_served_queues))
    configured = {(backend, queue) for backend, queues in queues_by_backend.items() for queue in queues}
    names = {*backlogs, *active_counts, *pause_times, *(recently_served or ()), *configured}
    series: dict[str, Mapping[str, Sequence[Point]]] = {}
    for backend in {*queues_by_backend, *(backend for backend, _ in names)}:
        read_series = partial(aggregates.series, database, backend, RANGES["1h"], "queue", queue=history_of)
        series[backend] = (load_section(data.slow, "past", read_series) if with_history else None) or {}
        names |= {(backend, queue) for queue in series[backend]}
    workers = load_section(data.slow, "workers", lambda: current.workers(database, None)) or []
    authors = audit.find_authors(Queue, [(make_key(*name), at) for name, at in pause_times.items() if at])
    idle_queues = names - backlogs.keys() - active_counts.keys() - {name for name, at in pause_times.items() if at}
    for backend, queue in sorted(sorted(names, key=lambda name: (name in idle_queues, name))[:MAX_QUEUES]):
        data.rows.append(
            QueueRow(
                backend=backend,
                queue=queue,
                waiting=backlogs.get((backend, queue)) or QueueBacklog(backend, queue),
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
    with tuning.time_limit(database, LIMIT_SECONDS):
        return load(database)


def _load_pause_times(database: str) -> dict[Name, datetime | None]:
    """Map each queue to the time when it was paused, or to None if it has been resumed.

    Queues that have never been paused are omitted.
    """
    rows = Queue.objects.using(database).order_by(F("paused_at").desc(nulls_last=True), "backend", "name")
    return {(row.backend, row.name): row.paused_at for row in rows[:MAX_QUEUES]}


def find_queue(location: Location) -> tuple[QueueData, QueueRow | None]:
    alias, backend, name = location
    queues = load_queues(alias, name)
    return queues, next((row for row in queues.rows if (row.backend, row.queue) == (backend, name)), None)
