"""Reads the current state of tasks, queues and workers.

In this module, a *lane* is a combination of a queue and a priority.

The doctor and `dhara_health` do not use Django's connection, which may be unavailable during an incident. So this
module offers the facts that they need as functions that take `execute`, or as SQL to select from.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Any, Literal, NamedTuple
from uuid import UUID

from django.conf import settings
from django.db.models import Count

from django_dhara.conf import Options, read_options
from django_dhara.database import fragments, sql, tuning
from django_dhara.database.fragments import skip_scan
from django_dhara.database.schema import missing_migrations
from django_dhara.models import AWAITING, FIRST_KEY, IN_LINE, REJOINED, SUSPECTED, WAITING, Task, TaskQuerySet
from django_dhara.models.tasks import IS_UNRESOLVED
from django_dhara.operate import fleet
from django_dhara.search.sources import USE_INDEXES
from django_dhara.search.state_words import NOT_DUE, SHOWN_STATE, Pending
from django_dhara.stats import rules, survey
from django_dhara.stats.aggregates import LIMIT_SECONDS
from django_dhara.stats.collected import CollectedValues, count_collected
from django_dhara.stats.survey import KNOWN_LANES, LANES_CTE, SURVEYED_LANES_CTE, Survey
from django_dhara.tasks.backends import configured_databases

#: Task counts are capped at this number, so that counting stays fast on large tables. The admin shows a capped count as
#: "10,000+".
COUNT_LIMIT = 10_000
#: `DEPTH_LIMIT` is the maximum number of tasks to count for each combination of queue and priority. `LANES` is the
#: maximum number of combinations to count. The combinations with the earliest due tasks are counted first.
DEPTH_LIMIT, LANES = 2_000, 1_000
#: At most `WORKERS` workers are read, running ones first. A lost worker remains listed for `LOST_SECONDS`.
WORKERS, LOST_SECONDS = 10_000, 3600
#: The value of the admin's status filter for recently lost workers. The links in alerts contain it.
RECENTLY_LOST = "lost_lately"
#: The maximum number of dead tasks to read, across all backends.
MAX_DEAD_TASKS = 50_000
#: The maximum number of tasks with unmet dependencies to read, oldest first. It applies across all backends and queues,
#: because the index on these tasks includes neither column.
MAX_AWAITING = 20_000


def read_time(execute: sql.Execute) -> datetime:
    """Return the database's time. Ages are measured against it, because this machine's clock may differ."""
    now: datetime = execute("/* dhara:stats_time */ SELECT statement_timestamp()", {})[0][0]
    return now


def find_migration_problem(execute: sql.Execute, alias: str) -> str | None:
    """If the tables are too old for this version, return the missing migrations and the command that applies them."""
    names = missing_migrations(execute)
    listed = ", ".join(names) if len(names) <= 3 else f"{names[0]} and {len(names) - 1} more"
    return f"missing: {listed}; run `manage.py migrate --database {alias}`" if names else None


class StatusCounts(NamedTuple):
    """The number of tasks in each status. Each count is capped at `COUNT_LIMIT`."""

    ready: int
    scheduled: int
    running: int
    suspects: int
    dead: int
    #: `awaiting` counts the HELD tasks that wait for other tasks. `in_line` counts the HELD tasks that are held back by
    #: a limit or a paused function.
    awaiting: int = 0
    in_line: int = 0


def ready_search(counts: StatusCounts | None) -> str:
    """Return the term that a list of ready tasks needs to agree with the counts, which leave out suspects."""
    return "-is:suspect" if counts and counts.suspects else ""


def count_by_status(alias: str, backend: str | None) -> StatusCounts:
    """Count the tasks by status.

    Args:
        alias: the database alias.
        backend: include only this backend; None includes all backends in the database.

    Raises:
        TooSlow: one of the counts takes longer than `LIMIT_SECONDS`.
    """
    return count_by_status_and_queue(alias, backend)[0]


def count_by_status_and_queue(alias: str, backend: str | None) -> tuple[StatusCounts, Counter[str]]:
    """Also return the number of running tasks in each queue, unless the counts come from a survey."""
    tasks: TaskQuerySet = Task.objects.using(alias)
    tasks = tasks if backend is None else tasks.filter(backend=backend)
    with tuning.time_limit(alias, LIMIT_SECONDS) as execute:
        queues = Counter[str]()
        if found := survey.read(execute):
            ready, scheduled, running = _count_from_survey(alias, backend, found)
        else:
            ready, scheduled = _capped_count(tasks.ready().trusted()), _capped_count(tasks.scheduled().trusted())
            queues.update(tasks.running().order_by().values_list("queue", flat=True)[:COUNT_LIMIT])
            running = queues.total()
        awaiting = execute(_AWAITING, {"backend": backend, "most": MAX_AWAITING})
        counts = StatusCounts(
            ready=ready,
            scheduled=scheduled,
            running=running,
            suspects=_capped_count(tasks.pending().suspects()),
            dead=_capped_count(tasks.dead_letters().filter(finished_at__isnull=False)),
            awaiting=min(sum(row[2] for row in awaiting), COUNT_LIMIT),
            in_line=tasks.in_line().order_by("backend", "queue").values("id")[:COUNT_LIMIT].count(),
        )
    return counts, queues


def _capped_count(tasks: TaskQuerySet) -> int:
    return tasks.order_by().values("id")[:COUNT_LIMIT].count()


_COUNT_IN_LANES = f"""(SELECT count(*) FROM (SELECT FROM lane CROSS JOIN LATERAL (
    SELECT FROM dhara_task WHERE {WAITING} AND (backend, queue, priority) = (lane.backend, lane.queue, lane.priority)
      AND run_at >= lane.run_at AND run_at {{}} statement_timestamp()
    ORDER BY backend, queue, priority, run_at LIMIT {COUNT_LIMIT}) AS task LIMIT {COUNT_LIMIT}) AS few)"""
_SURVEYED_COUNTS = f"""/* dhara:stats_surveyed */
WITH {SURVEYED_LANES_CTE} SELECT {_COUNT_IN_LANES.format("<=")}, {_COUNT_IN_LANES.format(">")}"""


def _count_from_survey(alias: str, backend: str | None, found: Survey) -> tuple[int, int, int]:
    """Count the ready, the scheduled and the running tasks."""
    with tuning.time_limit(alias, LIMIT_SECONDS, **USE_INDEXES) as execute:
        [(ready, scheduled)] = execute(_SURVEYED_COUNTS, {"backend": backend, "lanes": found.lanes})
    running = sum(worker.running for worker in workers(alias, backend) if worker.lives)
    return ready, scheduled, min(running, COUNT_LIMIT)


class QueueBacklog(NamedTuple):
    """The waiting tasks of a queue. Empty queues are left out, unless they are paused.

    Each count is capped at `DEPTH_LIMIT` per priority. `is_capped` is true if a count reached that cap.
    """

    backend: str
    queue: str
    ready: int = 0
    scheduled: int = 0
    #: The number of scheduled tasks that have failed before, and are not asleep.
    retries: int = 0
    is_capped: bool = False
    #: When the oldest ready task became ready.
    ready_since: datetime | None = None
    #: When the next retry is due.
    next_retry: datetime | None = None
    paused_at: datetime | None = None
    #: `awaiting` counts the HELD tasks with unmet dependencies. `in_line` counts the HELD tasks that are held back by a
    #: limit or a paused function. `in_line` is capped at `DEPTH_LIMIT`. `awaiting` is capped at `MAX_AWAITING` across
    #: all queues.
    awaiting: int = 0
    in_line: int = 0
    is_held_capped: bool = False
    #: The number of scheduled tasks that are at a sleep, a message or a call.
    asleep: int = 0
    #: The tasks that are `awaiting`, or are `in_line` and due.
    shown_as_held: int = 0
    #: The state, shown state and number of the limited tasks and suspects that are not due. `scheduled` omits them.
    later: tuple[tuple[str, str, int], ...] = ()
    is_later_capped: bool = False
    collected: CollectedValues = CollectedValues()
    #: The suspects that are due, which `ready` omits, and when the first one became due.
    suspects: int = 0
    suspects_since: datetime | None = None
    #: The function of the oldest ready task.
    oldest_function: str | None = None

    def with_suspects(self) -> QueueBacklog:
        """Count the suspects as ready, as they are for a queue that no worker serves."""
        since = min(filter(None, (self.ready_since, self.suspects_since)), default=None)
        return self._replace(ready=self.ready + self.suspects, ready_since=since)

    @property
    def held(self) -> int:
        return self.awaiting + self.in_line


def count_not_due(queues: Sequence[QueueBacklog]) -> dict[Pending, tuple[int, bool]]:
    """Split the tasks that are not due by their shown state. Each count comes with whether it may be too low."""
    retries, asleep = sum(queue.retries for queue in queues), sum(queue.asleep for queue in queues)
    is_capped = any(queue.is_capped and queue.scheduled >= min(queue.ready, DEPTH_LIMIT) for queue in queues)
    counts = dict(zip(NOT_DUE, (sum(q.scheduled for q in queues) - retries - asleep, retries, asleep), strict=True))
    for _state, shown, number in (group for queue in queues for group in queue.later):
        counts[Pending(shown)] += number
    return {
        state: (count, is_capped or any(queue.is_later_capped for queue in queues)) for state, count in counts.items()
    }


def count_due_in_line(counts: StatusCounts, queues: Sequence[QueueBacklog]) -> tuple[int, bool]:
    """Count the due tasks that a limit or pause holds back, and say whether the count may be too low."""
    not_due = sum(number for queue in queues for state, _shown, number in queue.later if state == "HELD")
    due = sum(queue.shown_as_held - queue.awaiting for queue in queues)
    return max(counts.in_line - not_due, due), counts.in_line >= COUNT_LIMIT


_PAUSED_QUEUES = f"""
    SELECT backend, name, paused_at FROM dhara_queue
    WHERE paused_at IS NOT NULL AND (%(backend)s::text IS NULL OR backend = %(backend)s)
    ORDER BY backend, name LIMIT {KNOWN_LANES}"""
_WAITING = f"""/* dhara:stats_waiting */
WITH RECURSIVE {LANES_CTE},
first AS (
    SELECT * FROM (SELECT * FROM lane LIMIT {KNOWN_LANES}) AS known ORDER BY run_at, backend, queue LIMIT {LANES}
),
lane_counts AS (
    SELECT lane.backend, lane.queue, CASE WHEN ready.number > 0 THEN lane.run_at END AS ready_since,
           ready.number AS ready, later.*,
           CASE WHEN ready.number > 0 THEN (SELECT function FROM dhara_task WHERE id = lane.id) END AS function
    FROM first AS lane
    CROSS JOIN LATERAL (
        SELECT count(*) AS number FROM (
            SELECT run_at FROM dhara_task
            WHERE {WAITING} AND run_at BETWEEN lane.run_at AND statement_timestamp()
              AND (backend, queue, priority) = (lane.backend, lane.queue, lane.priority)
            ORDER BY backend, queue, priority, run_at LIMIT {DEPTH_LIMIT}) AS few) AS ready
    CROSS JOIN LATERAL (
        SELECT count(*) AS scheduled, count(*) FILTER (WHERE shown = 'RETRYING') AS retries,
               min(run_at) FILTER (WHERE shown = 'RETRYING') AS next_retry,
               count(*) FILTER (WHERE shown = 'WAITING') AS asleep FROM (
            SELECT {SHOWN_STATE} AS shown, run_at FROM dhara_task
            WHERE {WAITING} AND run_at > statement_timestamp()
              AND (backend, queue, priority) = (lane.backend, lane.queue, lane.priority)
            ORDER BY backend, queue, priority, run_at LIMIT {DEPTH_LIMIT}) AS few) AS later
),
waiting AS (
    SELECT backend, queue AS name, sum(ready) AS ready, sum(scheduled) AS scheduled, sum(retries) AS retries,
           max(greatest(ready, scheduled)) >= {DEPTH_LIMIT} AS is_capped, min(ready_since) AS ready_since,
           min(next_retry) AS next_retry, sum(asleep)::int AS asleep,
           (array_agg(function ORDER BY ready_since))[1] AS function
    FROM lane_counts GROUP BY backend, queue
),
paused AS ({_PAUSED_QUEUES})
SELECT backend, name, coalesce(ready, 0), coalesce(scheduled, 0), coalesce(retries, 0), coalesce(is_capped, false),
       ready_since, next_retry, paused_at, coalesce(asleep, 0), function
