"""The reaper's statements. They rescue the tasks of dead workers."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache
from math import inf
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.fragments import compile_queryset, condition, text
from django_dhara.database.sql import Execute, array
from django_dhara.encoding.stored_options import is_last_loss
from django_dhara.lifecycle.followers import FOLLOWERS_PLACEHOLDER, with_followers
from django_dhara.lifecycle.held import WAITING_STATE
from django_dhara.lifecycle.suspicion import METADATA_AFTER_LOSS
from django_dhara.models import MAX_COUNT, Task, TaskQuerySet
from django_dhara.states import State


class RescuedTask(NamedTuple):
    """A task that the reaper has recovered after its run was lost, and the task's new state."""

    id: UUID
    function: str
    queue: str
    state: State


class ReaperCheckIn(NamedTuple):
    """The result of a reaper's check-in with the database."""

    #: The database's current time, as a Unix timestamp.
    now: float
    #: Seconds until tasks may be rescued. If it is 0 or less, they may be rescued immediately.
    grace_seconds: float
    #: Whether any running task has an expired lease.
    has_abandoned: bool


#: Records a reaper's check-in and detects outages. An outage is a period in which no reaper reached the database. After
#: one, live workers get a grace period in which to renew their leases. For each backend, `dhara_reaper` stores when any
#: reaper last reached the database, so even a reaper that has just started can detect an outage. Checking
#: `pg_postmaster_start_time()` would not be enough: it does not change when the server recovers from a crashed session,
#: and a standby has its own start time.
#:
#: To avoid constant writes from many reapers, the row is only read if it is locked or was updated a moment ago. The
#: grace period ends at most one lease from now, even if the row was written by a server whose clock was ahead.
_CHECK_IN = """/* dhara:meet */
WITH moment AS MATERIALIZED (
    SELECT statement_timestamp() + make_interval(secs => %(lease)s) AS full_grace,
           statement_timestamp() - make_interval(secs => %(gap)s) AS outage_cutoff
),
inserted AS (
    INSERT INTO dhara_reaper (backend, seen_at, grace_until)
    SELECT %(backend)s, statement_timestamp(), full_grace FROM moment
    ON CONFLICT (backend) DO NOTHING
    RETURNING grace_until
),
held AS MATERIALIZED (
    SELECT backend FROM dhara_reaper
    WHERE backend = %(backend)s AND seen_at NOT BETWEEN
          statement_timestamp() - make_interval(secs => %(gap)s / 10) AND statement_timestamp()
    FOR NO KEY UPDATE SKIP LOCKED
),
updated AS (
    UPDATE dhara_reaper AS reaper
    SET seen_at = statement_timestamp(),
        grace_until = CASE WHEN seen_at < outage_cutoff THEN full_grace ELSE least(grace_until, full_grace) END
    FROM held, moment WHERE reaper.backend = held.backend
    RETURNING grace_until
),
existing AS (
    SELECT CASE WHEN seen_at < outage_cutoff THEN full_grace ELSE least(grace_until, full_grace) END AS grace_until
    FROM dhara_reaper, moment WHERE backend = %(backend)s
)
SELECT date_part('epoch', statement_timestamp()),
       date_part('epoch', greatest(
           coalesce((SELECT grace_until FROM inserted), (SELECT grace_until FROM updated),
                    (SELECT grace_until FROM existing), full_grace),
           pg_postmaster_start_time() + make_interval(secs => %(lease)s)) - statement_timestamp()),
       ({abandoned}) IS NOT NULL
FROM moment
"""


def check_in_reaper(
    execute: Execute,
    alias: str,
    backend: str,
    *,
    lease_seconds: float,
    longest_gap: float,
    workers: Sequence[str] | None = None,
) -> ReaperCheckIn:
    """Record that a reaper has reached the database. The reaper runs no other statement unless a lease has expired.

    Args:
        lease_seconds: length of the grace period after an outage.
        longest_gap: the longest time without contact from any reaper of this backend that does not count as an outage.
        workers: look only at the leases of the workers with these ids.
    """
    statement = _build_check_in_statement(alias, is_narrow=workers is not None)
    parameters = {"backend": backend, "lease": lease_seconds, "gap": longest_gap, "workers": array(workers or ())}
    [row] = execute(statement, parameters)
    return ReaperCheckIn(*row)


@cache
def _build_check_in_statement(alias: str, *, is_narrow: bool) -> str:
    tasks = _abandoned(is_narrow=is_narrow).filter(backend=text("%(backend)s"))
    return _CHECK_IN.format(abandoned=compile_queryset(tasks.values_list("id"), alias, limit="1"))


