"""Leaves out unique calls whose like waits already; see `Unique`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from copy import copy
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.database import sql
from django_dhara.lifecycle import twins
from django_dhara.lifecycle.insert import NewTask
from django_dhara.results import read_results
from django_dhara.signals import current_task

if TYPE_CHECKING:
    from django_dhara.enqueue import Row
    from django_dhara.results import TaskResult


def new_ones(database: str, rows: Sequence[Row], new_task: Callable[[Row], NewTask]) -> list[Row]:
    """Return the rows to insert. The others get the result of the task that waits.

    It needs a transaction, which holds the keys and the tasks that were met.

    Args:
        new_task: the values of a row's columns.
    """
    chosen: dict[bytes, Row] = {}
    for row in rows:
        if row.twin_key is not None and (row.twin_key not in chosen or _replaces(row)):
            chosen[row.twin_key] = row
    met = _met(sql.on(database), chosen, new_task)
    _give_results(database, [row for row in rows if row.twin_key in met], met)
    return [row for row in rows if row.twin_key is None or (row.twin_key not in met and chosen[row.twin_key] is row)]


def _replaces(row: Row) -> bool:
    return row.unique is not None and row.unique.replace


def _met(execute: sql.Execute, chosen: dict[bytes, Row], new_task: Callable[[Row], NewTask]) -> dict[bytes, UUID]:
    """The tasks that stand for these calls, by key. The keys of all others are taken for the new tasks."""
    open_, met = dict(sorted(chosen.items())), {}
    while open_:
        keys = [(key, row.unique is not None and row.unique.until == "ended") for key, row in open_.items()]
        found = twins.find(execute, current_task.get(), keys)
        for key, twin in found.items():
            if twin.is_alive and _stands(execute, twin, open_[key], new_task):
                met[key] = twin.task
                del open_[key]
        takings = [twins.Taking(key, row.id, row.delay_seconds or 0.0) for key, row in open_.items()]
        for key in twins.take(execute, takings, found) if takings else ():
            del open_[key]
    return met


def _stands(execute: sql.Execute, twin: twins.Twin, row: Row, new_task: Callable[[Row], NewTask]) -> bool:
    """Does this task stand for the call, after it was given what is new? One that runs stays as it is."""
    if not (_replaces(row) and twin.is_waiting):
        return True
    assert row.unique is not None
    return twins.replace(execute, twin.task, new_task(row), row.unique.max_wait)


def _give_results(database: str, rows: Sequence[Row], met: dict[bytes, UUID]) -> None:
    from django_dhara.models import Task

    if rows:
        found = Task.objects.using(database).filter(id__in=set(met.values()))
        results = {task.id: result for task, result in read_results(found)}
        for row in rows:
            assert row.twin_key is not None
            row.result = duplicate(results[met[row.twin_key]])


def duplicate(result: TaskResult) -> TaskResult:
    """A copy of the result, for a further call that has met its task."""
    result = copy(result)
    object.__setattr__(result, "duplicate", True)
    object.__setattr__(result, "committed", False)
    return result
