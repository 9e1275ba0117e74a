"""Looks up tasks by their Celery id, including custom ids and tasks that were replaced with `Task.replace()`."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import nullcontext, suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.db import connections
from django.db.models import BooleanField, F, Q
from django.db.models.expressions import RawSQL
from django.utils import timezone

from django_dhara.compat import TaskResultDoesNotExist, task_backends
from django_dhara.contrib.celery import _notes, _order, _state, _values
from django_dhara.database.fragments import skip_scan
from django_dhara.database.locking import lock_tasks
from django_dhara.encoding import payload
from django_dhara.operate import tasks
from django_dhara.states import QUEUED, State

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend
    from django_dhara.models import Task as Row
    from django_dhara.models import TaskQuerySet
    from django_dhara.results import TaskResult

#: The maximum number of tasks to read in one statement.
MAX_READ = 1000
#: The function is the first column of the keys' index. It is read from there, since this process may not know the task.
_HAS_KEYED_FUNCTION = f"""function = ANY (ARRAY(
    WITH RECURSIVE {skip_scan("keyed", "dhara_task", "function", "idempotency_key IS NOT NULL")}
    SELECT function FROM keyed))"""
_HAS_CELERY_ID = f"""dhara_task.id = ANY (%s::uuid[] || ARRAY(
    SELECT id FROM dhara_task WHERE {_HAS_KEYED_FUNCTION} AND idempotency_key = ANY (%s::text[])))"""


def get_backend(alias: str | None = None) -> QueueBackend:
    """Return the backend with this alias, or else the one that all Celery tasks use.

    Raises:
        ImproperlyConfigured: the configured backend is not a django_dhara backend.
    """
    from django_dhara.backend import QueueBackend  # imported here because the module reads settings

    alias = alias or _state.get_current_app().conf.dhara_backend
    backend = task_backends[alias]
    if not isinstance(backend, QueueBackend):
        raise ImproperlyConfigured(
            f"TASKS[{alias!r}] uses {type(backend).__name__}, but Celery tasks require "
            "django_dhara.backend.DharaBackend. "
            "Change its BACKEND, or set CELERY_DHARA_BACKEND to another alias."
        )
    return backend


def uses_database() -> bool:
    """Return whether tasks are stored in the database. The test backends keep them in memory."""
    return not hasattr(get_backend(), "memory")


def task_queryset() -> TaskQuerySet:
    from django_dhara.models import Task

    return Task.objects.get_queryset().using(get_backend().settings.database)


def memory_store() -> Any:
    backend: Any = get_backend()
    return backend.memory


def decode_id(task_id: Any) -> Any:
    """Projects often keep ids in Redis, whose client returns bytes."""
    return task_id.decode(errors="replace") if isinstance(task_id, bytes) else task_id


def make_idempotency_key(task_id: object) -> str:
    """Return the idempotency key under which a custom task id is stored."""
    return f"celery:{payload.plain(task_id)}"


def find(task_id: object) -> TaskResult | None:
    """Return the task with this Celery id. Once a task has ended, a later call may have taken over its id."""
    return find_each([task_id])[0]


def find_each(task_ids: Collection[object]) -> list[TaskResult | None]:
    """Like `find()`, but for many ids in one statement."""
    if uses_database():
        oldest_first = sorted(_read(task_ids), key=lambda pair: pair[0].id)
        by_id = {row.id: result for row, result in oldest_first}
        by_key = {row.idempotency_key: result for row, result in oldest_first}
        found = [(by_id.get(_to_uuid(id_)), by_key.get(make_idempotency_key(id_))) for id_ in task_ids]
    else:
        successors = (next((find_row(row.id) for row in _find_by_custom_ids([id_])), None) for id_ in task_ids)
        found = [*zip(map(find_row, task_ids), successors, strict=True)]
    return [own if own and not own.is_finished else successor or own for own, successor in found]


class ReadAhead:
    """Finds the tasks of a list that is visited in order, by reading the following ones in the same statement."""

    def __init__(self, task_ids: Sequence[object]) -> None:
        self._task_ids, self._start = task_ids, -MAX_READ
        self._found: dict[int, TaskResult | None] = {}

    def find(self, index: int) -> TaskResult | None:
        """Return the task at this index. Asking again reads again, because the caller is then waiting for it.

        The number of tasks to read follows the caller's progress, so that frequent waits do not reread the whole list.
        """
        if index not in self._found:
            size = min(max(index - self._start, 1) * 10, MAX_READ)
            self._found, self._start = dict(enumerate(find_each(self._task_ids[index : index + size]), index)), index
        return self._found.pop(index)


def find_row(id_: object) -> TaskResult | None:
    with suppress(TaskResultDoesNotExist):
        return get_backend().get_result(str(id_))
    return None


def release_task_ids(task_ids: Iterable[object]) -> None:
    """Allow custom task ids to be reused, as Celery does, except those of tasks that are still queued."""
    if uses_database():
        _find_by_custom_ids(task_ids).exclude(state__in=QUEUED).update(idempotency_key=None)
        return
    for entry in _find_by_custom_ids(task_ids):
        if entry.state not in QUEUED:
            entry.claim.idempotency_key = None


def find_all(task_ids: Collection[object]) -> Iterator[TaskResult]:
    """Return the tasks that have one of these Celery ids, either as the id of their row or as a custom id."""
    if not uses_database():
        return filter(None, map(find, task_ids))
    return (result for _, result in _read(task_ids))


def _read(task_ids: Collection[object]) -> Iterator[tuple[Row, TaskResult]]:
    """Read the tasks in one statement, because status pages do this for each attribute of a result."""
    from django_dhara.results import read_results

    row_ids = [*filter(None, map(_to_uuid, task_ids))]
    has_id = RawSQL(_HAS_CELERY_ID, (row_ids, [*map(make_idempotency_key, task_ids)]), BooleanField())  # noqa: S611
    return read_results(task_queryset().filter(has_id))


def _to_uuid(task_id: object) -> Any:
    with suppress(ValueError):
        return UUID(str(task_id))
    return None


def has_started(result: TaskResult) -> bool:
    """Return whether the task's function is running. A prefetched task is RUNNING before that."""
    return result.state == State.RUNNING and result.last_attempted_at is not None


