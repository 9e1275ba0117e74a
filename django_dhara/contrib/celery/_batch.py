"""Collects the rows of a flow, so that they are inserted together.

A row has its id before it is inserted, so later steps can already refer to it. The rows are inserted early if the
project's own code could look for them, and if a later step refers to a call that may turn out to be a duplicate.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, TypeVar

from django.utils import timezone

from django_dhara.contrib.celery import _lookup, signals
from django_dhara.contrib.celery._unmapped import warn

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult
    from django_dhara.tasks import Call
    from django_dhara.tasks.rows import Row

F = TypeVar("F", bound=Callable[..., Any])

_own_methods: list[Callable[..., Any]] = []


def batchable(method: F) -> F:
    """Mark a method that works even if its task is inserted later. An override of the method is not marked."""
    _own_methods.append(method)
    return method


def is_batchable(method: object) -> bool:
    return getattr(method, "__func__", None) in _own_methods


class Batch:
    """The rows of one flow that have not been inserted yet. Use it in a transaction."""

    def __init__(self) -> None:
        from django_dhara.backend import DharaBackend  # imported here because the module reads settings
        from django_dhara.enqueue import general, rows

        self._backend = _lookup.get_backend()
        self._is_usable = type(self._backend) is DharaBackend  # other backends may override `enqueue_many()`
        self._general, self._build_row = general, partial(rows.build_row, self._backend)
        self._rows: dict[str, Row] = {}
        #: The Celery ids that the caller has chosen, by the ids of their rows.
        self._task_ids: dict[str, object] = {}

    def accepts(self, task: Task) -> bool:
        """Return whether a call of this task can be added. An override or a receiver may expect its row to exist."""
        return (
            self._is_usable
            and is_batchable(task.apply_async)
            and is_batchable(task.app.send_task)
            and not task.app.conf.task_always_eager
            and not signals.after_task_publish.has_listeners(task.name)
        )

    def add(self, call: Call, task_id: object = None) -> tuple[str, Callable[[], TaskResult]]:
        """Validate a call. Return the id of its task, and a function that returns its result."""
        row = self._build_row(call)
        self._rows[row.id] = row
        if task_id is not None:
            self._task_ids[row.id] = task_id
        if row.unique:
            self.insert()
        return self._get_result(row).id if row.unique else row.id, partial(self._get_result, row)

    def insert(self) -> None:
        rows, task_ids, self._rows, self._task_ids = self._rows, self._task_ids, {}, {}
        if task_ids:
            _lookup.release_task_ids(task_ids.values())
        if rows:
            self._general.insert_and_announce(self._backend, [*rows.values()])
        for row_id, task_id in task_ids.items():
            warn_if_duplicate(self._get_result(rows[row_id]), task_id)

    def _get_result(self, row: Row) -> TaskResult:
        from django_dhara.results import new_task_result

        if row.id in self._task_ids:
            self.insert()
        if row.id in self._rows:
            return new_task_result(row.task, row.id, timezone.now(), row.encoded, self._backend.alias, row.state)
        return self._general.Enqueued(self._backend, [row])[0]


def warn_if_duplicate(result: TaskResult, task_id: object) -> None:
    if result.duplicate:
        warn(
            f"A call of {result.task.module_path} with the task_id {task_id!r} is already waiting, so this call adds "
            "no task, and the waiting one keeps its time and options. Revoke it first, or use another id."
        )
