"""The work that follows an operator's change: wakes workers, sends signals, and passes the change on to other tasks."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from uuid import UUID

from django.db import transaction

from django_dhara.compat import task_enqueued
from django_dhara.database import sql
from django_dhara.database.locking import lock_tasks
from django_dhara.flows.follow_up import announce_all, announce_canceled, follow_up
from django_dhara.flows.jobs import find_late_parts
from django_dhara.models import Task
from django_dhara.operate import jobs
from django_dhara.operate.transitions import ChangeResult
from django_dhara.signals import calls_user_code, has_active_receivers, task_committed
from django_dhara.tasks.backends import wake_at_commit


def register(database: str, tally: ChangeResult) -> None:
    """Have the work that follows from a change done when the current transaction commits."""
    if tally.late_owners or tally.missed:
        transaction.on_commit(
            lambda: cancel_late_parts(database, tally.late_owners, tally.missed), using=database, robust=True
        )
    _announce_at_commit(database, tally)


def cancel_late_parts(
    database: str, owners: Sequence[UUID], parts: Sequence[UUID] = (), *, may_wait: bool = True
) -> None:
    """Cancel these parts of a canceled job, and those that `owners` have added although they were canceled as a job."""
    execute = sql.on(database)
    may_wait &= transaction.get_autocommit(using=database)  # with the locks of an open transaction, it could deadlock
    while parts := [*parts, *find_late_parts(execute, owners)]:
        with lock_tasks(database, parts if may_wait else (), "NO KEY UPDATE"):
            # A revival locks these parts too, so it cannot commit between the look at their job and their cancellation.
            rows = Task.objects.using(database).filter(id__in=parts).select_for_update(no_key=True, skip_locked=True)
            locked = [*rows.values_list("id", flat=True)]
            jobs.cancel_with_parts(execute, tally := ChangeResult({}), (), locked)
            _announce_at_commit(database, tally)
        owners, parts = tally.late_owners if tally.changed else (), tally.missed if may_wait else ()


def _announce_at_commit(database: str, tally: ChangeResult) -> None:
    for alias, queue in tally.wake:
        wake_at_commit(database, alias, queue)
    if canceled_ids := tally.changed.get("canceled"):
        transaction.on_commit(lambda: announce_canceled(database, canceled_ids), using=database, robust=True)
    if tally.copies:
        _announce_copies(database, list(tally.copies.values()))
    ended_ids = [*(canceled_ids or ()), *tally.changed.get("deleted", ()), *tally.changed.get("discarded", ())]
    waiters = [*tally.changed.get("revived", ()), *tally.copies.values()]
    if ended_ids or waiters:
        transaction.on_commit(lambda: follow_up(database, ended_ids, waiters), using=database, robust=True)


def _announce_copies(database: str, ids: Sequence[UUID]) -> None:
    """Send the signals for copied tasks, which count as new: `task_enqueued` now, and `task_committed` on commit."""
    if has_active_receivers(task_enqueued, logging.DEBUG):
        announce_all(task_enqueued, database, ids)
    if calls_user_code(task_committed):
        transaction.on_commit(lambda: announce_all(task_committed, database, ids), using=database, robust=True)
