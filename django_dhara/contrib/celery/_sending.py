"""Implements `apply_async` by enqueuing a django_dhara task."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from contextvars import ContextVar
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

from django.db import connections

from django_dhara.contrib.celery import (
    _arguments,
    _lookup,
    _metadata,
    _native,
    _options,
    _publishing,
    _state,
    _tenants,
    signals,
)
from django_dhara.contrib.celery._batch import Batch, warn_if_duplicate
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._unmapped import REMEDIES, warn
from django_dhara.contrib.celery.result import AsyncResult, EagerResult, GroupResult, header_of, native_result_of
from django_dhara.contrib.celery.utils import uuid
from django_dhara.errors import ArgumentsError
from django_dhara.tasks import Call
from django_dhara.tasks import Task as NativeTask
from django_dhara.tasks.after import After, When, to_after
from django_dhara.tasks.definition import copy_task

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult
    from django_dhara.run.context import Context

#: The `apply_async` options that are supported.
OPTIONS = ("countdown", "eta", "expires", "queue", "priority", "task_id", "headers", "time_limit", "soft_time_limit")
#: Options that do not change how a task runs. They configure the broker, or only affect what its result shows.
IGNORED_OPTIONS = {"add_to_parent", "compression", "connection", "ignore_result", "retry", "retry_policy", "serializer"}
#: Options that are copied to the task's request. Most of them are set by Celery rather than by the user, and can also
#: appear in signatures that Celery has serialized.
_REQUEST_OPTIONS = (
    "headers",
    "retries",
    "time_limit",
    "soft_time_limit",
    "parent_id",
    "root_id",
    "group_index",
    "shadow",
)
#: The option that fills each of the request's lists of links.
LINK_OPTIONS = {"callbacks": "link", "errbacks": "link_error"}
ROUTE_OPTIONS = {"headers", "priority", "queue"}
ROUTE_HINT = "A route can set queue, priority and headers."
_PROPERTIES = ("app_id", "correlation_id", "reply_to", "user_id")
KNOWN_OPTIONS = {
    *OPTIONS,
    *IGNORED_OPTIONS,
    *_REQUEST_OPTIONS,
    *_PROPERTIES,
    "chord",
    "group_id",
    "link",
    "link_error",
    "route_name",
}


@dataclass(frozen=True, slots=True)
class FlowPosition:
    """A call's position in a flow.

    It is passed as the `dhara_place` option, so that it is preserved when a project overrides `apply_async`.
    """

    after: After | None = None
    #: Arguments to prepend to the call's own arguments. They hold the result of the previous step.
    inputs: tuple[Any, ...] = ()
    #: The run that this call replaces, if any.
    part_of: Context | None = None
    #: If this call retries or replaces a task, the Celery id that it inherits from that task.
    continues: str | None = None
    #: If this call is a retry, its cause; see `_status.describe_retry`.
    retry_of: list[Any] | None = None
    when: When | None = None
    #: The name of the list in the parent's request that contains this call: "chain", "callbacks" or "errbacks". If the
    #: call follows a group, the value is "body".
    role: str | None = None
    #: The lengths of `chain`, `callbacks` and `errbacks` in this call's request.
    followers: Mapping[str, int] = field(default_factory=dict)
    #: Extra attributes for this call's request, such as `parent_id`.
    attributes: Mapping[str, Any] = field(default_factory=dict)
    #: If this call is the body of a chord, the tasks in the chord's header. If any of them fails, the body's errbacks
    #: are called.
    header: tuple[After, ...] = ()
    #: Whether the task has to take the lock of its class when it starts; see `_locks`.
    needs_lock: bool = False
    #: The schema in which the call runs, unless it names another; see `_tenants`.
    schema: str | None = None
    #: False if the call waits for another caller's equal task, whose run must not change that schema.
    follows_schema: bool = True
    #: The batch that collects the call's row, unless the row is inserted at once.
    batch: Batch | None = None

    @property
    def is_required(self) -> bool:
        """Return whether losing this position would make the task run too early or with the wrong arguments."""
        return bool(self.after or self.inputs or self.part_of)

    def following(self, result: Any, role: str) -> FlowPosition:
        """Return the position of the next step. `result` is the result of enqueuing the step at this position."""
        parent = previous_result = native_result_of(result)
        after = to_after(previous_result) if previous_result else self.after
        attributes = dict(self.attributes)
        while parent and isinstance(parent, list):
            parent = parent[-1]
        if parent:
            parent_id = _metadata.get_celery_id(parent)
            root_id = _metadata.get_section(_metadata.get_metadata(parent), _metadata.REQUEST).get("root_id")
            attributes |= {"parent_id": parent_id, "root_id": root_id or parent_id}
        header, role = (header_of(result), "body") if isinstance(result, GroupResult) else ((), role)
        return replace(
            self,
            after=after,
            inputs=(previous_result,),
            role=role if parent else self.role,
            attributes=attributes,
            header=header,
            schema=schema_of_last_call(result) or self.schema,
            follows_schema=not parent.duplicate if parent else self.follows_schema,
        )


def schema_of_last_call(result: Any) -> str | None:
    """Ask the call and not its row, because the row of a duplicate can belong to another tenant."""
    while isinstance(result, GroupResult) and result.results:
        result = result.results[-1]
    return result.schema if isinstance(result, AsyncResult) else None


@dataclass(frozen=True, slots=True)
class _Step:
    """The step of a flow that is being enqueued."""

    name: str
    position: FlowPosition
    #: The results of the task's own calls so far.
    results: list[AsyncResult] = field(default_factory=list)
    #: The results of calls that an override has passed on to other tasks, with the step's position.
    forwarded: list[AsyncResult] = field(default_factory=list)


_pending_step: ContextVar[_Step | None] = ContextVar("dhara_step", default=None)


def enqueue_step(
    name: str, position: FlowPosition, apply_async: Callable[[], Any], *, prefers_row: bool = False
) -> Any:
    """Call a step's `apply_async`, which the project may have overridden, and return the step's result.

    The position is passed in a context variable, since an override may reject extra options. An override may also
    return nothing, or put the call off with `on_commit()`. Later steps and the flow's result need the row, so that
    callback is called at once. Workers still cannot see the task before the commit. Of several callbacks, none is
    called, because there is no telling which of them does something else.

    Args:
        prefers_row: return the task's own row, if it has one, even if the override returns another result.
    """
    connection = connections[_lookup.get_backend().settings.database]
    earlier_callbacks, step = len(connection.run_on_commit), _Step(name, position)
    token = _pending_step.set(step)
    try:
        returned = apply_async()
        while not step.results and _is_put_off(returned, connection.run_on_commit[earlier_callbacks:]):
            connection.run_on_commit.pop()[1]()
    finally:
        _pending_step.reset(token)
    results = step.results or step.forwarded
    if results and returned is results[-1]:
        return returned
    if results and isinstance(returned, AsyncResult) and not isinstance(returned, EagerResult):
        # A call that was put off looks like a duplicate to a lock, but its row shows that it is not one.
        prefers_row |= returned.is_duplicate or (returned.enqueued is None and returned.id == results[-1].id)
    is_returned = isinstance(returned, AsyncResult | GroupResult) and not prefers_row
    return results[-1] if results and not is_returned else returned


def was_held_back(result: Any) -> bool:
    """Return whether an override of `apply_async` has neither enqueued nor run anything, and no lock is the reason."""
    if isinstance(result, AsyncResult) and not isinstance(result, EagerResult):
        return not (result.get_enqueued or result.is_duplicate)
    return not isinstance(result, EagerResult | GroupResult)


def _is_put_off(returned: Any, callbacks: list[Any]) -> bool:
    """Return whether an override has left the call to one callback, and not run it or enqueued another task instead."""
    has_happened = isinstance(returned, EagerResult) or (isinstance(returned, AsyncResult) and returned.enqueued)
    is_ours = any(str(getattr(each[1], "__module__", "")).startswith("django_dhara.enqueue") for each in callbacks)
    return len(callbacks) == 1 and not (has_happened or is_ours)


#: The latest retries that were enqueued without `apply_async`, by task name, id and number. If an override has only put
#: the call off, `_links.send()` recognizes it when it arrives.
bypassed_retries: deque[tuple[tuple[str, str, int], AsyncResult]] = deque(maxlen=1000)


def find_bypassed_retry(task: Task, options: Mapping[str, Any]) -> AsyncResult | None:
    key = task.name, str(options.get("task_id")), options.get("retries", 0)
    return dict(bypassed_retries.copy()).get(key) if key[2] else None


def _add_to_step(task: Task, result: AsyncResult) -> None:
    if (step := _pending_step.get()) and (step.name == task.name or result.is_placed):
        (step.results if step.name == task.name else step.forwarded).append(result)


def get_position(task: Task, options: Mapping[str, Any]) -> FlowPosition:
    step = _pending_step.get()
    position: FlowPosition = options.get("dhara_place") or (
        step.position if step and step.name == task.name else FlowPosition()
    )
    return position


@blocking
def send(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], raw_options: Mapping[str, Any]) -> AsyncResult:
    """Enqueue a call with Celery's options.

    This function only counts the call's callbacks and errbacks. The `_links` module enqueues them.
    """
    position = get_position(task, raw_options)
    options = _options.given_options(_options.without_keys(raw_options, "dhara_place"))
    if "task_id" in options:
        options["task_id"] = _lookup.decode_id(options["task_id"])
    if position.retry_of and options.get("task_id") == position.continues:
        del options["task_id"]  # the retry inherits it, and several retries may share it
    route = _options.find_route(task, (args, kwargs, options))
    options = _options.route_options(route) | options
    for problem in describe_unused_route_options(task, route):
        warn(f"{problem} {ROUTE_HINT}")
    _warn_about_options(task, options, position)
    options["dhara_using"] = _options.call_options(task, route, options)
    chosen_id = options.get("task_id")  # an id that is generated for the message cannot be in use
    message = _build_message(task, args, kwargs, options, position) if _publishing.has_receivers() else None
    is_deferred = _is_published_by_worker(task, position)
    if message:
        options["dhara_published_to"] = writers = _publishing.possible_writers(task)
        options["headers"] = message.send_before(lambda name: not is_deferred or name in writers)
    call = _build_call(task, args, kwargs, options, position)
    id_, get_enqueued = position.batch.add(call, chosen_id) if position.batch else _enqueue(call, position, chosen_id)
    result = AsyncResult(str(options.get("task_id", position.continues or id_)))
    result.get_enqueued, result.is_placed = get_enqueued, "dhara_place" in raw_options
    result.ignored = not result.is_placed and ignores_result(task, options)
    result.schema = _tenants.get_schema(options)
    _add_to_step(task, result)
    if message and not is_deferred:
        message.send_after(result.id)
    return result


def _enqueue(call: Call, position: FlowPosition, task_id: object) -> tuple[str, Callable[[], TaskResult]]:
    """Enqueue a call. It takes over `task_id` in the same transaction, so that the id always finds the latest call."""
    backend = _lookup.get_backend()
    needs_transaction = task_id is not None and not connections[backend.settings.database].in_atomic_block
    with backend.atomic() if needs_transaction else nullcontext():
        if task_id is not None:
            _lookup.release_task_ids([task_id])
        [enqueued] = backend.enqueue_many([call]) if position.part_of is None else position.part_of.add(call)
    if task_id is not None:
        warn_if_duplicate(enqueued, task_id)
    return enqueued.id, lambda: enqueued


#: Takes the `args`, the `kwargs` and the index of a group's member, and returns its result.
Repeat = Callable[[Sequence[Any], Mapping[str, Any], int], AsyncResult]


def make_repeat(task: Task, first: AsyncResult, inputs: tuple[Any, ...], batch: Batch) -> Repeat | None:
    """Return a function that adds more members to a group, with the task and the options of the one just added.

    Return None if each call has to go through `send()`, because its arguments can change its options.
    """
    if _publishing.has_receivers() or _options.has_router(task):
        return None
    native = native_result_of(first).task
    if native.unique:  # a duplicate has the options of the existing task
        return None
    metadata = _options.without_keys(native.metadata, _metadata.ORDER)

    def repeat(args: Sequence[Any], kwargs: Mapping[str, Any], index: int) -> AsyncResult:
        args, kwargs = _arguments.encode(task, args, kwargs)
        changes: dict[str, Any] = {_metadata.REQUEST: metadata[_metadata.REQUEST] | {"group_index": index}}
        if order := _arguments.build_order_note(task, args, kwargs):
            changes[_metadata.ORDER] = order
        id_, get_enqueued = batch.add(Call(copy_task(native, metadata=metadata | changes), (*inputs, *args), kwargs))
        return first.copy_with(id=id_, get_enqueued=get_enqueued)

    return repeat


def _is_published_by_worker(task: Task, position: FlowPosition) -> bool:
    """A task that is not one of this project's Celery tasks may run where no publish signal is sent."""
    return bool(position.after) and not task.is_foreign