FROM waiting FULL JOIN paused USING (backend, name) ORDER BY backend, name
"""


def waiting(alias: str, backend: str | None) -> list[QueueBacklog]:
    """Count the waiting tasks in each queue.

    If there are more than `LANES` combinations of queue and priority, only those with the earliest due tasks are
    counted.

    Raises:
        TooSlow: a query takes longer than `LIMIT_SECONDS`.
    """
    with tuning.time_limit(alias, LIMIT_SECONDS, **USE_INDEXES) as execute:
        return read_waiting(execute, backend)


def read_waiting(execute: sql.Execute, backend: str | None) -> list[QueueBacklog]:
    """See `waiting()`. The statements need the settings in `USE_INDEXES`."""
    found = survey.read(execute)
    statement = _WAITING.replace(LANES_CTE, SURVEYED_LANES_CTE) if found else _WAITING
    rows = execute(statement, {"backend": backend, "lanes": found and found.lanes})
    held_counts = execute(f"{_IN_LINE} UNION ALL {_AWAITING}", {"backend": backend, "most": MAX_AWAITING})
    later, collected = execute(_LATER, {"backend": backend}), count_collected(execute, backend)
    queues = {
        row[:2]: QueueBacklog(*row[:2], *map(int, row[2:5]), *row[5:9])._replace(asleep=row[9], oldest_function=row[10])
        for row in rows
    }
    for backend_alias, queue, awaiting, in_line, in_line_due, is_capped in held_counts:
        backlog = queues.get((backend_alias, queue), QueueBacklog(backend_alias, queue))
        queues[backend_alias, queue] = backlog._replace(
            awaiting=backlog.awaiting + awaiting,
            in_line=backlog.in_line + in_line,
            shown_as_held=backlog.shown_as_held + awaiting + in_line_due,
            is_held_capped=backlog.is_held_capped or is_capped,
        )
    for backend_alias, queue, state, shown, number, next_retry, is_capped, suspects, since in later:
        backlog = queues.get((backend_alias, queue), QueueBacklog(backend_alias, queue))
        queues[backend_alias, queue] = backlog._replace(
            later=backlog.later + ((state, shown, number),) * (shown in NOT_DUE),
            next_retry=min(filter(None, (backlog.next_retry, next_retry)), default=None),
            is_later_capped=is_capped,
            suspects=backlog.suspects + suspects,
            suspects_since=min(filter(None, (backlog.suspects_since, since)), default=None),
        )
    for name, values in collected.items():
        queues[name] = queues.get(name, QueueBacklog(*name))._replace(collected=values)
    return [queues[name] for name in sorted(queues)]


# Counts the tasks in each queue that are held back by limits. It finds the queues with a skip scan, like `LANES_CTE`.
_IN_LINE = f"""/* dhara:stats_in_line */
WITH RECURSIVE {skip_scan("used", "dhara_task", "backend, queue", IN_LINE, by_backend=True)}
SELECT backend, queue, 0, number, due, number >= {DEPTH_LIMIT}
FROM (SELECT * FROM used LIMIT {LANES}) AS used CROSS JOIN LATERAL (
    SELECT count(*) AS number, count(*) FILTER (WHERE run_at <= statement_timestamp()) AS due FROM (
        SELECT run_at FROM dhara_task WHERE {IN_LINE} AND (backend, queue) = (used.backend, used.queue)
        ORDER BY function, priority LIMIT {DEPTH_LIMIT}) AS few) AS counted
