"""Queues and workers for operators: their status, and commands to drain workers or show their stacks.

`alias` is always the alias in DATABASES that holds the queues. Each call reads a limited number of rows, however large
the table is. For waiting tasks and past runs see `stats`.
"""

from __future__ import annotations

from collections.abc import Iterable
from datetime import datetime
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from django.db import transaction
from django.db.models import Case, F, FloatField, Func, QuerySet, TextChoices, Value, When
from django.db.models.functions import Greatest, Now

from django_dhara.database import sql
from django_dhara.database.schema import supports_held_tasks
from django_dhara.models import IN_LINE, SUSPECTED, WAITING, Command, Queue, Worker
from django_dhara.tasks import registry
from django_dhara.tasks.backends import wake_at_commit

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend

# ------------------------------------------------------------------------------------------------------------- workers

#: A worker without a heartbeat for this many leases, and at least this many seconds, counts as lost.
LOST_LEASES, LOST_SECONDS = 10, 300.0
#: The maximum number of workers, and of paused queues, to read.
MAX_ROWS = 10_000


class Status(TextChoices):
    """The status of a worker, derived from its row."""

    ALIVE = "ALIVE", "Alive"
    DRAINING = "DRAINING", "Draining"
    #: The last heartbeat is older than the lease.
    LATE = "LATE", "Late"
    #: The last heartbeat is so old that the worker was probably killed, or its machine failed.
    LOST = "LOST", "Lost"
    STOPPED = "STOPPED", "Stopped"


#: Workers that may still be running.
PRESENT = (Status.ALIVE, Status.DRAINING, Status.LATE)


def workers(alias: str) -> QuerySet[Any]:
    """The workers of a database, with their status; see `with_status`."""
    return with_status(Worker.objects.using(alias))


def with_status(rows: QuerySet[Any]) -> QuerySet[Any]:
    """Annotate workers with `status`, and with `now`, the database's time."""
    lost_after = Greatest(F("lease_seconds") * LOST_LEASES, Value(LOST_SECONDS), output_field=FloatField())
    status = Case(
        When(stopped_at__isnull=False, then=Value(Status.STOPPED)),
        When(heartbeat_at__lt=_seconds_ago(lost_after), then=Value(Status.LOST)),
        When(heartbeat_at__lt=_seconds_ago(F("lease_seconds")), then=Value(Status.LATE)),
        When(draining_at__isnull=False, then=Value(Status.DRAINING)),
        default=Value(Status.ALIVE),
    )
    annotated: QuerySet[Any] = rows.annotate(now=Now(), status=status)
    return annotated


def _seconds_ago(seconds: Any) -> Any:
    return Now() - Func(seconds, template="make_interval(secs => %(expressions)s)")


def parse_queue_names(column: Any) -> list[str]:
    """Return the strings in a JSON column, ignoring any other values that a program may have written there."""
    listed = column if isinstance(column, list) else [column]
    return [name for name in listed if isinstance(name, str)]


def serves_queue(queue: str, queues: Any, exclude_queues: Any) -> bool:
    """Whether a worker with these columns claims tasks from this queue. An empty `queues` means all."""
    chosen = parse_queue_names(queues)
    return (not chosen or queue in chosen) and queue not in parse_queue_names(exclude_queues)


def is_served(alias: str, queue: str, backend: str | None = None) -> bool:
    """Whether a running worker that is not draining serves this queue, for this backend or for any."""
    alive = workers(alias).filter(status=Status.ALIVE, **({"backend": backend} if backend else {}))
    return any(serves_queue(queue, *each) for each in alive.values_list("queues", "exclude_queues")[:MAX_ROWS])