def has_lock(task: object) -> bool:
    """Return whether the task's class comes from celery-once or celery-singleton."""
    return hasattr(type(task), "_lock_class")


def ignores_result(task: Task, options: Mapping[str, Any]) -> bool:
    default = task.app.conf.task_ignore_result if task.is_foreign or task.ignore_result is None else task.ignore_result
    return bool(options.get("ignore_result", default))


def prepare_eager_arguments(
    task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Validate an eager call, and return its arguments as a worker would receive them."""
    try:
        _arguments.accepted_signature(task).bind(*args, **kwargs)
    except TypeError as error:
        raise ArgumentsError(f"{task.name}{_arguments.accepted_signature(task)}: {error}.") from None
    if (options.get("serializer") or _options.get_option(task, "serializer")) != "json":
        return args, kwargs
    return _arguments.as_received(task, tuple(args), kwargs)


def describe_unused_route_options(task: Task, route: Mapping[str, Any]) -> list[str]:
    names = route.keys() - IGNORED_OPTIONS - ROUTE_OPTIONS - {"exchange", "routing_key"}
    return [f"The option {name!r} in the route of {task.name} has no effect." for name in sorted(names)]


def _warn_about_options(task: Task, options: Mapping[str, Any], position: FlowPosition) -> None:
    """Warn about options that work differently than in Celery. Like Celery, don't reject unknown options."""
    library_options = {"once"} if has_lock(task) and not position.needs_lock else set()
    for name in sorted(options.keys() - KNOWN_OPTIONS - library_options):
        remedy = REMEDIES.get(name, f"The supported options are {', '.join(OPTIONS)}, link and link_error.")
        warn(f"The option {name!r} in a call to {task.name} has no effect. {remedy}")
    if position.after and isinstance(options.get("expires", task.expires), (int, float, timedelta)):
        warn(
            f"{task.name} waits for another task. Its `expires` counts from now, whereas in Celery it counts from "
            "when that task finishes. Pass a datetime as `expires` to set a fixed deadline."
        )


def _build_message(
    task: Task, args: Any, kwargs: Any, options: dict[str, Any], position: FlowPosition
) -> _publishing.Message:
    """Describe a call for the receivers of the publish signals. This sets its `task_id`, which they need to know."""
    needs_id = signals.before_task_publish.receivers and not (task.is_foreign or "unique" in (task.dhara or {}))
    id_ = position.continues or (options.setdefault("task_id", uuid()) if needs_id else None)
    request = {"id": id_, "root_id": id_} | _call_attributes(options, position, _options.timing_options(task, options))
    request |= _metadata.build_placeholders(_flow_metadata(task, options, position))
    queue = (_options.task_options(task) | options["dhara_using"]).get("queue_name", "default")
    if queue == "default" and task.app.conf.task_default_queue == "celery":
        queue = "celery"
    return _publishing.Message(task, args, kwargs, queue, request)


def _build_call(task: Task, args: Any, kwargs: Any, options: dict[str, Any], position: FlowPosition) -> Call:
    stored_args, stored_kwargs = _arguments.encode(task, args, kwargs)
    # If the call is a later step of a flow, its countdown does not start until the previous steps have finished. The
    # worker therefore applies the countdown when it runs the task.
    countdown = _options.to_timedelta(options.pop("countdown", 0), "countdown").total_seconds() if position.after else 0
    custom_id = str(options["task_id"]) if "task_id" in options else None
    timing = _options.timing_options(task, options)
    attributes = _call_attributes(options, position, timing)
    attributes |= {"id": custom_id or position.continues, "pause": max(countdown, 0)}
    native = _native.using(
        task,
        **options["dhara_using"],
        run_after=_options.unless_past(timing["run_after"]),
        expires=timing["expires"],
        after=position.after,
        when=position.when,
        idempotency_key=custom_id and _lookup.make_idempotency_key(custom_id),
        metadata=_metadata.build_metadata(
            attributes,
            _flow_metadata(task, options, position),
            _arguments.build_order_note(task, stored_args, stored_kwargs),
        ),
    )
    if position.retry_of and isinstance(native, NativeTask):
        native = replace(native, unique=None)  # otherwise the retry would count as a duplicate of the running task
    return Call(native, (*position.inputs, *stored_args), stored_kwargs)


def beat_metadata(
    options: Mapping[str, Any], order: list[Any], *, lifetime: Any, countdown: float = 0, needs_lock: bool = False
) -> Any:
    """Build the metadata for the tasks of a beat entry. They expire `lifetime` seconds after their scheduled time."""
    attributes = _request_attributes(options) | {"lasts": lifetime, "pause": countdown}
    return _metadata.build_metadata(attributes, {"retries_expire": bool(lifetime), "needs_lock": needs_lock}, order)


def _call_attributes(options: Mapping[str, Any], position: FlowPosition, timing: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of the request that are both published and stored."""
    times = {"eta": _options.to_iso_time(timing["run_after"]), "expires": _options.to_iso_time(timing["expires"])}
    return {**ancestor_ids(), **position.attributes, **_request_attributes(options), **times}


def _request_attributes(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that become attributes of the request."""
    attributes = {name: options.get(name) for name in (*_REQUEST_OPTIONS, "ignore_result")}
    attributes["group"] = options.get("group_id")
    properties = {name: options[name] for name in _PROPERTIES if name in options}
    return _options.without_none(attributes) | {"properties": properties}


def _flow_metadata(task: Task, options: Mapping[str, Any], position: FlowPosition) -> dict[str, Any]:
    flow: dict[str, Any] = {"role": position.role, "retry_of": position.retry_of, "needs_lock": position.needs_lock}
    flow |= position.followers
    flow["detached"] = not options.get("add_to_parent", True)
    if schema := _tenants.get_schema(options):
        flow["inherits_schema"] = position.follows_schema and position.schema == schema
    # The task that calls an errback does not exist in Celery, so it is never published.
    flow["unpublished"] = (
        _is_published_by_worker(task, position) and position.role != "errbacks" and _publishing.has_receivers()
    )
    flow["published_to"] = flow["unpublished"] and options.get("dhara_published_to")
    for name, option in LINK_OPTIONS.items():
        flow[name] = position.followers.get(name, 0) + len(_options.as_list(options.get(option)))
    return flow


def ancestor_ids(*, is_eager: bool = False) -> dict[str, Any]:
    """Return the `parent_id` and `root_id` for a call made by the running task, or {} outside a task.

    As in Celery, only an eager call loses them inside a task that was called as a function.
    """
    if (caller := _state.get_current_task() if is_eager else _state.get_worker_task()) is None:
        return {}
    return _options.without_none({"parent_id": caller.request.id, "root_id": caller.request.root_id})
