"""Skips unique calls for which an equal task is already waiting; see `Unique`."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from copy import copy
from typing import TYPE_CHECKING
from uuid import UUID

from django.db import transaction

from django_dhara.database import sql
from django_dhara.encoding.stored_options import PREDECESSOR, SHARED, with_options
from django_dhara.models import Task
from django_dhara.results import read_results
from django_dhara.signals import current_task
from django_dhara.tasks.backends import backend_of, wake_at_commit
from django_dhara.tasks.rows import Row, new_task
from django_dhara.unique import keys

if TYPE_CHECKING:
    from django_dhara.results import TaskResult


def rows_to_insert(database: str, rows: Sequence[Row]) -> list[Row]:
    """Return the rows to insert. Duplicates are left out, and get the existing task's result instead.

    Call this in a transaction, so that the keys and the existing tasks stay locked.
    """
    calls = group_by_unique_key(rows)
    existing_ids = find_existing(sql.on(database), calls)
    if existing_ids:
        existing_tasks = Task.objects.using(database).filter(id__in=set(existing_ids.values()))
        results = {task.id: result for task, result in read_results(existing_tasks)}
        for key, id_ in existing_ids.items():
            for row in calls[key]:
                row.result = copy_as_duplicate(results[id_])
    ids_to_insert = {_choose_call(equal_calls).id for key, equal_calls in calls.items() if key not in existing_ids}
    new_rows = [row for row in rows if row.twin_key is None or row.id in ids_to_insert]
    for row in new_rows if current_task.get() else ():
        if row.twin_key and not row.is_part:  # the run may go on to add an equal call as its subtask
            row.metadata = with_options(row.metadata, {SHARED: True})
    return new_rows


def group_by_unique_key(rows: Sequence[Row]) -> dict[bytes, list[Row]]:
    """Group the rows of unique calls by their key. Other rows are ignored."""
    calls = defaultdict(list)
    for row in rows:
        if row.twin_key is not None:
            calls[row.twin_key].append(row)
    return calls


def _choose_call(equal_calls: list[Row]) -> Row:
    """Choose which of several equal calls supplies the task's arguments."""
    return next((row for row in reversed(equal_calls) if row.replaces), equal_calls[0])


def find_existing(execute: sql.Execute, calls: dict[bytes, list[Row]]) -> dict[bytes, UUID]:
    """Return the existing tasks that these calls duplicate, by key. The other keys are reserved for new tasks."""
    existing_ids = _find_by_earlier_keys(execute, calls)
    remaining_calls = {key: _choose_call(calls[key]) for key in sorted(calls.keys() - existing_ids.keys())}
    while remaining_calls:
        lookups = [keys.lookup_keys(row)[0] for row in remaining_calls.values()]
        candidates = keys.find(execute, current_task.get(), lookups)
        for key, candidate in sorted(candidates.items()):  # always lock in sorted order, to avoid deadlocks
            if _merge_into_existing(execute, candidate, calls[key]):
                existing_ids[key] = candidate.task
                del remaining_calls[key]
            elif candidate.is_waiting:
                row = remaining_calls[key]
                row.metadata = with_options(row.metadata, {PREDECESSOR: candidate.task.hex})
        assignments = [
            keys.KeyAssignment(key, row.id, row.delay_seconds or 0.0) for key, row in remaining_calls.items()
        ]
        for key in keys.assign_keys(execute, assignments, candidates) if assignments else ():
            del remaining_calls[key]
    return existing_ids


def _find_by_earlier_keys(execute: sql.Execute, calls: dict[bytes, list[Row]]) -> dict[bytes, UUID]:
    """Like `find_existing()`, for tasks from before a rename or a scope. No new task gets one of their keys."""
    rows = {key: _choose_call(equal_calls) for key, equal_calls in calls.items() if equal_calls[0].earlier_twin_keys}
    lookups = {lookup[0]: lookup for row in rows.values() for lookup in keys.lookup_keys(row)[1:]}
    # Look without a lock first, because it would keep the task of another scope from starting.
    candidates = keys.find(execute, current_task.get(), [*lookups.values()], lock=False) if lookups else {}
    matches = {
        earlier: key
        for key, row in rows.items()
        for earlier in row.earlier_twin_keys
        if earlier in candidates and _is_duplicate(row, candidates[earlier])
    }
    locked = keys.find(execute, current_task.get(), [lookups[each] for each in matches]) if matches else {}
    return {
        matches[earlier]: candidate.task
        for earlier, candidate in sorted(locked.items())
        if _merge_into_existing(execute, candidate, calls[matches[earlier]])
    }


def _is_duplicate(row: Row, existing_task: keys.ExistingTask) -> bool:
    return existing_task.is_alive and (row.scope is None or row.scope.includes(existing_task.metadata))


def _merge_into_existing(execute: sql.Execute, existing_task: keys.ExistingTask, equal_calls: list[Row]) -> bool:
    """Merge duplicate calls into a waiting task. Returns False if they are not, or no longer, its duplicates.

    A task that had already started keeps its arguments and its times.
    """
    row = _choose_call(equal_calls)
    database = backend_of(row.task).settings.database
    if not _is_duplicate(row, existing_task):
        return False
    if not existing_task.is_waiting:
        # Marking the task now would lock its row until the commit, so that its worker could not renew the lease.
        transaction.on_commit(lambda: keys.join(execute, existing_task, equal_calls), using=database, robust=True)
        return True
    if not keys.join(execute, existing_task, equal_calls):
        return False
    if any(existing_task.is_due_after(new_task(call)) for call in equal_calls):
        wake_at_commit(database, row.task.backend, existing_task.queue)
    if not (row.unique and row.unique.replace):
        return True
    return keys.replace(execute, existing_task.task, new_task(row), row.unique.max_wait)


def merge_new_times(execute: sql.Execute, rows: Sequence[Row]) -> None:
    """After a bulk insert, give each new unique task the times that suit all the calls that were merged into it."""
    for equal_calls in group_by_unique_key(rows).values():
        row = _choose_call(equal_calls)
        times = ((call.expires, call.task.run_after, call.delay_seconds) for call in equal_calls)
        if row.enqueued_at and len(set(times)) > 1:
            calls, own = [*map(new_task, equal_calls)], new_task(row)
            if row.replaces:
                calls = [call._replace(run_at=own.run_at, delay=own.delay) for call in calls]
            keys.merge(execute, UUID(row.id), calls)


def copy_as_duplicate(result: TaskResult) -> TaskResult:
    """Return a copy of the result that is marked as a duplicate."""
    result = copy(result)
    object.__setattr__(result, "duplicate", True)
    object.__setattr__(result, "committed", False)
    return result
