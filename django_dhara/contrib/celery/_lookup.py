"""Finds the rows behind one of Celery's ids. A caller may have chosen it, and other tasks may have replaced its own."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured

from django_dhara import registry
from django_dhara.compat import TaskResultDoesNotExist, task_backends
from django_dhara.contrib.celery import _state, _values
from django_dhara.dependencies import links
from django_dhara.encoding import payload
from django_dhara.states import QUEUED, State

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


def _memory() -> Any:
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


def _holders(task_id: object) -> Any:
    if not has_rows():
        return [entry for entry in _memory().entries if entry.claim.idempotency_key == key_of(task_id)]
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
    stored = backend().get_result(id_).return_value
    while _values.kind_of(stored) == _values.REPLACED and isinstance(stored[_values.VALUE], str):
        stored = backend().get_result(stored[_values.VALUE]).return_value
    return decode(stored)


def for_each(nested: Any, convert: Callable[[Any], Any]) -> Any:
    return [for_each(each, convert) for each in nested] if isinstance(nested, list) else convert(nested)


def dead_upstream(result: TaskResult) -> TaskResult | None:
    """A DEAD task that holds this one, directly or through others."""
    ids: set[Any] = {result.id} if result.state == State.HELD else set()
    while ids:
        ids, dead = _upstream_rows(ids) if has_rows() else _upstream_entries(ids)
        if dead:
            return backend().get_result(str(dead))
    return None


def _upstream_rows(owners: set[Any]) -> tuple[set[Any], Any]:
    from django_dhara.models import Link

    unmet = Link.objects.using(rows().db).filter(status__in=(links.OPEN, links.DEAD), owner_id__in=owners)
    ids = unmet.values_list("upstream_id", flat=True)
    return set(ids), min(rows().filter(id__in=ids, state=State.DEAD).values_list("id", flat=True), default=None)


def _upstream_entries(owners: set[Any]) -> tuple[set[Any], Any]:
    found = [each for entry in map(_memory().find, owners) for each in (*entry.after, *entry.parts)]
    return {each.id for each in found}, next((each.id for each in found if each.state == State.DEAD), None)
