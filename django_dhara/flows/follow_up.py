"""Runs the follow-up work after task changes are committed: wakes workers, sends signals and advances flows."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from functools import cache, partial
from uuid import UUID

from django.dispatch import Signal

from django_dhara.database import sql, tuning
from django_dhara.flows.advance import Advance
from django_dhara.lifecycle.expire import DecidedTask
from django_dhara.models import Task
from django_dhara.results import read_results
from django_dhara.signals import has_active_receivers, send_signal, task_canceled
from django_dhara.states import NOT_NEEDED
from django_dhara.tasks.backends import sender_for, wake

#: The maximum time that a caller spends releasing and canceling waiting tasks. Any remaining work is left to the
#: periodic sweep.
FOLLOW_SECONDS = 2.0


def follow_up(database: str, ended: Iterable[UUID], waiters: Iterable[UUID] = (), parts: Sequence[UUID] = ()) -> None:
    """Release or cancel waiting tasks.

    Args:
        ended: the ids of tasks and task sets that may have ended.
        waiters: the ids of waiting tasks whose dependencies may now be met.
        parts: the ids of newly added subtasks, which are checked for cycles.
    """
    # Even one ended task may have thousands of waiters.
    advance = Advance(ended, waiters, execute_large=partial(tuning.run_without_jit, database))
    if advance or parts:
        execute = sql.on(database)
        advance.break_cycles(execute, list(parts))
        decided_tasks = advance.run(execute, FOLLOW_SECONDS)
        for alias, queue in {(task.backend, task.queue) for task in decided_tasks if not task.reason}:
            wake(database, alias, queue)
        announce_decided(database, decided_tasks)


def announce_decided(database: str, decided: Iterable[DecidedTask]) -> None:
    """Send `task_canceled` for the canceled tasks, except for failure handlers canceled because nothing failed."""
    announce_canceled(database, [task.id for task in decided if task.reason not in (None, NOT_NEEDED)])


def announce_canceled(database: str, ids: Sequence[UUID]) -> None:
    """Send `task_canceled` for tasks that were canceled while waiting, since no worker will send the signal."""
    if ids and has_active_receivers(task_canceled, logging.INFO):
        announce_all(task_canceled, database, ids)


def announce_all(signal: Signal, database: str, ids: Sequence[UUID]) -> None:
    get_sender = cache(sender_for)
    for row, result in read_results(Task.objects.using(database).filter(id__in=ids), imports=False):
        send_signal(signal, get_sender(row.backend), task_result=result)
