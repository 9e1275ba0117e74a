"""Reads the status of queues and workers, and sends commands that drain a worker or request its stack traces.

`alias` is always the alias in DATABASES that holds the queues. Each call reads a limited number of rows, however large
the table is. The `stats` package covers waiting tasks and past runs.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import transaction
from django.db.models import Case, F, FloatField, Func, Q, QuerySet, TextChoices, Value, When
from django.db.models.functions import Greatest, Now

from django_dhara.database import sql
from django_dhara.models import IN_LINE, SUSPECTED, WAITING, Command, Queue, Worker
from django_dhara.tasks import registry
from django_dhara.tasks.backends import Backend, wake_at_commit

# ------------------------------------------------------------------------------------------------------------- workers

#: A worker counts as lost if it has sent no heartbeat for `LOST_LEASES` lease periods or `LOST_SECONDS`, whichever is
#: longer.
LOST_LEASES, LOST_SECONDS = 10, 300.0
#: The maximum number of workers, and of paused queues, to read.
MAX_ROWS = 10_000
#: The database refuses the claims of these versions, so their workers count as draining; see migration 0030.
REFUSED_VERSIONS = "^[01][.]"


class Status(TextChoices):
    """The status of a worker, derived from its row."""

    ALIVE = "ALIVE", "Alive"
    DRAINING = "DRAINING", "Draining"
    #: The last heartbeat is older than the lease.
    LATE = "LATE", "Late"
    #: The last heartbeat is so old that the worker was probably killed, or its machine failed.
    LOST = "LOST", "Lost"
    STOPPED = "STOPPED", "Stopped"


#: The statuses in which a worker may still be running.
PRESENT = (Status.ALIVE, Status.DRAINING, Status.LATE)


def workers(alias: str) -> QuerySet[Any]:
    """Return the workers in a database, annotated by `with_status`."""
    return with_status(Worker.objects.using(alias))


def with_status(rows: QuerySet[Any]) -> QuerySet[Any]:
    """Annotate workers with `status`, and with `now`, the database's time."""
    lost_after = Greatest(F("lease_seconds") * LOST_LEASES, Value(LOST_SECONDS), output_field=FloatField())
    status = Case(
        When(stopped_at__isnull=False, then=Value(Status.STOPPED)),
        When(heartbeat_at__lt=_seconds_ago(lost_after), then=Value(Status.LOST)),
        When(heartbeat_at__lt=_seconds_ago(F("lease_seconds")), then=Value(Status.LATE)),
        When(Q(draining_at__isnull=False) | Q(version__regex=REFUSED_VERSIONS), then=Value(Status.DRAINING)),
        default=Value(Status.ALIVE),
    )
    queryset: QuerySet[Any] = rows.annotate(now=Now(), status=status)
    return queryset


def is_unhealthy(worker: Any) -> bool:
    """Return whether a worker is alive, but cannot run functions. It shows that by storing a concurrency of 0.

    Args:
        worker: a row from `with_status`, or a `WorkerInfo`.
    """
    return worker.status.upper() == Status.ALIVE and not worker.concurrency


def _seconds_ago(seconds: Any) -> Any:
    return Now() - Func(seconds, template="make_interval(secs => %(expressions)s)")


def parse_queue_names(column: Any) -> list[str]:
    """Return the queue names in a JSON column, ignoring any values that are not strings."""
    values = column if isinstance(column, list) else [column]
    return [name for name in values if isinstance(name, str)]


def serves_queue(queue: str, queues: Any, exclude_queues: Any) -> bool:
    """Return whether a worker with these options claims tasks from this queue. An empty `queues` means all queues."""
    included_queues = parse_queue_names(queues)
    return (not included_queues or queue in included_queues) and queue not in parse_queue_names(exclude_queues)


def is_served(alias: str, queue: str, backend: str | None = None) -> bool:
    """Return whether a healthy worker that is not draining serves this queue, in `backend` or else in any backend."""
    live_workers = workers(alias).filter(status=Status.ALIVE, **({"backend": backend} if backend else {}))
    live_workers = live_workers.exclude(concurrency=0)
    return any(
        serves_queue(queue, *options) for options in live_workers.values_list("queues", "exclude_queues")[:MAX_ROWS]
    )


def send_command(alias: str, verb: Command.Verb, ids: Iterable[UUID]) -> list[Worker]:
    """Send a command to workers, either to drain or to report their stack traces. Workers respond within a second.

    Returns:
        The workers that were sent the command. A worker is skipped if it is stopped or lost, or if the same command is
        still pending for it. The drain command also skips workers that are already draining.
    """
    eligible_statuses = [Status.ALIVE, Status.LATE] if verb == Command.Verb.DRAIN else PRESENT
    with transaction.atomic(using=alias):
        # If two users send a command at once, the second waits for this lock and then finds the first user's command.
        rows = workers(alias).filter(pk__in=list(ids), status__in=eligible_statuses)
        workers_by_id = {worker.pk: worker for worker in rows.order_by("pk").select_for_update(no_key=True)}
        commands = Command.objects.using(alias)
        pending_commands = commands.filter(worker_id__in=list(workers_by_id), verb=verb, answered_at__isnull=True)
        pending_ids = set(pending_commands.values_list("worker_id", flat=True))
        recipients = [workers_by_id[id_] for id_ in workers_by_id.keys() - pending_ids]
        commands.bulk_create([Command(worker_id=worker.pk, verb=verb) for worker in recipients])
        for backend, queue in {
            (worker.backend, next(iter(parse_queue_names(worker.queues)), "")) for worker in recipients
        }:
            wake_at_commit(alias, backend, queue)
    return recipients


