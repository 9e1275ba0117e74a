"""Chooses the shard for a new task or event. docs/reference/shards.md lists the rules."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cache
from inspect import Parameter
from itertools import islice
from typing import Any

from django.db import DatabaseError, InterfaceError, connections
from django.utils.module_loading import import_string

from django_dhara.compat import DjangoTask, TaskResult, TaskResultDoesNotExist
from django_dhara.conf import short_repr
from django_dhara.conf.shards import all_shards, sharded_backends
from django_dhara.database.transactions import is_open
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.typed import instance_database
from django_dhara.errors import DharaError, PayloadError, ShardError
from django_dhara.signals import current_alias
from django_dhara.tasks import shards
from django_dhara.tasks.arguments import bind_arguments
from django_dhara.tasks.definition import Call, copy_task
from django_dhara.tasks.instances import check_instances
from django_dhara.tasks.parameters import parameters_of, positional_names

_ONE_SHARD = (
    "They cannot commit together, because each shard is a database of its own. Group the calls by "
    "django_dhara.shards.shard_for(call), and enqueue each group separately."
)

load_router = cache(import_string)


class _UndecidedError(ShardError):
    """No rule applies. The message is meant for a programmer."""


class OtherShardError(ShardError):
    """An edited call belongs to another shard than its task. The message quotes no argument."""


def route(calls: Sequence[Call], *, shard: str = "") -> list[Call]:
    """Assign the calls of sharded backends to one shard. Other calls are returned unchanged.

    Args:
        shard: the shard for calls on which the router has no opinion, in place of the usual rules.

    Raises:
        ShardError: the router assigns the calls to different shards, or nothing decides on one.
        ArgumentsError: the arguments of a call do not match its function.
    """
    if not sharded_backends():
        return list(calls)
    unassigned = [call for call in calls if shards.is_sharded(call.task.backend)]
    routed = {_ask_router(call.task.backend, call.task, _arguments_by_name(call)) for call in unassigned}
    chosen = (routed | {call.task.backend for call in calls}) & all_shards()
    if len(chosen) > 1:
        raise ShardError(f"These calls belong to different shards: {', '.join(sorted(chosen))}. {_ONE_SHARD}")
    if not unassigned:
        return list(calls)
    if chosen:
        return assign(calls, chosen.pop())
    alias = unassigned[0].task.backend
    if shard not in shards.expand(alias):
        values = [value for call in unassigned for value in (*call.args, *call.kwargs.values())]
        shard = _upstream_shard(alias, unassigned) or infer_shard(alias, unassigned[0].task.module_path, values)
    return assign(calls, shard)


def route_input(calls: Sequence[Call]) -> list[Call]:
    """Like `route()`, for calls whose arguments come from a form or a request.

    Raises:
        ShardError: the router has failed, or it is not certain that a model instance is from the task's shard.
    """
    with input_errors():
        calls = route(calls)
    for call in calls:
        check_call_instances(call, is_input=True)
    return calls


def check_same_shard(old: Call, new: Call) -> None:
    """Raise `ShardError` if an edit makes the router choose another shard than that of `new`, where the task is.

    Args:
        old: the call before the edit, with the function's own backend.
    """
    alias, shard, before = old.task.backend, new.task.backend, ""
    if not shards.is_sharded(alias):
        return
    with input_errors():
        after = _ask_router(alias, old.task, _arguments_by_name(new))
    with suppress(Exception):  # the old arguments may be wrong in any way
        before = _ask_router(alias, old.task, _arguments_by_name(old))
    if after not in ("", shard, before):  # the task may have been put into its shard against the router's choice
        raise OtherShardError(
            f"These arguments belong to the shard {after!r}, but the task is in {shard!r}, and cannot move. Enqueue a "
            "new task instead, for example with “Run a task” in the admin."
        )


def check_call_instances(call: Call, *, is_input: bool = False) -> None:
    """Apply `check_instances()` to a call that has not been encoded yet."""
    if call.task.backend in all_shards():
        with suppress(PayloadError):  # this is reported when the call is stored
            types = encode_call(call.task, call.args, call.kwargs, max_bytes=2**31).types
            check_instances(types, call.task.backend, is_input=is_input)


@contextmanager
def input_errors() -> Iterator[None]:
    """Raise `ShardError` if the project's router fails, as it may for arguments that no program would pass."""
    try:
        yield
    except _UndecidedError:
        raise ShardError("These arguments do not determine a shard. Choose one.") from None
    except (DharaError, DatabaseError, InterfaceError, TaskResultDoesNotExist):
        raise
    except Exception as error:
        raise ShardError(f"Cannot choose a shard for these arguments ({type(error).__name__}). Check them.") from error


def assign(calls: Sequence[Call], shard: str) -> list[Call]:
    """Assign the calls of sharded backends to this shard. A task that several calls use is copied only once."""
    tasks = {id(call.task): call.task for call in calls}
    for task in tasks.values():
        if shards.is_sharded(task.backend) and shard not in shards.expand(task.backend):
            raise ShardError(f"{task.module_path} cannot join calls in {shard!r}, which is not one of its shards.")
    copies = {key: on_shard(task, shard) for key, task in tasks.items()}
    return [replace(call, task=copies[id(call.task)]) for call in calls]


