"""Provides `enqueue_many()`, and functions that validate the calls and keys passed by user code."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import replace
from typing import Any
from uuid import UUID

from django_dhara.compat import DjangoTask, TaskResultDoesNotExist
from django_dhara.database.blocking import blocking
from django_dhara.encoding.payload import check_text
from django_dhara.encoding.snapshots import snapshot
from django_dhara.errors import ShardError
from django_dhara.tasks import registry, scopes, shards
from django_dhara.tasks.after import After, EmptyStage, When, to_after
from django_dhara.tasks.backends import Backend, backend_of
from django_dhara.tasks.definition import Call, Task
from django_dhara.tasks.results import R, TaskResult
from django_dhara.tasks.routing import on_shard, route


@blocking()
def enqueue_many(calls: Iterable[Call[R]], *, after: Any = None, when: When | None = None) -> Sequence[TaskResult[R]]:
    """Enqueue many calls, of one or several functions, with one SQL statement per thousand calls.

    Either all calls are enqueued or none are. They share one transaction, which is the caller's if one is open.

    Args:
        calls: from `task.bind(...)` or `Call(task, args, kwargs)`, all for the same backend.
        after, when: as in `Task.using`, for all calls. If `calls` is empty, a task that waits for the results waits for
            `after` instead.

    Returns:
        The results, in the order of `calls`.

    Raises:
        ArgumentsError, PayloadError, IdempotencyConflict: as in `enqueue`, for the first invalid call.
        ValueError: the calls belong to several backends, or to several shards.
    """
    calls = validate_calls(calls, "enqueue_many")
    if after is not None or when is not None:
        upstreams = None if after is None else to_after(after)
        calls = with_upstreams(calls, upstreams, when)
        if upstreams and not calls:
            return EmptyStage(upstreams)
    if not calls:
        return []
    calls = route(calls)
    aliases = {call.task.backend for call in calls}
    if len(aliases) > 1:
        raise ValueError(
            f"enqueue_many() requires all calls to use the same backend, but got {', '.join(sorted(aliases))}."
        )
    backend: Backend = backend_of(calls[0].task)
    return backend.enqueue_many(calls)


def validate_calls(calls: Iterable[Call], place: str) -> list[Call]:
    """Return the calls as a list, or raise TypeError if an item is not a Call. `place` is used in the message."""
    items = collect_calls(calls)
    for call in items:
        if not isinstance(call, Call):
            raise TypeError(f"{place} takes calls created with task.bind(...), not {type(call).__name__}.")
    return items


def collect_calls(calls: object) -> list[Any]:
    """Return one or several calls as a list, without checking them."""
    if isinstance(calls, Iterator):
        return [*map(_with_own_arguments, calls)]
    return list(calls) if isinstance(calls, Iterable) else [calls]


def _with_own_arguments(call: object) -> object:
    """Copy the arguments of a `Call(...)` before its generator goes on, as `bind()` does."""
    if not isinstance(call, Call) or call._bound_in is not None:  # noqa: SLF001
        return call
    args, kwargs = call.args and snapshot(call.args), call.kwargs and snapshot(call.kwargs)
    return call if args is call.args and kwargs is call.kwargs else replace(call, args=args, kwargs=kwargs)


def with_upstreams(calls: list[Call], upstreams: After | None, when: When | None) -> list[Call]:
    """Return the calls with the dependencies `upstreams` added. A task used by several calls is copied only once."""
    copies: dict[int, Task] = {}
    for key, task in {id(call.task): call.task for call in calls}.items():
        if not isinstance(task, Task):
            raise TypeError(f"{task.module_path} cannot wait for other tasks: decorate it with django_dhara.task.")
        copies[key] = task.using(after=[task.after, upstreams] if task.after and upstreams else upstreams, when=when)
    return [replace(call, task=copies[id(call.task)]) for call in calls]


def resolve_key(task: Any, key: object, alias: str, place: str) -> tuple[Any, str]:
    """Given a function and an idempotency key, return the task's id and backend. Otherwise, return `task` and `alias`.

    `place` is the name of the calling function, for the error message.
    """
    is_function = isinstance(task, DjangoTask)  # type: ignore[misc]  # a plain class at run time
    if is_function != (key is not None):
        raise TypeError(f"{place}() takes either a task's id or result, or a task function and an idempotency key=.")
    if key is None:
        return task, alias
    if (found := _find_by_key(task, str(key))) is None:
        raise TaskResultDoesNotExist(f"No task of {task.module_path} has the idempotency key {str(key)!r}.")
    return found[1], found[0].alias


def _find_by_key(task: DjangoTask, key: str) -> tuple[Any, UUID] | None:
    """Return the backend and the id of the function's task that has this idempotency key.

    Keys are unique only within a shard, so every shard must answer. Otherwise, a message could reach another tenant.

    Raises:
        ShardError: several shards have a task with this key.
    """
    try:
        check_text(key, "key", max_length=len(key))
    except ValueError:  # such a key cannot be stored
        return None
    backends = [backend_of(on_shard(task, shard)) for shard in shards.expand(task.backend)]
    found = [(backend, id_) for backend in backends if (id_ := find_in_backend(backend, task, key))]
    if len({id_ for _, id_ in found}) > 1:
        raise ShardError(
            f"Tasks of {task.module_path} have the idempotency key {key!r} in several shards: "
            f"{', '.join(backend.alias for backend, _ in found)}. Name the shard with using(backend=...)."
        )
    return found[0] if found else None


def find_in_backend(backend: Backend, task: DjangoTask, key: str) -> UUID | None:
    """Return the id of the function's task that has this idempotency key in the caller's scope."""
    if scopes.SEPARATOR in key:  # it would name another scope
        return None
    return backend.find_by_key(registry.names_of(task), key, scopes.caller_scope(task, backend.settings))
