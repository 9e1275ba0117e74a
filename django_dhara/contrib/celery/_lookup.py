"""Finds the rows behind one of Celery's ids. A caller may have chosen it, and other tasks may have replaced its own."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.core.exceptions import ImproperlyConfigured
from django.utils import timezone

from django_dhara.compat import TaskResultDoesNotExist, task_backends
from django_dhara.contrib.celery import _notes, _order, _state, _values
from django_dhara.encoding import payload
from django_dhara.operate import tasks
from django_dhara.states import QUEUED, State
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend
    from django_dhara.models import TaskQuerySet
    from django_dhara.results import TaskResult


def backend() -> QueueBackend:
    """The backend of all of Celery's tasks.

    Raises:
        ImproperlyConfigured: it is not one of ours.
    """
    from django_dhara.backend import QueueBackend  # its import reads the settings

    alias = _state.get_current_app().conf.dhara_backend
    found = task_backends[alias]
    if not isinstance(found, QueueBackend):
        raise ImproperlyConfigured(
            f"TASKS[{alias!r}] is {type(found).__name__}, and Celery's tasks need django_dhara.backend.DharaBackend. "
            "Change it, or name another alias in CELERY_DHARA_BACKEND."
        )
    return found


def has_rows() -> bool:
    """False for the backends of tests, which keep their tasks in memory."""
    return not hasattr(backend(), "memory")


def rows() -> TaskQuerySet:
    from django_dhara.models import Task

    return Task.objects.get_queryset().using(backend().settings.database)


def memory() -> Any:
    in_memory: Any = backend()
    return in_memory.memory


def key_of(task_id: object) -> str:
    """The idempotency key under which a caller's own id is found."""
    return f"celery:{payload.plain(task_id)}"


def find(task_id: object) -> TaskResult | None:
    with suppress(TaskResultDoesNotExist):
        return backend().get_result(str(task_id))
    with suppress(TaskResultDoesNotExist):
        for holder in _holders(task_id):
            return backend().get_result(str(holder.id))
    return None


def free(task_id: object) -> None:
    """Take a caller's id from a task that no longer waits: in Celery, a further call with the same id runs, too."""
    if has_rows():
        _holders(task_id).exclude(state__in=QUEUED).update(idempotency_key=None)
        return
    for entry in _holders(task_id):
        if entry.state not in QUEUED:
            entry.claim.idempotency_key = None


def cancel(ids: Collection[Any]) -> None:
    if has_rows():
        tasks.cancel(ids, backend=backend().alias)
        return
    for entry in map(memory().find, ids):
        if entry.state in QUEUED:
            entry.state, entry.finished_at = State.CANCELED, timezone.now()


def _holders(task_id: object) -> Any:
    if not has_rows():
        return [entry for entry in memory().entries if entry.claim.idempotency_key == key_of(task_id)]
    functions = list(registry.paths())  # the index of the keys begins with the function
    return rows().filter(function__in=functions, idempotency_key=key_of(task_id)).only("id")


def successors(result: TaskResult) -> Iterator[TaskResult]:
    """The tasks that stand for this one: itself, or those that have replaced it."""
    open_ = [result]
    for each in open_:  # it grows
        if each.state == State.COMPLETED and not each.reason and _values.kind_of(each.return_value) == _values.REPLACED:
            for_each(each.return_value[_values.VALUE], lambda id_: open_.append(backend().get_result(id_)))
        else:
            yield each


def decode(stored: Any) -> Any:
    """A stored value, with the results of their successors in place of those of replaced tasks."""
    return _values.decode(stored, lambda ids: for_each(ids, _value_of))


def _value_of(id_: str) -> Any:
    stored = stored_value(backend().get_result(id_))
    while _values.kind_of(stored) == _values.REPLACED and isinstance(stored[_values.VALUE], str):
        stored = stored_value(backend().get_result(stored[_values.VALUE]))
    return decode(stored)


def stored_value(result: TaskResult) -> Any:
    """The encoded result of a task, in the order in which its function has returned it."""
    return _order.restored(result.return_value, _notes.of(result).get("order"))


def expiry_of(task: UUID) -> datetime | None:
    """When a task expires. One that was revived or copied does not, whatever its call has said."""
    found: datetime | None = (rows().only("expires_at").get(id=task) if has_rows() else memory().find(task)).expires_at
    return found


def for_each(nested: Any, convert: Callable[[Any], Any]) -> Any:
    return [for_each(each, convert) for each in nested] if isinstance(nested, list) else convert(nested)