def cancel_unstarted(ids: Collection[Any]) -> None:
    """Cancel the tasks, except those whose function is running. The locks keep workers from starting the others."""
    if not uses_database():
        cancel(ids)
        return
    rows = task_queryset()
    with lock_tasks(rows.db, ids, "NO KEY UPDATE"):
        unstarted = rows.filter(id__in=ids).exclude(state=State.RUNNING, attempted_at__isnull=False)
        cancel([*unstarted.values_list("id", flat=True)])


def cancel(ids: Collection[Any]) -> None:
    if uses_database():
        tasks.cancel(ids, backend=get_backend().alias, subtasks=False)
        return
    for entry in map(memory_store().find, ids):
        if entry.state in QUEUED:
            entry.state, entry.finished_at = State.CANCELED, timezone.now()


def clear_reasons(ids: Collection[Any]) -> None:
    """Remove the reasons for which these tasks were canceled."""
    if uses_database():
        task_queryset().filter(id__in=ids, state=State.CANCELED).update(reason=None)
        return
    for entry in map(memory_store().find, ids):
        entry.reason = None


def delete(ids: Sequence[UUID]) -> None:
    """Delete finished tasks, except those that other tasks need. The test backends keep all for their assertions."""
    if ids and uses_database():
        from django_dhara.models import Link

        database = get_backend().settings.database
        Link.objects.using(database).filter(upstream_id__in=ids, kind=Link.Kind.WATCH).delete()  # `get()` may leave one
        # Waiting for a row in a transaction that may hold other locks could deadlock.
        change = tasks.change if connections[database].in_atomic_block else tasks.change_each
        change("delete", ids, database=database)


def is_waiting_for_lock(task: str) -> bool:
    """Return whether this task takes its lock when it starts, and has not taken it yet; see `_locks`."""
    needs_lock = Q(metadata__has_key=payload.SLOT_KEY) | Q(metadata__contains={"celery.flow": {"needs_lock": True}})
    has_no_lock = Q(checkpoint__isnull=True) | Q(checkpoint=_notes.PAUSED)
    return uses_database() and task_queryset().filter(needs_lock, has_no_lock, id=task).exists()


def was_terminated(task: str) -> bool:
    """Return whether a task was canceled while it was running."""
    was_running = Q(cancel_requested_at__lt=F("finished_at"), attempted_at__isnull=False)
    return uses_database() and task_queryset().filter(was_running, id=task).exists()


def _find_by_custom_ids(task_ids: Iterable[object]) -> Any:
    keys = {*map(make_idempotency_key, task_ids)}
    if not uses_database():
        return [entry for entry in memory_store().entries if entry.claim.idempotency_key in keys]
    has_keyed_function = RawSQL(_HAS_KEYED_FUNCTION, (), BooleanField())  # noqa: S611
    return task_queryset().filter(has_keyed_function, idempotency_key__in=keys)


def iter_successors(result: TaskResult, *, skip_pruned: bool = False) -> Iterator[TaskResult]:
    """Yield the task itself or, if it was replaced, the tasks that replaced it."""
    results_to_visit = [result]

    def visit(id_: str) -> None:
        with suppress(TaskResultDoesNotExist) if skip_pruned else nullcontext():
            results_to_visit.append(get_backend().get_result(id_))

    for task_result in results_to_visit:  # the list grows during the loop
        # Read the raw value. For a typed result, the `return_value` property would load model instances.
        return_value: Any = getattr(task_result, "_return_value", None)
        has_returned = task_result.state == State.COMPLETED and not task_result.reason
        if has_returned and _values.get_kind(return_value) == _values.REPLACED:
            map_nested(return_value[_values.VALUE], visit)
        else:
            yield task_result


def decode(stored: Any) -> Any:
    """Decode a stored value. If it is the result of a task that was replaced, use the replacement's result."""
    return _values.decode(stored, lambda ids: map_nested(ids, _load_result_value))


def _load_result_value(id_: str) -> Any:
    encoded_value = stored_value(get_backend().get_result(id_))
    while _values.get_kind(encoded_value) == _values.REPLACED and isinstance(encoded_value[_values.VALUE], str):
        encoded_value = stored_value(get_backend().get_result(encoded_value[_values.VALUE]))
    return decode(encoded_value)


def stored_value(result: TaskResult) -> Any:
    """Return the encoded result of a task, with dict keys in the order in which its function returned them."""
    return _order.apply_note(result.return_value, _notes.get_note(result).get("order"))


def get_expiry(task: UUID) -> datetime | None:
    """Return the task's expiry time.

    A task that was revived or copied has no expiry time, even if the original call set one.
    """
    row = task_queryset().only("expires_at").get(id=task) if uses_database() else memory_store().find(task)
    expires_at: datetime | None = row.expires_at
    return expires_at


def map_nested(nested: Any, convert: Callable[[Any], Any]) -> Any:
    return [map_nested(item, convert) for item in nested] if isinstance(nested, list) else convert(nested)
