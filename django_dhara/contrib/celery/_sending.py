"""Turns `apply_async` into an enqueue."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any

from django_dhara.contrib.celery import _arguments, _lookup, _native, _options, _state, _values, signals
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._unmapped import REMEDIES, refuse
from django_dhara.contrib.celery._warnings import warn
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.contrib.celery.utils import uuid
from django_dhara.dependencies.after import After
from django_dhara.errors import ArgumentsError
from django_dhara.tasks import Call
from django_dhara.tasks import Task as NativeTask

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.run.context import Context

#: The options of a call that have an effect.
OPTIONS = ("countdown", "eta", "expires", "queue", "priority", "task_id", "headers", "time_limit", "soft_time_limit")
#: Those about the way to a broker, or about what is always stored.
NEEDLESS = {"add_to_parent", "compression", "connection", "ignore_result", "retry", "retry_policy", "serializer"}


@dataclass(frozen=True, slots=True)
class Place:
    """Where a call stands in a flow. It passes through `apply_async`, which projects override, as an option."""

    after: After | None = None
    #: Arguments before its own: the result of the step before it.
    inputs: tuple[Any, ...] = ()
    #: The run that it replaces.
    part_of: Context | None = None
    #: The id of the task that it retries.
    continues: str | None = None


@blocking
def send(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], given: Mapping[str, Any]) -> AsyncResult:
    """Enqueue a call with Celery's options."""
    options = _options.without_none(given)
    place = options.pop("dhara_place", Place())
    _check(task, options)
    message = _announce(task, args, kwargs, options, place)
    call = _call(task, args, kwargs, options, place)
    if "task_id" in options:
        _lookup.free(options["task_id"])
    [enqueued] = _lookup.backend().enqueue_many([call]) if place.part_of is None else place.part_of.add(call)
    result = AsyncResult(str(options.get("task_id", enqueued.id)))
    result.enqueued, result.is_placed = enqueued, "dhara_place" in given
    message["headers"]["id"] = result.id
    signals.after_task_publish.send(task.name, **message)
    return result


def as_received(
    task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Check an eager call, and return its arguments as a worker would get them."""
    try:
        _arguments.accepted(task).bind(*args, **kwargs)
    except TypeError as error:
        raise ArgumentsError(f"{task.name}{_arguments.accepted(task)}: {error}.") from None
    if (options.get("serializer") or _options.setting(task, "serializer")) != "json":
        return args, kwargs
    return _arguments.decode(*_arguments.encode(task, tuple(args), kwargs))


def refuse_links(options: Mapping[str, Any]) -> None:
    for name in ("link", "link_error"):
        if options.get(name):
            refuse(name)


def _check(task: Task, options: Mapping[str, Any]) -> None:
    """Celery takes any option, so an unknown one must not stop a call that has always worked."""
    refuse_links(options)
    for name in sorted(options.keys() - {*OPTIONS, *NEEDLESS, "retries"}):
        remedy = REMEDIES.get(name, f"The options are {', '.join(OPTIONS)}.")
        warn(f"The option {name!r} of a call of {task.name} has no effect. {remedy}")


def _announce(task: Task, args: Any, kwargs: Any, options: dict[str, Any], place: Place) -> dict[str, Any]:
    """Send `before_task_publish`, whose receivers read the id and add headers. Returns what they were given."""
    headers = {**options.get("headers", {}), "task": task.name}
    queue = options.get("queue") or task.queue or task.app.conf.task_default_queue
    message = {"body": (args, kwargs, {}), "headers": headers, "exchange": "", "routing_key": queue}
    if signals.before_task_publish.receivers:
        is_keyless = task.is_foreign or "unique" in (task.dhara or {})
        headers["id"] = place.continues or (None if is_keyless else options.setdefault("task_id", uuid()))
        signals.before_task_publish.send(task.name, **message, properties={}, declare=[], retry_policy=None)
        options["headers"] = {name: value for name, value in headers.items() if name not in ("id", "task")}
    return message


def _call(task: Task, args: Any, kwargs: Any, options: dict[str, Any], place: Place) -> Call:
    stored, named = _arguments.encode(task, args, kwargs)
    # The countdown of a later step begins when the steps before it have ended.
    pause = _options.length(options.pop("countdown", 0), "countdown").total_seconds() if place.after else 0
    chosen = str(options["task_id"]) if "task_id" in options else None
    native = _native.using(
        task,
        **_options.of_call(task, args, kwargs, options),
        **_options.times(task, options),
        after=place.after,
        idempotency_key=chosen and _lookup.key_of(chosen),
        metadata=metadata(options, id=chosen or place.continues, pause=max(pause, 0), **ancestors()),
    )
    if place.continues and isinstance(native, NativeTask):
        native = replace(native, unique=None)  # the run that it retries would be its like
    return Call(native, (*place.inputs, *stored), named)


def metadata(options: Mapping[str, Any], **facts: Any) -> dict[str, Any] | None:
    """The metadata of a row: what its request needs, and no column has."""
    facts |= {name: options.get(name) for name in ("headers", "retries", "time_limit", "soft_time_limit")}
    kept = {name: _values.encode(value, name) for name, value in facts.items() if value}
    return {"celery": kept} if kept else None


def ancestors() -> dict[str, Any]:
    """The ids of the task that makes a call, and of the first task that led to it."""
    caller = _state.get_current_task()
    return (
        {}
        if caller is None
        else _options.without_none({"parent_id": caller.request.id, "root_id": caller.request.root_id})
    )