"""
_FIRST_ROWS = f"""(SELECT id, lease, backend, queue, state, run_at, {SHOWN_STATE} AS shown FROM dhara_task
    WHERE {{}} AND (%(backend)s::text IS NULL OR backend = %(backend)s) ORDER BY backend, {{}} LIMIT {COUNT_LIMIT})"""
_LOST_AT = "(SELECT max(ended_at) FROM dhara_attempt WHERE task_id = few.id AND lease = few.lease)"
_IS_DUE_SUSPECT = "WHERE state = 'PENDING' AND run_at <= statement_timestamp()"
# A limited task that is not due is always in the index of `REJOINED`, where a backlog of new tasks cannot hide it.
_LATER = f"""/* dhara:stats_later */
SELECT backend, queue, state, shown, count(*), min(run_at) FILTER (WHERE shown = 'RETRYING'),
       sum(count(*)) OVER () >= {COUNT_LIMIT},
       count(*) FILTER ({_IS_DUE_SUSPECT}), min(greatest(run_at, {_LOST_AT})) FILTER ({_IS_DUE_SUSPECT})
FROM ({_FIRST_ROWS.format(REJOINED, FIRST_KEY)} UNION ALL {_FIRST_ROWS.format(SUSPECTED, "priority DESC")}) AS few
GROUP BY backend, queue, state, shown"""
_AWAITING = f"""/* dhara:stats_awaiting */
SELECT * FROM (
    SELECT backend, queue, count(*), 0, 0, sum(count(*)) OVER () >= %(most)s
    FROM (SELECT backend, queue FROM dhara_task WHERE {AWAITING} ORDER BY id LIMIT %(most)s) AS oldest
    GROUP BY backend, queue) AS any_backend