# -------------------------------------------------------------------------------------------------------------- queues


class PausedQueue(NamedTuple):
    """A paused queue."""

    backend: str
    queue: str
    since: datetime
    #: The current time according to the database.
    now: datetime


def paused_queues(alias: str) -> list[PausedQueue]:
    """Return the paused queues of a database, starting with the one that has been paused the longest."""
    queues = Queue.objects.using(alias).filter(paused_at__isnull=False).order_by("paused_at", "pk")
    rows: QuerySet[Any, Any] = queues.values_list("backend", "name", "paused_at", Now())
    return [PausedQueue(*row) for row in rows[:MAX_ROWS]]


class ActiveCounts(NamedTuple):
    """The number of running tasks in a queue, and of suspect tasks (which may have crashed a worker)."""

    running: int
    #: Pending tasks that were running when a worker died.
    suspects: int


#: The maximum number of running tasks to count. The same limit applies to suspect tasks.
MAX_ACTIVE = 10_000

#: Each half of the union reads a small partial index, and its ORDER BY matches that index so that the planner uses it.
#: This is raw SQL because the ORM cannot limit the number of rows being counted.
_ACTIVE_COUNTS = f"""/* dhara:held */
SELECT backend, queue, count(*) FILTER (WHERE NOT is_suspect), count(*) FILTER (WHERE is_suspect) FROM (
    (SELECT backend, queue, false AS is_suspect FROM dhara_task WHERE state = 'RUNNING'
     ORDER BY worker_id LIMIT {MAX_ACTIVE})
    UNION ALL
    (SELECT backend, queue, true FROM dhara_task WHERE {SUSPECTED}
     ORDER BY backend, priority DESC, run_at, id LIMIT {MAX_ACTIVE})) AS task
GROUP BY backend, queue
"""
_RECENTLY_SERVED_QUEUES = """/* dhara:served */
SELECT backend, queue FROM dhara_minute WHERE minute > statement_timestamp() - interval '1 day'
UNION
SELECT backend, queue FROM dhara_quarter WHERE start > statement_timestamp() - interval '1 day'
"""


def recently_served_queues(alias: str) -> set[tuple[str, str]]:
    """Return the (backend, queue) pairs in which a task ran during the last day."""
    return {(backend, queue) for backend, queue in sql.on(alias)(_RECENTLY_SERVED_QUEUES, {})}


def count_active_tasks(alias: str) -> dict[tuple[str, str], ActiveCounts]:
    """Count running and suspect tasks by backend and queue. At most `MAX_ACTIVE` tasks of each kind are counted."""
    return {(backend, queue): ActiveCounts(*counts) for backend, queue, *counts in sql.on(alias)(_ACTIVE_COUNTS, {})}


#: Checks whether any task, worker or statistics row refers to a queue. Each ORDER BY matches an index, so that the
#: planner uses it. The statistics tables are small, because they only hold 35 days of data.
_QUEUE_IN_USE = f"""/* dhara:known_queue */
SELECT (SELECT 1 FROM dhara_task
        WHERE backend = %(backend)s AND queue = %(queue)s AND {WAITING}
        ORDER BY backend, queue, priority, run_at LIMIT 1) IS NOT NULL
    OR EXISTS (SELECT FROM (SELECT backend, queue FROM dhara_task WHERE state = 'RUNNING'
                            ORDER BY worker_id LIMIT {MAX_ACTIVE}) AS running
               WHERE backend = %(backend)s AND queue = %(queue)s)
    OR EXISTS (SELECT FROM (SELECT backend, queue FROM dhara_task WHERE {SUSPECTED}
                            ORDER BY backend, priority DESC, run_at, id LIMIT {MAX_ACTIVE}) AS suspect
               WHERE backend = %(backend)s AND queue = %(queue)s)
    OR EXISTS (SELECT FROM dhara_worker
               WHERE %(workers)s AND backend = %(backend)s AND (queues ? %(queue)s OR exclude_queues ? %(queue)s))
    OR EXISTS (SELECT FROM dhara_minute WHERE backend = %(backend)s AND queue = %(queue)s)
    OR EXISTS (SELECT FROM dhara_quarter WHERE backend = %(backend)s AND queue = %(queue)s)
"""
_HAS_TASK_IN_LINE = f"""/* dhara:known_queue */
SELECT 1 FROM dhara_task WHERE {IN_LINE} AND backend = %(backend)s AND queue = %(queue)s ORDER BY function LIMIT 1
"""


def is_known(backend: Backend, queue: str) -> bool:
    """Return whether anything uses a queue with this name. If not, the name may be misspelled.

    It checks QUEUES, task functions, waiting and running tasks, the options of workers, and the statistics.
    """
    if queue in backend.queues or queue in registry.queues(backend.alias):
        return True
    return is_in_tables(sql.on(backend.settings.database), backend.alias, queue)


def is_in_tables(execute: sql.Execute, backend: str, queue: str, *, workers: bool = True) -> bool:
    """Return whether any row refers to the queue, apart from finished tasks and the queue's own `Queue` row.

    Args:
        workers: whether a worker's `queues` or `exclude_queues` counts as a reference.
    """
    parameters = {"backend": backend, "queue": queue, "workers": workers}
    [[is_in_use]] = execute(_QUEUE_IN_USE, parameters)
    return bool(is_in_use or execute(_HAS_TASK_IN_LINE, parameters))
