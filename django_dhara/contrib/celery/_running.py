"""One run with Celery's hooks and signals: in a worker, or eagerly in the caller."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import datetime, timedelta
from socket import gethostname
from typing import TYPE_CHECKING, Any

from django.utils import timezone

from django_dhara.contrib.celery import (
    _arguments,
    _lookup,
    _options,
    _retries,
    _sending,
    _state,
    _values,
    signals,
    states,
)
from django_dhara.contrib.celery._request import Context, ExceptionInfo
from django_dhara.contrib.celery.canvas import Signature, enqueue_whole
from django_dhara.contrib.celery.exceptions import Ignore, Reject, Retry
from django_dhara.contrib.celery.result import EagerResult, enqueued_by
from django_dhara.contrib.celery.utils import uuid
from django_dhara.errors import Cancel, PayloadError, Snooze
from django_dhara.retry import MAX_DELAY
from django_dhara.states import EXPIRED
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.compat import TaskResult
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.run.context import Context as RunContext

#: The reason of a task that is CANCELED by its function.
IGNORED = "The function raised Ignore."

# --------------------------------------------------------------------------------------------------------- in a worker


def in_worker(task: Task, context: RunContext, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a claimed task. Returns or raises what makes the worker settle it as Celery would."""
    _keep_times(context)
    request = request_of(context.task_result, context.metadata)
    request.args, request.kwargs = _arguments.decode(args, kwargs)
    request.update(dhara=context, retries=request.retries + context.failures, next_tries=[])
    request.delivery_info["priority"] *= _options.priority_sign(task)
    state, value = _run(task, request)
    if request.replaced_by is not None:
        return hand_over(context, request.replaced_by)
    if request.next_tries or state == states.RETRY:
        return _retry(task, request, request.next_tries or [value], _arguments.decode(args, kwargs))
    if state == states.SUCCESS:
        return _storable(value)
    if isinstance(value, Ignore):
        raise Cancel(IGNORED)
    if isinstance(value, Reject) and value.requeue and _options.setting(task, "acks_late"):
        raise Snooze(_retries.REQUEUE_SECONDS)
    raise value


def _keep_times(context: RunContext) -> None:
    """Keep the times that no enqueue could set: the countdown of a later step, and the expiry of a slot."""
    facts = context.metadata.get("celery", {})
    if "pause" in facts and context.checkpoint is None:
        context.save_checkpoint("paused")
        raise Snooze(facts["pause"])
    due, started = context.task_result.enqueued_at, context.task_result.started_at
    if "lasts" in facts and due and started and started - due > timedelta(seconds=facts["lasts"]):
        raise Cancel(EXPIRED)


def request_of(result: TaskResult, metadata: Mapping[str, Any]) -> Context:
    facts = _values.decode(metadata.get("celery", {}))
    headers = {name: value for name, value in facts.get("headers", {}).items() if not hasattr(Context, name)}
    id_, task = facts.get("id", result.id), result.task
    request = Context(headers, id=id_, root_id=id_, task=task.module_path, args=result.args, kwargs=result.kwargs)
    request.update(facts, delivery_info={"exchange": "", "routing_key": task.queue_name, "priority": task.priority})
    return request


def _storable(value: Any) -> Any:
    try:
        return _values.encode(value, "result")
    except PayloadError:
        return value  # the worker stores what it can, with a warning


def _retry(task: Task, request: Context, retries: list[Retry], received: tuple[Any, Any]) -> Any:
    """Fail this attempt. If the row cannot be the next one, because the calls or the budget differ, add other rows."""
    context, last = request.dhara, retries[-1]
    assert context is not None
    calls = [(each.sig or task.signature(*received), _seconds(each)) for each in retries]
    call, seconds = calls[-1]
    is_same = (list(call.args), call.kwargs) == received and call.options.keys().isdisjoint(_sending.OPTIONS)
    if len(calls) == 1 and is_same and seconds <= MAX_DELAY and not context.is_last_attempt:
        raise _retries.delayed(last.exc if isinstance(last.exc, Exception) else last, seconds)
    delivery = request.delivery_info
    options = {"queue": delivery["routing_key"], "priority": delivery["priority"]}
    options |= {name: request.get(name) for name in ("headers", "time_limit", "soft_time_limit")}
    fixed = {"retries": request.retries + 1, "dhara_place": _sending.Place(part_of=context, continues=request.id)}
    with _lookup.backend().atomic():
        for call, seconds in calls:
            added = _sending.send(task, call.args, call.kwargs, options | call.options | fixed | {"countdown": seconds})
    return _pointer(added)