WHERE %(backend)s::text IS NULL OR backend = %(backend)s
"""


class WorkerInfo(NamedTuple):
    """A worker that is running, has a late heartbeat, or was lost within `LOST_SECONDS`; see `fleet.Status`."""

    id: UUID
    backend: str
    name: str
    host: str
    pid: int
    queues: list[str]
    exclude_queues: list[str]
    concurrency: int
    started_at: datetime
    heartbeat_at: datetime
    status: Literal["alive", "draining", "late", "lost"]
    #: The number of tasks that the worker has claimed, including those that are waiting for a free slot.
    running: int
    version: str = ""

    @property
    def lives(self) -> bool:
        """Whether the worker is running, that is, either claiming tasks or draining."""
        return self.status in ("alive", "draining")

    @property
    def busy(self) -> int:
        """The number of slots in use."""
        return min(self.running, self.concurrency)

    def serves(self, backend: str, queue: str) -> bool:
        """Return whether the worker currently claims tasks from this queue."""
        return (
            self.status == "alive"
            and self.backend == backend
            and fleet.serves_queue(queue, self.queues, self.exclude_queues)
        )


def is_alive_sql(max_age: str = "lease_seconds") -> str:
    """Return an SQL condition: the worker has not stopped, and has sent a heartbeat in the last `max_age` seconds."""
    return f"(stopped_at IS NULL AND heartbeat_at >= statement_timestamp() - make_interval(secs => {max_age}))"


_LOST_AFTER = f"greatest(lease_seconds * {fleet.LOST_LEASES}, {fleet.LOST_SECONDS})"
#: Selects the workers that are reported, with the status that `fleet.with_status` gives them in the ORM. Sorting the
#: statuses alphabetically puts running workers first and lost workers last.
_WORKERS = f"""/* dhara:stats_workers */
SELECT id, backend, name, host, pid, queues::text, exclude_queues::text, concurrency, started_at, heartbeat_at,
       CASE WHEN NOT {is_alive_sql(_LOST_AFTER)} THEN 'lost' WHEN NOT {is_alive_sql()} THEN 'late'
            WHEN draining_at IS NOT NULL OR version ~ '{fleet.REFUSED_VERSIONS}' THEN 'draining'
            ELSE 'alive' END AS status, version