def _abandoned(*, is_narrow: bool) -> TaskQuerySet:
    tasks = Task.objects.abandoned()
    return tasks.filter(condition("worker_id = ANY (%(workers)s::uuid[])")) if is_narrow else tasks


#: A worker may claim for half a lease after its last heartbeat, so all its leases have expired two leases after it.
_SILENT_WORKERS = """/* dhara:silent_workers */
SELECT id::text FROM dhara_worker
WHERE backend = %(backend)s
  AND heartbeat_at > to_timestamp(%(since)s::float8) - 2 * make_interval(secs => lease_seconds)
  AND (stopped_at IS NOT NULL OR heartbeat_at <= statement_timestamp() - make_interval(secs => lease_seconds))
"""


def find_silent_workers(execute: Execute, backend: str, *, since: float) -> list[str]:
    """Return the ids of the stopped and silent workers whose leases may have expired after this Unix time."""
    return [id_ for (id_,) in execute(_SILENT_WORKERS, {"backend": backend, "since": since})]


#: A run that is lost before its function starts normally does not count as an attempt. Once a task has been interrupted
#: this many times, such runs do count, since the task may be crashing its workers before its function is called.
MAX_UNSTARTED = 20

#: A rescued task keeps its `run_at`, which preserves its position in the queue. No task is rescued for one lease period
#: after the database server starts, so that live workers can reconnect and renew their leases first.
#:
#: A lost run may not be the task's fault. Lost runs therefore count toward a separate limit, `max_lost`, rather than
#: toward `max_attempts`. The exception is a task that has `max_attempts=1` and does not set `max_lost`.
#:
#: `is_last` is true if another lost run would make the task DEAD. Such a run records its start; see `tells_start` in
#: `claim.py`. If `attempted_at` is still NULL, the function was not called, and the run is `free`: it counts as
#: interrupted rather than lost. A slow worker normally detects a lost run by finding the LOST attempt (see `_READ_BACK`
#: in `settle.py`). No attempt is stored for a free run, so the lease number is increased instead.
_RESCUE = """/* dhara:rescue */
WITH held AS MATERIALIZED ({abandoned}),
decided AS MATERIALIZED (
    SELECT held.*, is_free::int AS free,
           CASE WHEN cancel_requested_at IS NOT NULL THEN 'CANCELED'
                WHEN is_last AND NOT is_free THEN 'DEAD'
                ELSE 'PENDING' END AS next
    FROM held CROSS JOIN LATERAL (SELECT {is_last} AS is_last) AS budget
    CROSS JOIN LATERAL (
        SELECT is_last AND attempted_at IS NULL AND cancel_requested_at IS NULL AND interrupted < {max_unstarted}
               AS is_free) AS start
),
rescued AS (
    UPDATE dhara_task AS task
    SET state = CASE held.next WHEN 'PENDING' THEN {waiting_state} ELSE held.next END,
        finished_at = CASE WHEN held.next <> 'PENDING' THEN statement_timestamp() END,
        worker_id = CASE WHEN held.next <> 'PENDING' THEN task.worker_id END,
        lost = least(task.lost + 1 - held.free, {max_count}), interrupted = task.interrupted + held.free,
        lease = task.lease + held.free, lease_until = NULL, metadata = {metadata},
        error_class = CASE WHEN held.free = 1 THEN task.error_class ELSE 'django_dhara.errors.WorkerLost' END,
        error_fingerprint = CASE WHEN held.free = 1 THEN task.error_fingerprint ELSE 'WorkerLost' END
    FROM decided AS held
    WHERE task.id = held.id AND task.state = 'RUNNING' AND task.lease_until < statement_timestamp()
    RETURNING task.id, task.function, task.queue, task.state, task.lease, task.failures + task.lost AS number,
              held.worker_id, task.attempted_at, held.lease_until, held.free
),
history AS (
    INSERT INTO dhara_attempt (task_id, lease, number, worker_id, started_at, ended_at, ended, error_class, message,
                               traceback)
    SELECT id, lease, number, worker_id, coalesce(attempted_at, lease_until), statement_timestamp(), 'LOST',
           'django_dhara.errors.WorkerLost',
           'Worker ' || worker_id || ' died or was out of reach: its lease ran out at ' || lease_until || '.', ''
    FROM rescued WHERE free = 0
)
{followers_cte}
SELECT id, function, queue, state FROM rescued
"""