def _seconds(retry: Retry) -> float:
    when = _options.moment(retry.when) - timezone.now() if isinstance(retry.when, datetime) else retry.when
    return max(_options.length(when or 0, "countdown").total_seconds(), 0)


def hand_over(context: RunContext, replacement: Signature) -> dict[str, Any]:
    """Enqueue calls as parts of a run. Returns the result of that run, which points to theirs."""
    return _pointer(enqueue_whole(replacement, _sending.Place(part_of=context)))


def _pointer(result: object) -> dict[str, Any]:
    return _values.mark(_values.REPLACED, _lookup.for_each(enqueued_by(result), lambda each: each.id))


# ------------------------------------------------------------------------------------------------------------- eagerly


def eagerly(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> EagerResult:
    """Run a task and its retries now, without a row."""
    id_, retries, throw = options.get("task_id") or uuid(), options.get("retries") or 0, options.get("throw")
    delivery = {"is_eager": True, **{name: options.get(name) for name in ("exchange", "routing_key", "priority")}}
    facts = {"id": id_, "root_id": id_, "task": task.name, "is_eager": True, **_sending.ancestors()}
    while True:
        request = Context(facts, args=args, kwargs=kwargs, retries=retries)
        request.update(headers=options.get("headers"), delivery_info=delivery)
        state, value = _run(task, request, propagates=task.app.conf.task_eager_propagates if throw is None else throw)
        if not (isinstance(value, Retry) and value.sig):
            break
        args, kwargs, retries = value.sig.args, value.sig.kwargs, retries + 1
    if state != states.FAILURE:
        return EagerResult(id_, value, state, name=task.name)
    log_lines.CELERY_EAGER_FAILED.log(function=task.name, task_id=id_, exc_info=value)
    return EagerResult(id_, value, state, ExceptionInfo(value).traceback, task.name)


# ---------------------------------------------------------------------------------------------------------------- both


def _run(task: Task, request: Context, *, propagates: bool = False) -> tuple[str, Any]:
    """Returns Celery's state, and what the function has returned or raised."""
    limits = [request.get(name, getattr(task, name)) for name in ("time_limit", "soft_time_limit")]
    request.update(called_directly=False, hostname=gethostname(), timelimit=limits)
    named = {"task_id": request.id, "task": task, "args": request.args, "kwargs": request.kwargs}
    token = _state.calls.set((*_state.calls.get(), (task, request)))
    state = value = None
    try:
        signals.task_prerun.send(task, **named)
        state, value = _call(task, request, propagates)
        if state in states.READY_STATES:
            _hook(request, task.after_return, state, value, request.id, request.args, request.kwargs, None)
        return state, value
    finally:
        signals.task_postrun.send(task, **named, retval=value, state=state)
        _state.calls.reset(token)


def _call(task: Task, request: Context, propagates: bool) -> tuple[str, Any]:
    try:
        task.before_start(request.id, request.args, request.kwargs)
        value = task(*request.args, **request.kwargs)
    except (Ignore, Cancel, Snooze) as error:
        return states.IGNORED, error
    except Reject as error:
        return states.REJECTED, error
    except Exception as error:
        if propagates:
            raise
        return _report(task, request, error), error
    _hook(request, task.on_success, value, request.id, request.args, request.kwargs)
    signals.task_success.send(task, result=value)
    return states.SUCCESS, value


def _report(task: Task, request: Context, error: Exception) -> str:
    einfo = ExceptionInfo(error)
    if isinstance(error, Retry):
        _hook(request, task.on_retry, error.exc, request.id, request.args, request.kwargs, einfo)
        signals.task_retry.send(task, request=request, reason=error, einfo=einfo)
        return states.RETRY
    _hook(request, task.on_failure, error, request.id, request.args, request.kwargs, einfo)
    named = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
    signals.task_failure.send(task, **named, exception=error, traceback=einfo.tb, einfo=einfo)
    return states.FAILURE


def _hook(request: Context, hook: Callable[..., object], *arguments: Any) -> None:
    """In a worker, the outcome of the function stands whatever a hook raises afterwards."""
    try:
        hook(*arguments)
    except Exception:
        if request.is_eager:
            raise
        log_lines.CELERY_HOOK_FAILED.log(function=request.task, task_id=request.id, exc_info=True)