FROM dhara_worker
WHERE (%(backend)s::text IS NULL OR backend = %(backend)s)
  AND {is_alive_sql(f"greatest({_LOST_AFTER}, {LOST_SECONDS})")}
ORDER BY status, heartbeat_at DESC LIMIT %(most)s
"""


def workers(alias: str, backend: str | None) -> list[WorkerInfo]:
    """Read the running and late workers, and those lost within the last hour.

    Raises:
        TooSlow: a query takes longer than `LIMIT_SECONDS`.
    """
    with tuning.time_limit(alias, LIMIT_SECONDS) as execute:
        counts: Any = Task.objects.using(alias).running().order_by().values_list("worker_id")
        running_counts = found.running if (found := survey.read(execute)) else dict(counts.annotate(number=Count("pk")))
        return read_workers(execute, backend, running_counts)


def read_workers(execute: sql.Execute, backend: str | None, running_counts: Mapping[UUID, int]) -> list[WorkerInfo]:
    infos = []
    for *row, version in execute(_WORKERS, {"backend": backend, "most": WORKERS}):
        queue_lists = [fleet.parse_queue_names(json.loads(text)) for text in row[5:7]]
        infos.append(WorkerInfo._make([*row[:5], *queue_lists, *row[7:], running_counts.get(row[0], 0), version]))
    return sorted(infos, key=lambda worker: (worker.host, worker.pid, worker.started_at, worker.id))


_OVERDUE_LEASES = """/* dhara:stats_overdue */
SELECT count(*), coalesce(extract(epoch FROM statement_timestamp() - min(lease_until)), 0)::float8 FROM dhara_task
WHERE state = 'RUNNING' AND backend = %(backend)s
  AND lease_until < statement_timestamp() - make_interval(secs => %(seconds)s)
