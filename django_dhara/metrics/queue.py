"""Metrics for queues, workers and tables, read from the database. Every web process reports the same values, so
aggregate them with max rather than sum: `max without (instance) (dhara_queue_tasks)`.

Collecting the metrics runs a few queries, each with a two-second timeout. A process collects them at most once every
five seconds, on one thread at a time. If a query times out, its metrics are omitted and `dhara_look_failed` is 1.

Server-side timeouts do not help if the server does not respond at all. So each collection first connects to all
databases in parallel, with a client-side timeout, and then skips those that did not respond.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from time import monotonic

from django.core.exceptions import ImproperlyConfigured
from django.db import Error, ProgrammingError, connections
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from django_dhara.backend import DharaBackend
from django_dhara.database import sql, tuning
from django_dhara.database.session import Disconnected, Session
from django_dhara.database.tuning import TooSlow
from django_dhara.metrics import held
from django_dhara.metrics.families import gauge
from django_dhara.stats import current, schedules, survey
from django_dhara.stats.current import COUNT_LIMIT, DEPTH_LIMIT, HELD_SECONDS
from django_dhara.stats.failures import read_lasting_failures
from django_dhara.stats.held_problems import read_held_summaries
from django_dhara.steps import waiting
from django_dhara.telemetry import counters, log_lines

#: How long collected metrics are cached, unless an old snapshot makes collecting them slow.
CACHE_SECONDS = 5.0
#: The time limit for each SQL statement.
STATEMENT_SECONDS = 2.0
#: How long to wait for a database to respond to a new connection.
PROBE_TIMEOUT_SECONDS = 2.0
#: How many waiting tasks of each kind are counted. Each of them costs a lookup in the task table.
MAX_WAITING = 1000

_STATUSES = ("ready", "scheduled", "retries", "awaiting", "in_line")

Values = dict[tuple[str, ...], float]


class QueueFamilies(Collector):
    """Collects the metrics that are read from the databases of these backends.

    Args:
        backends: a callable that returns the backends. It is called for each collection, because settings may change.
    """

    def __init__(self, backends: Callable[[], list[DharaBackend]], clock: Callable[[], float] = monotonic) -> None:
        self._backends, self._clock = backends, clock
        self._lock = threading.Lock()
        self._metrics: list[Metric] = []
        self._expires_at = float("-inf")

    def collect(self) -> Iterable[Metric]:
        with self._lock:
            if (started_at := self._clock()) >= self._expires_at:
                scrape = Scrape(self._backends())
                self._metrics = list(scrape.families())
                pause = survey.pause_after(self._clock() - started_at) if scrape.has_survey else 0.0
                self._expires_at = self._clock() + max(CACHE_SECONDS, pause)
            return self._metrics


class Scrape:
    """Collects the database metrics once. If one group of metrics fails, the others are still reported."""

    def __init__(self, backends: list[DharaBackend]) -> None:
        self._backends = backends
        self._values: dict[str, Values] = {name: {} for name in _GAUGES}
        self._failed: Values = {}
        #: The exception for each database that cannot be reached, by alias.
        self._unreachable: dict[str, Exception] = {}
        #: The aliases of the databases whose tables are too old. They report only that the part "migrations" failed.
        self._unmigrated: set[str] = set()
        #: Whether an old snapshot makes scans slow in any of the databases.
        self.has_survey = False

    def families(self) -> Iterator[Metric]:
        aliases = list(dict.fromkeys(backend.settings.database for backend in self._backends))
        self._unreachable = find_unreachable_databases(aliases)
        for alias in aliases:
            self._try_collect(alias, "migrations", partial(self._check_migrations, alias))
        for backend in self._backends:
            alias = backend.settings.database
            self._try_collect(alias, f"tasks of {backend.alias}", partial(self._collect_tasks, backend))
            self._try_collect(alias, f"queues of {backend.alias}", partial(self._collect_queues, backend))
            self._try_collect(alias, f"workers of {backend.alias}", partial(self._collect_workers, backend))
            self._try_collect(alias, f"schedules of {backend.alias}", partial(self._collect_schedules, backend))
            self._try_collect(alias, f"limits of {backend.alias}", partial(self._collect_limits, backend))
            self._try_collect(alias, f"waits of {backend.alias}", partial(self._collect_waits, backend))
        for alias in aliases:
            self._try_collect(alias, "tables", partial(self._collect_tables, alias))
        for name, (text, labels) in _GAUGES.items():
            yield gauge(name, text, labels, self._values[name])
        text = "1 if this group of metrics is missing because its query failed or timed out."
        yield gauge("dhara_look_failed", text, ("database", "part"), self._failed)

    def _try_collect(self, alias: str, part: str, collect: Callable[[], None]) -> None:
        if alias in self._unmigrated:
            return
        try:
            if alias in self._unreachable:
                raise self._unreachable[alias]
            collect()
            self._failed[alias, part] = 0
        except (TooSlow, Error, Disconnected) as error:
            if isinstance(error, Error) and connections[alias].connection is None:
                self._unreachable[alias] = error
            self._failed[alias, part] = 1
            log_lines.METRICS_FAILED.log_throttled((alias, part), part=part, database=alias, reason=error)

    def _check_migrations(self, alias: str) -> None:
        with tuning.time_limit(alias, STATEMENT_SECONDS) as execute:
            problem = current.find_migration_problem(execute, alias)
            self.has_survey |= not problem and survey.read(execute) is not None
        if problem:
            self._unmigrated.add(alias)
            raise ProgrammingError(problem)

    def _collect_tasks(self, backend: DharaBackend) -> None:
        for status, number in current.count_by_status(backend.settings.database, backend.alias)._asdict().items():
            self._values["dhara_tasks"][backend.alias, status] = number

    def _collect_queues(self, backend: DharaBackend) -> None:
        now = current.read_time(sql.on(backend.settings.database))
        for backlog in current.waiting(backend.settings.database, backend.alias):
            labels = backend.alias, backlog.queue
            tasks = self._values["dhara_queue_tasks"]
            if len(tasks) >= len(_STATUSES) * counters.max_series:
                labels = backend.alias, counters.OTHER
            for status in _STATUSES:
                tasks[*labels, status] = tasks.get((*labels, status), 0) + getattr(backlog, status)
            age = (now - backlog.ready_since).total_seconds() if backlog.ready_since else 0.0
            ages = self._values["dhara_queue_oldest_ready_seconds"]
            ages[labels] = max(ages.get(labels, 0.0), age)
            if backlog.collected.number:
                collected = self._values["dhara_queue_collected_values"]
                collected[labels] = collected.get(labels, 0) + backlog.collected.number
            paused_values = self._values["dhara_queue_paused"]
            paused_values[labels] = max(paused_values.get(labels, 0), backlog.paused_at is not None)

    def _collect_workers(self, backend: DharaBackend) -> None:
        workers = current.workers(backend.settings.database, backend.alias)
        for status in ("alive", "draining", "late", "lost"):
            self._values["dhara_workers"][backend.alias, status] = sum(worker.status == status for worker in workers)
        live_workers = [worker for worker in workers if worker.lives]
        self._values["dhara_slots"][backend.alias, "all"] = sum(worker.concurrency for worker in live_workers)
        self._values["dhara_slots"][backend.alias, "busy"] = sum(worker.busy for worker in live_workers)

    def _collect_schedules(self, backend: DharaBackend) -> None:
        database, backend_alias = backend.settings.database, backend.alias
        with tuning.time_limit(database, STATEMENT_SECONDS) as execute:
            counts = schedules.count_schedules(execute, backend_alias)
        for status in ("active", "late", "paused", "ended"):
            self._values["dhara_schedules"][backend_alias, status] = getattr(counts, status)
        self._values["dhara_schedule_late_seconds"][(backend_alias,)] = counts.late_seconds
        self._values["dhara_schedule_skipped_slots"][(backend_alias,)] = counts.skipped

    def _collect_limits(self, backend: DharaBackend) -> None:
        for summary in read_held_summaries(backend.settings.database, backend.alias):
            for name, labels, value in held.iter_samples(summary, current.read_time(sql.on(backend.settings.database))):
                self._values[name][backend.alias, *labels] = value

    def _collect_waits(self, backend: DharaBackend) -> None:
        """Count the durable tasks that wait, and the tasks that keep waiting for a retry."""
        with tuning.time_limit(backend.settings.database, STATEMENT_SECONDS, jit="off") as execute:
            counts = waiting.count_by_kind(execute, backend.alias, most=MAX_WAITING)
            groups = read_lasting_failures(execute, backend.alias, backend.settings.report_after_failures)
        failing = self._values["dhara_tasks_failing"]
        for group in groups:
            failing[backend.alias, group.function] = failing.get((backend.alias, group.function), 0) + group.number
        for kind, number in counts.items():
            self._values["dhara_tasks_waiting"][backend.alias, kind.lower()] = number

    def _collect_tables(self, alias: str) -> None:
        with tuning.time_limit(alias, STATEMENT_SECONDS) as execute:
            rows = execute(_TABLE_METRICS_SQL, {})
        for name, label, value in rows:
            self._values[name][(alias, label) if label else (alias,)] = float(value)


def find_unreachable_databases(aliases: list[str]) -> dict[str, Exception]:
    """Return the exception for each database that does not respond within `PROBE_TIMEOUT_SECONDS`, by alias."""
    if not aliases:
        return {}
    with ThreadPoolExecutor(len(aliases), "dhara-metrics") as executor:
        return {alias: error for alias, error in zip(aliases, executor.map(_probe, aliases), strict=True) if error}


def _probe(alias: str) -> Disconnected | None:
    """Try to connect to the database. Return the exception if it does not respond, and None otherwise.

    Other errors are ignored here. Django's existing connection may still work, and will report the error if it does
    not.
    """
    session = Session(alias, "dhara metrics", deadline_seconds=PROBE_TIMEOUT_SECONDS)
    try:
        session.open()
    except Disconnected as error:
        return error if error.is_silence else None
    except ImproperlyConfigured:
        return None
    finally:
        session.close()
    return None


#: The help text and the label names of each gauge that is read from the database.
_GAUGES: dict[str, tuple[str, tuple[str, ...]]] = {
    "dhara_tasks": (
        f"Tasks by status, capped at {COUNT_LIMIT}. Suspects are tasks that were running when a worker died.",
        ("backend", "status"),
    ),
    "dhara_tasks_failing": ("Unfinished tasks that keep failing, if there are any.", ("backend", "function")),
    "dhara_tasks_waiting": (
        f"Durable tasks by what they wait for (a message, a sleep or a call), capped at {MAX_WAITING} per kind.",
        ("backend", "kind"),
    ),
    "dhara_queue_tasks": (
        f"Waiting tasks per queue, capped at {DEPTH_LIMIT} per priority. The scheduled count includes retries.",
        ("backend", "queue", "status"),
    ),
    "dhara_queue_oldest_ready_seconds": ("How long the oldest ready task has been waiting.", ("backend", "queue")),
    "dhara_queue_collected_values": ("Collected values that are not in a task yet, if any.", ("backend", "queue")),
    "dhara_queue_paused": ("1 if the queue is paused, otherwise 0.", ("backend", "queue")),
    "dhara_workers": (
        "Workers by status. A worker is late if its last heartbeat is older than its lease.",
        ("backend", "status"),
    ),
    "dhara_slots": (
        "The capacity of all workers for synchronous functions: how many can run at once, and how many are running.",
        ("backend", "status"),
    ),
    "dhara_schedules": (
        "Schedules by status. A schedule is late if a run is due but no worker has enqueued it.",
        ("backend", "status"),
    ),
    "dhara_schedule_late_seconds": ("How late the most overdue schedule is, in seconds.", ("backend",)),
    "dhara_schedule_skipped_slots": (
        "The highest number of consecutive runs that a schedule has skipped.",
        ("backend",),
    ),
    **held.GAUGES,
    "dhara_table_rows": (
        "Live and dead (not yet vacuumed) rows in the task table, as estimated by PostgreSQL.",
        ("database", "kind"),
    ),
    "dhara_table_bytes": (
        "Size of the task table, and of the index that is used to claim tasks.",
        ("database", "part"),
    ),
    "dhara_vacuum_age_seconds": ("Time since the task table was last vacuumed.", ("database",)),
    "dhara_oldest_snapshot_seconds": (
        "Age of the oldest transaction in this database. Vacuum cannot remove rows still visible to it.",
        ("database",),
    ),
}

#: Unknown values are omitted rather than reported as 0. The index is looked up by name, so its size is unknown if it
#: was partitioned or renamed. Row counts are unknown if `track_counts` is off. The age of the oldest transaction is
#: unknown if some sessions are hidden from this database user, unless a visible transaction is already older than
#: `HELD_SECONDS`.
_TABLE_METRICS_SQL = f"""/* dhara:metrics_tables */
SELECT 'dhara_table_rows', kind, n FROM pg_stat_user_tables
CROSS JOIN LATERAL (VALUES ('live', n_live_tup), ('dead', n_dead_tup)) AS tuple(kind, n)
WHERE relid = 'dhara_task'::regclass AND current_setting('track_counts')::bool
UNION ALL
SELECT 'dhara_table_bytes', 'table', pg_table_size('dhara_task')
UNION ALL
SELECT 'dhara_table_bytes', 'ready index', pg_relation_size(to_regclass('dhara_task_ready'))
WHERE to_regclass('dhara_task_ready') IS NOT NULL  -- the doctor reports a dropped index
UNION ALL
SELECT 'dhara_vacuum_age_seconds', NULL,
       extract(epoch FROM statement_timestamp() - greatest(last_vacuum, last_autovacuum))
FROM pg_stat_user_tables
WHERE relid = 'dhara_task'::regclass AND greatest(last_vacuum, last_autovacuum) IS NOT NULL
UNION ALL
SELECT 'dhara_oldest_snapshot_seconds', NULL, seconds FROM (
    SELECT coalesce(extract(epoch FROM statement_timestamp() - min(since)), 0) AS seconds
    FROM ({current.SNAPSHOTS}) AS holder) AS oldest
WHERE NOT ({current.HAS_HIDDEN_SESSIONS}) OR seconds > {HELD_SECONDS}
"""