def rescue(
    execute: Execute,
    alias: str,
    backend: str,
    *,
    max_lost: int,
    grace_seconds: float,
    limit: int = 500,
    until: float = inf,
    workers: Sequence[str] | None = None,
) -> list[RescuedTask]:
    """Recover running tasks whose lease has expired. Each becomes pending, held, dead or canceled.

    If a task's worker is still writing heartbeats, it gets one extra lease period in which to renew the lease.

    Args:
        max_lost: the number of lost runs that makes a task DEAD.
        grace_seconds: nothing is rescued for this long after the server starts.
        limit: the maximum number of tasks to rescue. Call again if the limit was reached.
        until: Unix time in seconds. If the statement reaches the server later, it does nothing.
        workers: rescue only the tasks of the workers with these ids.
    """
    parameters = {"backend": backend, "max_lost": max_lost, "grace": grace_seconds, "limit": limit, "until": until}
    statement = _build_rescue_statement(alias, is_narrow=workers is not None)
    statement, followers = with_followers(statement, "SELECT id, state FROM rescued")
    rows = execute(statement, parameters | followers | {"workers": array(workers or ())})
    return [RescuedTask(id_, function, queue, State(state)) for id_, function, queue, state in rows]


#: Extends expired leases after a database outage. Workers could not renew their leases during the outage, so an expired
#: lease does not prove that its worker is dead.
_EXTEND_EXPIRED_LEASES = """/* dhara:spare */
WITH held AS MATERIALIZED ({abandoned})
UPDATE dhara_task AS task SET lease_until = statement_timestamp() + make_interval(secs => %(seconds)s)
FROM held WHERE task.id = held.id AND task.state = 'RUNNING' AND task.lease_until < statement_timestamp()
RETURNING task.id
"""


def extend_expired_leases(execute: Execute, alias: str, backend: str, *, lease_seconds: float, limit: int = 500) -> int:
    """Extend the expired leases of all workers, and return how many there were.

    Args:
        lease_seconds: the new length of the leases, counted from now.
        limit: the maximum number of leases to extend. Call again if the limit was reached.
    """
    parameters = {"backend": backend, "seconds": lease_seconds, "limit": limit}
    return len(execute(_build_extend_statement(alias), parameters))


@cache
def _build_extend_statement(alias: str) -> str:
    return _EXTEND_EXPIRED_LEASES.format(abandoned=_lock_abandoned_sql(alias, Task.objects.abandoned()))


#: On a slow server, a live worker may be late in renewing its leases. If it is still writing heartbeats, it gets one
#: extra lease period. A dead worker does not get this extension: a heartbeat is only valid for one lease period, so its
#: last heartbeat has expired by the time its leases expire.
_HAS_NO_HEARTBEAT = """
NOT EXISTS (
    SELECT FROM dhara_worker AS worker
    WHERE worker.id = dhara_task.worker_id AND worker.stopped_at IS NULL
      AND least(worker.heartbeat_at, dhara_task.lease_until)
          > statement_timestamp() - make_interval(secs => worker.lease_seconds)
)
"""


@cache
def _build_rescue_statement(alias: str, *, is_narrow: bool = False) -> str:
    startup_grace_over = condition(
        "statement_timestamp() - pg_postmaster_start_time() > make_interval(secs => %(grace)s)"
    )
    before_deadline = condition("statement_timestamp() < to_timestamp(%(until)s::float8)")
    tasks = _abandoned(is_narrow=is_narrow).filter(startup_grace_over, before_deadline, condition(_HAS_NO_HEARTBEAT))
    columns = ("cancel_requested_at", "lost", "interrupted", "max_attempts", "attempted_at", "metadata")
    lock_query = _lock_abandoned_sql(alias, tasks, *columns)
    return _RESCUE.format(
        abandoned=lock_query,
        is_last=is_last_loss("held"),
        max_unstarted=MAX_UNSTARTED,
        max_count=MAX_COUNT,
        metadata=METADATA_AFTER_LOSS,
        waiting_state=WAITING_STATE,
        followers_cte=FOLLOWERS_PLACEHOLDER,
    )


def _lock_abandoned_sql(alias: str, tasks: TaskQuerySet, *columns: str) -> str:
    """Select and lock the `tasks` of one backend in the order of their ids. SQL parameters: `backend`, `limit`."""
    backend_tasks = tasks.filter(backend=text("%(backend)s")).order_by("id")
    rows = backend_tasks.values_list("id", "worker_id", "lease_until", *columns)
    return compile_queryset(rows.select_for_update(skip_locked=True, no_key=True), alias, limit="%(limit)s")