def send_command(alias: str, verb: Command.Verb, ids: Iterable[UUID]) -> list[Worker]:
    """Send a command to workers: to drain, or to report their stacks. They wake up and answer within a second.

    Returns:
        The workers that were sent the command. A worker is skipped if it is stopped or lost, or has not yet answered
        the same command. A drain also skips workers that are already draining.
    """
    eligible = [Status.ALIVE, Status.LATE] if verb == Command.Verb.DRAIN else PRESENT
    with transaction.atomic(using=alias):
        # If two users do this at once, the second waits here and then finds the first one's command.
        rows = (
            workers(alias).filter(pk__in=list(ids), status__in=eligible).order_by("pk").select_for_update(no_key=True)
        )
        found = {worker.pk: worker for worker in rows}
        commands = Command.objects.using(alias)
        unanswered = commands.filter(worker_id__in=list(found), verb=verb, answered_at__isnull=True)
        recipients = [found[id_] for id_ in found.keys() - set(unanswered.values_list("worker_id", flat=True))]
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
    #: The database's time.
    now: datetime


def paused_queues(alias: str) -> list[PausedQueue]:
    """The paused queues of a database, the longest pause first."""
    paused = Queue.objects.using(alias).filter(paused_at__isnull=False).order_by("paused_at", "pk")
    rows: QuerySet[Any, Any] = paused.values_list("backend", "name", "paused_at", Now())
    return [PausedQueue(*row) for row in rows[:MAX_ROWS]]


class ActiveCounts(NamedTuple):
    """The numbers of running and of suspect tasks in a queue. This is unrelated to the state HELD."""

    running: int
    #: Pending tasks that were running when a worker died.
    suspects: int


#: The maximum number of running tasks, and of suspects, to count.
MAX_ACTIVE = 10_000

#: Both parts read a small partial index. ORDER BY follows the index, so that the planner uses it. The ORM cannot limit
#: the rows that it counts.
_ACTIVE_COUNTS = f"""/* dhara:held */
SELECT backend, queue, count(*) FILTER (WHERE NOT is_suspect), count(*) FILTER (WHERE is_suspect) FROM (
    (SELECT backend, queue, false AS is_suspect FROM dhara_task WHERE state = 'RUNNING'
     ORDER BY worker_id LIMIT {MAX_ACTIVE})
    UNION ALL
    (SELECT backend, queue, true FROM dhara_task WHERE {SUSPECTED}
     ORDER BY backend, priority DESC, run_at, id LIMIT {MAX_ACTIVE})) AS task
GROUP BY backend, queue
"""
_SERVED = """/* dhara:served */
SELECT backend, queue FROM dhara_minute WHERE minute > statement_timestamp() - interval '1 day'
UNION
SELECT backend, queue FROM dhara_quarter WHERE start > statement_timestamp() - interval '1 day'
"""


def recently_served_queues(alias: str) -> set[tuple[str, str]]:
    """The backends and queues with a run in the last day."""
    return {(backend, queue) for backend, queue in sql.on(alias)(_SERVED, {})}


def count_active_tasks(alias: str) -> dict[tuple[str, str], ActiveCounts]:
    """Running tasks and suspects by backend and queue, from at most `MAX_ACTIVE` tasks each."""
    return {(backend, queue): ActiveCounts(*counts) for backend, queue, *counts in sql.on(alias)(_ACTIVE_COUNTS, {})}


#: Running tasks and suspects as in `_ACTIVE_COUNTS`, and the first waiting task. Each ORDER BY follows an index, so
#: that the planner uses it. The tables of statistics are small, because they hold 35 days.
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


def is_known(backend: DharaBackend, queue: str) -> bool:
    """Whether anything uses a queue of this name. If not, the name may be misspelled.

    It checks QUEUES, task functions, waiting and running tasks, the options of workers, and the statistics.
    """
    if queue in backend.queues or queue in registry.queues(backend.alias):
        return True
    return is_in_tables(sql.on(backend.settings.database), backend.alias, queue)


def is_in_tables(execute: sql.Execute, backend: str, queue: str, *, workers: bool = True) -> bool:
    """Whether any row refers to the queue, apart from finished tasks and the row that stores the queue's pause.

    Args:
        workers: whether a worker's `queues` or `exclude_queues` counts as a reference.
    """
    given = {"backend": backend, "queue": queue, "workers": workers}
    [[known]] = execute(_QUEUE_IN_USE, given)
    return bool(known or (supports_held_tasks(execute) and execute(_HAS_TASK_IN_LINE, given)))
