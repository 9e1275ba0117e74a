"""Gives a database to an environment, and clears away the work that a copy has brought from its original."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from time import monotonic, sleep
from typing import NamedTuple

from django.db import transaction
from django.db.models import Count, DurationField, ExpressionWrapper, F, QuerySet
from django.db.models.functions import Coalesce, Now

from django_dhara.database import environment, origin, sql
from django_dhara.models import (
    AlertMessage,
    AlertState,
    BulkChange,
    CollectedCall,
    Environment,
    Origin,
    Schedule,
    Task,
    Worker,
)
from django_dhara.states import FINAL, State

#: How often to look for a new heartbeat.
POLL_SECONDS = 0.2
#: A worker sends three heartbeats in each lease, so half a lease without one means that it is not there.
_MAX_SILENCE = ExpressionWrapper(F("lease_seconds") * timedelta(seconds=0.5), DurationField())


class Contents(NamedTuple):
    """What workers would find in a database."""

    #: See `environment.read_name`.
    name: str | None
    #: The functions with unfinished tasks and the numbers of those tasks, the largest first.
    tasks: list[tuple[str, int]]
    #: The same for the schedules that are not paused, and for the calls of `collect()`.
    schedules: list[tuple[str, int]]
    collected: list[tuple[str, int]]
    #: The number of workers with a recent heartbeat.
    workers: int
    is_copy: bool


def read_contents(database: str) -> Contents:
    tasks, schedules, collected = (
        list(rows.values_list("function").annotate(count=Count("*")).order_by("-count", "function"))
        for rows in (_unfinished_tasks(database), _active_schedules(database), CollectedCall.objects.using(database))
    )
    execute, workers = sql.on(database), _recent_workers(database).count()
    return Contents(environment.read_name(execute), tasks, schedules, collected, workers, origin.is_copy(execute))


def find_live_worker(database: str, on_wait: Callable[[], None]) -> str | None:
    """Return the name of a worker that serves the database right now.

    A new copy has recent heartbeats too, so this waits until one of them changes or all of them are overdue.
    """
    heartbeats = _recent_workers(database).values_list("name", "heartbeat_at", "lease_seconds")
    if not (before := set(heartbeats)):
        return None
    on_wait()
    deadline = monotonic() + max(lease for _, _, lease in before) / 2  # the original's clock may have been ahead
    while (current := set(heartbeats.all())) and monotonic() < deadline:
        if changed := current - before:
            return min(changed)[0]
        sleep(POLL_SECONDS)
    return None


def adopt(database: str, name: str, *, is_copy: bool, cancel_tasks: bool, pause_schedules: bool) -> tuple[int, int]:
    """Store the name, and return the numbers of canceled tasks and paused schedules.

    All changes commit together, because waiting workers start as soon as they see their name.
    """
    canceled = paused = 0
    with transaction.atomic(using=database):
        Environment.objects.using(database).all().delete()
        if name:
            Environment.objects.using(database).create(name=name)
        if is_copy:
            _forget_original(database)
        if cancel_tasks:
            canceled = _cancel_everything(database)
            CollectedCall.objects.using(database).all().delete()
        if pause_schedules:
            paused = _active_schedules(database).update(paused_at=Now(), revision=F("revision") + 1)
    return canceled, paused


def _forget_original(database: str) -> None:
    """Drop the original's keys and undelivered alerts, and mark its workers and bulk changes as stopped."""
    Origin.objects.using(database).all().delete()
    AlertMessage.objects.using(database).all().delete()
    AlertState.objects.using(database).all().delete()
    _serving_workers(database).update(stopped_at=Now())
    BulkChange.objects.using(database).filter(finished_at=None, stopped_at=None).update(stopped_at=Now())


def _cancel_everything(database: str) -> int:
    """pending, held, running -> canceled.

    Unlike `cancel()`, this starts no followers and sends no signals, because they would do the original's work too.
    """
    return _unfinished_tasks(database).update(
        state=State.CANCELED,
        finished_at=Now(),
        cancel_requested_at=Coalesce("cancel_requested_at", Now()),
        lease_until=None,
    )


def _unfinished_tasks(database: str) -> QuerySet[Task]:
    return Task.objects.using(database).exclude(state__in=FINAL)


def _active_schedules(database: str) -> QuerySet[Schedule]:
    return Schedule.objects.using(database).filter(paused_at=None)


def _recent_workers(database: str) -> QuerySet[Worker]:
    return _serving_workers(database).filter(heartbeat_at__gt=Now() - _MAX_SILENCE)


def _serving_workers(database: str) -> QuerySet[Worker]:
    """A worker that is waiting for its name reports no slots."""
    return Worker.objects.using(database).filter(stopped_at=None, concurrency__gt=0)
