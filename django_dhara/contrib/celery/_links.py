"""Implements `link` and `link_error`. Callbacks are enqueued at the same time as the task they are linked to.

A callback waits for the task to succeed, like the next step of a chain. An errback (error callback) cannot be enqueued
directly, because its arguments are not known until the task fails. Instead, the built-in task `celery.errback` is
enqueued with `when="dead"`, and that task calls the errback.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from inspect import Parameter, ismethod
from typing import TYPE_CHECKING, Any

from django_dhara.compat import signature as signature_of
from django_dhara.contrib.celery import (
    _arguments,
    _graph,
    _loading,
    _lookup,
    _metadata,
    _notes,
    _options,
    _sending,
    _state,
    _status,
    _tenants,
)
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._request import Context, ExceptionInfo
from django_dhara.contrib.celery.canvas import Signature, chain, group, signature
from django_dhara.contrib.celery.exceptions import ChordError, TaskError
from django_dhara.contrib.celery.result import AsyncResult, native_result_of
from django_dhara.errors import Snooze
from django_dhara.signals import call_while_handling
from django_dhara.tasks.after import to_after
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult

ERRBACK = "celery.errback"
#: The maximum time between checks when an errback is waiting for the remaining tasks of a chord header to finish.
MAX_PAUSE_SECONDS = 30


@blocking
def send(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> AsyncResult:
    """Enqueue a call together with its callbacks and errbacks in one transaction."""
    own_position = _sending.get_position(task, options)
    if not own_position.retry_of and (retry := _sending.find_bypassed_retry(task, options)):
        return retry
    if own_position.retry_of:  # the links of the first call are still waiting, so an override must not add them again
        inherited = [option for name, option in _sending.LINK_OPTIONS.items() if own_position.followers.get(name)]
        options = _options.without_keys(options, *inherited)
    callbacks, errbacks = (_to_signatures(options.get(name)) for name in ("link", "link_error"))
    if not (callbacks or errbacks):
        return _sending.send(task, args, kwargs, options)
    with nullcontext() if own_position.batch else _lookup.get_backend().atomic():
        result = _sending.send(task, args, kwargs, options)
        start = _sending.FlowPosition(batch=own_position.batch)
        for callback in callbacks:
            callback.enqueue(start.following(result, "callbacks"))
        row, position = native_result_of(result), start.following(result, "errbacks")
        for errback in errbacks:
            relay = _loading.task_named(ERRBACK).si(errback, row.id)
            # The relay inherits the schema from `position`.
            headers = _options.without_keys(options.get("headers") or {}, _tenants.HEADER)
            relay.set(queue=row.task.queue_name, headers=headers or None)
            relay.enqueue(replace(position, after=to_after([row, *own_position.header]), when="dead"))
    return result


def _to_signatures(links: Any) -> list[Signature]:
    return [signature(link) for link in _options.as_list(links)]


def signals_outcome(task: Task) -> bool:
    """Return whether the task sends `task_success` and `task_failure`. In Celery, an errback is part of the failed run.

    `celery.errback` keeps its hooks and its other signals, which may set up and clean up what the errback needs.
    """
    return task.name != ERRBACK


def relay_failure(self: Task, errback: Mapping[str, Any], row_id: str) -> None:
    """Call the errback of a DEAD task, or the errback of a chord's body if a task in the chord's header is DEAD."""
    context = self.request.dhara
    assert context is not None
    linked_task, dead_task = _lookup.find_row(row_id), _graph.find_dead_upstream(context.task_result.id)
    header_failed = linked_task is not None and _failed_as_chord_body(linked_task, dead_task)
    # Celery calls the errback only after every task in the header has finished.
    if header_failed and _graph.has_runnable_upstream(row_id):
        raise Snooze(min(context.lease / 2, MAX_PAUSE_SECONDS))
    request = Context(id=self.request.parent_id, root_id=self.request.root_id, args=(), kwargs={})
    if failed_task := linked_task if header_failed else dead_task or linked_task:
        run = _notes.get_run(context)
        run.inputs = run.inputs._replace(followed=failed_task)  # the errback gets its arguments, so mask its secrets
        request = _metadata.build_request(failed_task, _metadata.get_metadata(failed_task))
        request.args, request.kwargs = _arguments.decode_from_result(failed_task)
        lost = sum(error.exception_class_path == "django_dhara.errors.WorkerLost" for error in failed_task.errors[:-1])
        failures, task = max(failed_task.attempts - 1 - lost, 0), _state.declared.tasks.get(request.task or "")
        request.retries += failures - _status.count_crashes(task, failed_task.errors[:-1], failures)
    call = signature(errback)
    if takes_exception(call):
        error, traceback = _build_failure(dead_task, header_failed=header_failed)
        call_while_handling(error, call, request, error, traceback)
    else:
        call.apply_async((request.id,), parent_id=request.id)


def _failed_as_chord_body(linked_task: TaskResult, dead_task: TaskResult | None) -> bool:
    """Return whether the task failed because another task is DEAD.

    The DEAD task must be in this task's chord header, or in the group that replaced this task.
    """
    if dead_task is None or linked_task.started_at is None:
        return linked_task.started_at is None and (dead_task is None or dead_task.id != linked_task.id)
    linked_group, dead_group = (
        _metadata.get_metadata(task_result).get(_metadata.REQUEST, {}).get("group")
        for task_result in (linked_task, dead_task)
    )
    return dead_group not in (None, linked_group)


def _build_failure(dead_task: TaskResult | None, *, header_failed: bool) -> tuple[Exception, str | None]:
    """Return the exception and the traceback to pass to an errback."""
    if dead_task is None or not dead_task.errors:
        return TaskError("The task failed, but has since been retried or deleted."), None
    cause = _status.rebuild_exception(dead_task)
    # The frames are gone, so their text becomes the cause. A frozen dataclass would refuse a plain assignment.
    BaseException.__setattr__(cause, "__cause__", TaskError(dead_task.errors[-1].traceback))
    if not header_failed:
        return cause, dead_task.errors[-1].traceback
    error = ChordError(f"Dependency {_metadata.get_celery_id(dead_task)} raised {cause!r}")
    error.__cause__ = cause
    return error, None


def run_eager_callbacks(request: Context, value: Any) -> None:
    for callback in _to_signatures(request.callbacks):
        callback.apply_async((value,), parent_id=request.id, root_id=request.root_id)


def run_eager_errbacks(request: Context, error: Exception) -> None:
    for errback in _to_signatures(request.errbacks):
        if not takes_exception(errback):
            errback.apply((request.id,))
            continue
        try:
            call_while_handling(error, errback, request, error, ExceptionInfo(error).traceback)
        except Exception:  # noqa: BLE001 - project code can raise anything
            log_lines.CELERY_HOOK_FAILED.log(function=request.task, task_id=request.id, exc_info=True)


def takes_exception(errback: Signature) -> bool:
    """Return whether the errback should receive the exception rather than just the task id.

    As in Celery, this is the case if the errback is not a bound task and accepts more than one positional argument.
    """
    if errback.immutable or isinstance(errback, (chain, group)):
        return False
    function = getattr(errback.type, "__wrapped__", None)
    if function is None or ismethod(function):
        return False
    try:
        parameters = signature_of(partial(function, *errback.args, **errback.kwargs)).parameters.values()
    except ValueError:  # the arguments do not match the signature; calling the errback will report that
        return False
    kinds = [parameter.kind for parameter in parameters if parameter.kind <= Parameter.VAR_POSITIONAL]
    return len(kinds) > 1 or Parameter.VAR_POSITIONAL in kinds
