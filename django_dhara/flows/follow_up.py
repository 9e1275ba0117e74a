"""What follows when a change of tasks has committed: workers are woken, signals are sent, flows go on."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from uuid import UUID

from django.dispatch import Signal

from django_dhara.database import sql
from django_dhara.database.schema import can_hold
from django_dhara.flows.advance import Advance
from django_dhara.lifecycle.expire import Decided
from django_dhara.models import Task
from django_dhara.results import read_results
from django_dhara.signals import announce, is_heard, task_canceled
from django_dhara.states import NOT_NEEDED
from django_dhara.tasks.backends import backend_class, wake

#: A caller spends at most so long on the tasks that wait. The sweep does the rest.
FOLLOW_SECONDS = 2.0


def follow_up(database: str, ended: Iterable[UUID], waiters: Iterable[UUID] = (), parts: Sequence[UUID] = ()) -> None:
    """Release or cancel what waits; the arguments are those of `Advance`, and new parts that may close a cycle."""
    advance = Advance(ended, waiters)
    if (advance or parts) and can_hold(sql.on(database)):
        advance.break_cycles(sql.on(database), list(parts))
        decided = advance.run(sql.on(database), FOLLOW_SECONDS)
        for alias, queue in {(task.backend, task.queue) for task in decided if not task.reason}:
            wake(database, alias, queue)
        announce_decided(database, decided)


def announce_decided(database: str, decided: Iterable[Decided]) -> None:
    """Send `task_canceled` for the canceled ones, except for those that waited for a failure that did not come."""
    announce_canceled(database, [task.id for task in decided if task.reason not in (None, NOT_NEEDED)])


def announce_canceled(database: str, ids: Sequence[UUID]) -> None:
    """Send `task_canceled` for tasks that were waiting, which no worker will settle."""
    if ids and is_heard(task_canceled, logging.INFO):
        announce_all(task_canceled, database, ids)


def announce_all(signal: Signal, database: str, ids: Sequence[UUID]) -> None:
    for _, result in read_results(Task.objects.using(database).filter(id__in=ids), imports=False):
        announce(signal, backend_class(), task_result=result)