def on_shard(task: Any, shard: str) -> Any:
    """Return a copy of the task for this shard, or the task itself if that is not one of its backend's shards."""
    return copy_task(task, backend=shard) if shard != task.backend and shard in shards.expand(task.backend) else task


def route_event(topic: Any, arguments: Mapping[str, Any], alias: str) -> str:
    """Return the backend that stores an event: `alias` itself or, if that is sharded, one of its shards."""
    if not shards.is_sharded(alias):
        return alias
    return _ask_router(alias, topic, dict(arguments)) or infer_shard(
        alias, f"the event {topic.name!r}", arguments.values()
    )


def route_subscribers(calls: Iterable[Call], declared: str, alias: str) -> list[Call]:
    """Assign the calls of an event's sharded subscribers to shards.

    Args:
        declared, alias: the backend of the topic, and the one that stores the event. If the topic is sharded, the
            calls join the event. Otherwise, each is routed like any other call.
    """
    if shards.is_sharded(declared):
        calls = [replace(call, task=on_shard(call.task, alias)) for call in calls]
    return [route([call], shard="" if declared == "default" else alias)[0] for call in calls]


def _arguments_by_name(call: Call) -> dict[str, Any]:
    """Return the call's arguments by parameter name, however they were passed, together with the defaults."""
    bind_arguments(call.task, call.args, call.kwargs)
    defaults = {item.name: item.default for item in parameters_of(call.task) if item.default is not Parameter.empty}
    return {**defaults, **dict(zip(positional_names(call.task), call.args, strict=False)), **call.kwargs}


def _ask_router(alias: str, subject: Any, arguments: dict[str, Any]) -> str:
    """Return the shard that the project's router chooses, or "" if there is no router or it has no opinion."""
    options = sharded_backends()[alias]
    answer = load_router(options.router)(subject, arguments) if options.router else None
    if answer is None or answer in options.shards:
        return answer or ""
    if shard := _shard_in_database(alias, answer):
        return shard
    name = subject.module_path if isinstance(subject, DjangoTask) else subject.name  # type: ignore[misc]
    raise ShardError(
        f"{options.router} returned {short_repr(answer)} for {name}. It must return None, the alias of a shard "
        f"({', '.join(options.shards)}) or the alias of a shard's database."
    )


def _shard_in_database(alias: str, database: object) -> str:
    return next((shard for shard in shards.expand(alias) if shards.database_of(shard) == database), "")


def _upstream_shard(alias: str, calls: Iterable[Call]) -> str:
    """Return the shard of a task that one of the calls waits for."""
    for call in calls:
        for value in _unpacked((*call.args, *call.kwargs.values())):
            if isinstance(value, TaskResult) and value.backend in shards.expand(alias):  # type: ignore[misc]
                return str(value.backend)
        for task_id in after.ids() if (after := getattr(call.task, "after", None)) else ():
            return shards.locate(task_id, alias)
    return ""


def infer_shard(alias: str, subject: str, values: Iterable[Any] = ()) -> str:
    """Return the shard that the circumstances suggest. If the backend `alias` is not sharded, return `alias`.

    Args:
        subject: what needs a shard, for the error message.
        values: the arguments, which may include model instances.

    Raises:
        ShardError: nothing suggests a shard, and there is no DEFAULT_SHARD.
    """
    if not shards.is_sharded(alias):
        return alias
    options = sharded_backends()[alias]
    shard = (
        _shard_in_transaction(alias)
        or _shard_of_instances(alias, values)
        or _running_shard(alias)
        or options.default_shard
    )
    if not shard:
        raise _UndecidedError(
            f"Cannot tell which shard of TASKS[{alias!r}] is meant for {subject}. Call this inside "
            f"atomic(using=...) of the shard's database, name one of the shards ({', '.join(options.shards)}) with "
            "backend=..., or set ROUTER or DEFAULT_SHARD in the backend's OPTIONS."
        )
    return shard


def current_shard(alias: str) -> str:
    """Return the shard of the open transaction or of the running task, or "" if there is none."""
    return _shard_in_transaction(alias) or _running_shard(alias)


def _running_shard(alias: str) -> str:
    running_alias = current_alias.get()
    return running_alias if running_alias and running_alias in shards.expand(alias) else ""


def _shard_in_transaction(alias: str) -> str:
    """Return the only shard on which a transaction is open. Those that a TestCase wraps around a test do not count."""
    used = connections.all(initialized_only=True)
    databases = [connection.alias for connection in used if connection.atomic_blocks and is_open(connection)]
    found = {_shard_in_database(alias, database) for database in databases} - {""}
    return found.pop() if len(found) == 1 else ""


def _shard_of_instances(alias: str, values: Iterable[Any]) -> str:
    from django.db.models import Model

    for instance in (value for value in _unpacked(values) if isinstance(value, Model)):
        if shard := _shard_in_database(alias, instance_database(instance)):
            return shard
    return ""


def _unpacked(values: Iterable[Any]) -> Iterator[Any]:
    """Yield the values, with each list replaced by its first item."""
    for value in values:
        yield from islice(value, 1) if isinstance(value, list | tuple | set | frozenset) else [value]