"""
#: The workers that had an expired lease at the last survey, or may have died since.
_OF_SUSPECTED_WORKERS = f"""AND worker_id = ANY (%(workers)s::uuid[] || ARRAY(
    SELECT id FROM dhara_worker
    WHERE NOT {is_alive_sql()} AND {is_alive_sql("lease_seconds + 3 * %(pause)s::float8")}))"""


def count_overdue_leases(execute: sql.Execute, backend: str, options: Options) -> tuple[int, float]:
    """Return the number of runs that should have been rescued by now, and the seconds since the first lease expired."""
    statement, parameters = _OVERDUE_LEASES, {"backend": backend, "seconds": rules.overdue_seconds(options)}
    if found := survey.read(execute):
        statement += _OF_SUSPECTED_WORKERS
        parameters |= {"workers": sql.array(found.overdue), "pause": found.pause}
    [(number, seconds)] = execute(statement, parameters)
    return number, seconds


def options_of(alias: str, backend: str | None) -> dict[str, Options]:
    """Return the options of one backend, or of all that TASKS has in this database."""
    parameters: Any = getattr(settings, "TASKS", {})
    return {
        name: read_options(name, parameters[name].get("OPTIONS", {}))
        for name, database in configured_databases()
        if database == alias and backend in (None, name)
    }


class DeadTasks(NamedTuple):
    """How many of a function's tasks recently became DEAD, and the times of the first and the last of them."""

    function: str
    number: int
    first: datetime
    last: datetime


_RECENTLY_DEAD = f"""/* dhara:stats_died */
SELECT function, count(*), min(finished_at), max(finished_at) FROM (
    SELECT function, finished_at FROM (
        SELECT function, finished_at, backend, error_fingerprint FROM dhara_task
        WHERE state = 'DEAD' AND finished_at > statement_timestamp() - make_interval(secs => %(seconds)s)
        ORDER BY finished_at DESC LIMIT {MAX_DEAD_TASKS}) AS any_backend
    WHERE (%(backend)s::text IS NULL OR backend = %(backend)s) AND {IS_UNRESOLVED}
    ORDER BY finished_at DESC LIMIT {DEPTH_LIMIT}) AS dead
GROUP BY function ORDER BY count(*) DESC, function
"""


