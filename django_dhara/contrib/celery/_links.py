"""Implements `link` and `link_error`: callbacks are enqueued together with the task that they wait for.

A callback waits for the task to succeed, like the next step of a chain. An errback's arguments are only known after the
failure, so the built-in task `celery.errback` waits with `when="dead"` and then calls the errback.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import partial
from inspect import Parameter, ismethod
from inspect import signature as signature_of
from typing import TYPE_CHECKING, Any

from django_dhara.contrib.celery import _arguments, _facts, _graph, _loading, _lookup, _options, _sending, _status
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._request import Context, ExceptionInfo
from django_dhara.contrib.celery.canvas import Signature, chain, group, signature
from django_dhara.contrib.celery.exceptions import ChordError, TaskError
from django_dhara.contrib.celery.result import AsyncResult, native_result_of
from django_dhara.errors import Snooze
from django_dhara.tasks.after import to_after
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult

ERRBACK = "celery.errback"
#: The longest polling interval for a chord header in which one task has failed while others are still running.
MAX_PAUSE_SECONDS = 30


@blocking
def send(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> AsyncResult:
    """Enqueue a call and its links atomically."""
    callbacks, errbacks = (_to_signatures(options.get(name)) for name in ("link", "link_error"))
    if not (callbacks or errbacks):
        return _sending.send(task, args, kwargs, options)
    header = _sending.get_position(task, options).header
    with _lookup.get_backend().atomic():
        result = _sending.send(task, args, kwargs, options)
        for each in callbacks:
            each.enqueue(_sending.FlowPosition().following(result, "callbacks"))
        row, place = native_result_of(result), _sending.FlowPosition().following(result, "errbacks")
        for each in errbacks:
            relay = _loading.task_named(ERRBACK).si(each, row.id)
            relay.set(queue=row.task.queue_name, headers=options.get("headers"))
            relay.enqueue(replace(place, after=to_after([row, *header]), when="dead"))
    return result


def _to_signatures(links: Any) -> list[Signature]:
    return [signature(each) for each in _options.as_list(links)]


def relay_failure(self: Task, errback: Mapping[str, Any], row_id: str) -> None:
    """Call the errback of a task that is dead, or of a chord's body whose header has a dead task."""
    context = self.request.dhara
    assert context is not None
    own, dead = _lookup.find(row_id), _graph.find_dead_upstream(context.task_result.id)
    is_header = own is not None and _failed_as_chord_body(own, dead)
    if is_header and _graph.has_runnable_upstream(row_id):  # Celery reports only after the whole header has ended
        raise Snooze(min(context.lease / 2, MAX_PAUSE_SECONDS))
    request = Context(id=self.request.parent_id, root_id=self.request.root_id, args=(), kwargs={})
    if failed := own if is_header else dead or own:
        request = _facts.build_request(failed, _facts.get_metadata(failed))
        request.args, request.kwargs = _arguments.decode_from_result(failed)
    call = signature(errback)
    if _takes_exception(call):
        call(request, *_build_failure(dead, is_header=is_header))
    else:
        call.apply_async((request.id,), parent_id=request.id)


def _failed_as_chord_body(own: TaskResult, dead: TaskResult | None) -> bool:
    """Whether the task failed as the body of a chord, or was replaced by a group in which a member died."""
    if dead is None or own.started_at is None:
        return own.started_at is None and (dead is None or dead.id != own.id)
    own_group, group_id = (_facts.get_metadata(each).get(_facts.REQUEST, {}).get("group") for each in (own, dead))
    return group_id not in (None, own_group)


def _build_failure(dead: TaskResult | None, *, is_header: bool) -> tuple[Exception, str | None]:
    """The exception and the traceback for an errback."""
    if dead is None or not dead.errors:
        return TaskError("The task has failed, and was retried or deleted since."), None
    cause = _status.rebuild_exception(dead)
    if not is_header:
        return cause, dead.errors[-1].traceback
    error = ChordError(f"Dependency {_facts.get_celery_id(dead)} raised {cause!r}")
    error.__cause__ = cause
    return error, None


def run_eager_callbacks(request: Context, value: Any) -> None:
    for each in _to_signatures(request.callbacks):
        each.apply_async((value,), parent_id=request.id, root_id=request.root_id)


def run_eager_errbacks(request: Context, error: Exception) -> None:
    for each in _to_signatures(request.errbacks):
        if not _takes_exception(each):
            each.apply((request.id,))
            continue
        try:
            each(request, error, ExceptionInfo(error).traceback)
        except Exception:  # noqa: BLE001 - project code can raise anything
            log_lines.CELERY_HOOK_FAILED.log(function=request.task, task_id=request.id, exc_info=True)


def _takes_exception(errback: Signature) -> bool:
    """Celery's rule: an errback gets the exception if it is unbound and accepts several positional arguments."""
    if errback.immutable or isinstance(errback, (chain, group)):
        return False
    function = getattr(errback.type, "__wrapped__", None)
    if function is None or ismethod(function):
        return False
    try:
        parameters = signature_of(partial(function, *errback.args, **errback.kwargs)).parameters.values()
    except ValueError:  # the arguments do not fit, which the call will report
        return False
    kinds = [each.kind for each in parameters if each.kind <= Parameter.VAR_POSITIONAL]
    return len(kinds) > 1 or Parameter.VAR_POSITIONAL in kinds