def count_recently_dead(execute: sql.Execute, backend: str | None, seconds: float) -> list[DeadTasks]:
    """Count the dead letters of the last `seconds`, by function. The count is capped at `DEPTH_LIMIT`."""
    return [DeadTasks(*row) for row in execute(_RECENTLY_DEAD, {"backend": backend, "seconds": seconds})]


class SnapshotHolder(NamedTuple):
    """A session, prepared transaction or replication slot whose old snapshot prevents vacuum from removing rows."""

    kind: Literal["session", "prepared", "slot"]
    #: The name of the application, of the prepared transaction or of the slot.
    name: str
    user: str
    #: The process id, if the snapshot is held by a session.
    pid: int | None
    #: When the transaction started. It is None for a replication slot.
    since: datetime | None
    #: The age of the snapshot, measured in transactions.
    transactions: int


#: A snapshot counts as old after `HELD_SECONDS` or, if its start time is unknown, after `HELD_TRANSACTIONS`
#: transactions.
HELD_SECONDS, HELD_TRANSACTIONS = 300, 200_000

#: Selects everything that holds a snapshot. Without the role pg_read_all_stats, the sessions of other roles have no
#: start time and no type. Autovacuum is then the one without a user.
SNAPSHOTS = """
    SELECT 'session' AS kind, coalesce(application_name, '') AS name, coalesce(usename, '')::text AS owner, pid,
           xact_start AS since, greatest(age(backend_xmin), age(backend_xid)) AS transactions, state
    FROM pg_stat_activity
    WHERE (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL) AND pid <> pg_backend_pid() AND leader_pid IS NULL
      AND coalesce(backend_type NOT LIKE 'autovacuum%%', usename IS NOT NULL)
      AND (datname = current_database() OR datname IS NULL)
    UNION ALL
    SELECT 'prepared', gid, owner::text, NULL, prepared, age(transaction), NULL
    FROM pg_prepared_xacts WHERE database = current_database()
    UNION ALL
    SELECT 'slot', slot_name::text, '', active_pid, NULL, age(xmin), NULL
    FROM pg_replication_slots WHERE xmin IS NOT NULL"""
_SNAPSHOT_HOLDERS = f"""/* dhara:stats_holders */
SELECT kind, name, owner, pid, since, transactions FROM (
    SELECT *, row_number() OVER (PARTITION BY kind ORDER BY since, transactions DESC) FROM ({SNAPSHOTS}) AS holder
    WHERE since < statement_timestamp() - make_interval(secs => %(seconds)s)
       OR (since IS NULL AND transactions > %(transactions)s)
) AS old WHERE row_number <= 20 ORDER BY since, transactions DESC
"""


def find_snapshot_holders(
    execute: sql.Execute, seconds: float = HELD_SECONDS, transactions: float = HELD_TRANSACTIONS
) -> list[SnapshotHolder]:
    """Return the sessions, prepared transactions and replication slots that block vacuum, oldest first."""
    rows = execute(_SNAPSHOT_HOLDERS, {"seconds": seconds, "transactions": transactions})
    return [SnapshotHolder(*row) for row in rows]


HAS_HIDDEN_SESSIONS = f"""
SELECT EXISTS (SELECT FROM pg_stat_activity
               WHERE {fragments.HIDDEN_SESSION} AND datname = current_database() AND pid <> pg_backend_pid())
"""


def hides_sessions(execute: sql.Execute) -> bool:
    """Return whether there are sessions in this database whose snapshots have no visible start time."""
    return bool(execute(f"/* dhara:stats_hidden */ {HAS_HIDDEN_SESSIONS}", {})[0][0])
