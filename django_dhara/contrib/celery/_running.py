"""Runs a task with Celery's hooks and signals, either in a worker or eagerly in the calling process."""

from __future__ import annotations

import operator
from asyncio import CancelledError
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from datetime import datetime, timedelta
from functools import partial
from socket import gethostname
from time import monotonic
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.utils import timezone

from django_dhara.contrib.celery import (
    _arguments,
    _graph,
    _links,
    _locks,
    _lookup,
    _metadata,
    _notes,
    _options,
    _order,
    _publishing,
    _retries,
    _sending,
    _sentry,
    _state,
    _status,
    _tenants,
    _values,
    signals,
    states,
)
from django_dhara.contrib.celery._blocking import blocking
from django_dhara.contrib.celery._request import Context, ExceptionInfo, FollowerPlaceholder
from django_dhara.contrib.celery._unmapped import REMEDIES, warn
from django_dhara.contrib.celery.canvas import Signature, enqueue_whole
from django_dhara.contrib.celery.canvas._flows import was_dropped
from django_dhara.contrib.celery.exceptions import Ignore, Reject, Retry, TaskError
from django_dhara.contrib.celery.result import AsyncResult, EagerResult, GroupResult, native_result_of
from django_dhara.contrib.celery.utils import uuid
from django_dhara.encoding import payload, typed
from django_dhara.errors import Cancel, ChildDied, PayloadError, Snooze, TaskTimeout
from django_dhara.retry import MAX_DELAY
from django_dhara.run import cutoff
from django_dhara.states import EXPIRED
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.run.context import Context as RunContext

# --------------------------------------------------------------------------------------------------------- in a worker


def in_worker(task: Task, context: RunContext, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Run a task in a worker, and translate its Celery outcome into a return value or an exception."""
    metadata = context.metadata
    request = _build_worker_request(task, context, metadata)
    _keep_times(request, context, metadata)
    args, kwargs = _with_ordered_inputs(context, args, kwargs)
    request.args, request.kwargs = _arguments.decode(args, kwargs, metadata)
    run = _notes.get_run(context)
    is_typed = bool(run.inputs.typed or payload.types_of(run.claim.payload))
    plain_form = repr(typed.to_plain([args, kwargs])) if is_typed else None
    _publishing.publish_before_run(task, request, context)

    original = request.retries, deepcopy(request.headers)

    def get_arguments() -> tuple[Any, Any] | None:
        """Return the stored arguments, or None if the row cannot be used again.

        That is so if the run has changed its `retries` or `headers`, or an object in the arguments, which is shared.
        """
        is_intact = not is_typed or repr(typed.to_plain([args, kwargs])) == plain_form
        is_intact &= _values.comparable((request.retries, request.headers)) == _values.comparable(original)
        return _arguments.decode(args, kwargs, metadata) if is_intact else None

    def finish(state: str, value: Any) -> Any:
        _pass_on_schema(request, context, state)
        _cancel_dropped_followers(request, context, _metadata.get_section(metadata, _metadata.FLOW))
        try:
            return _outcome(task, request, state, value, get_arguments)
        except Exception as error:
            if not isinstance(error, (Cancel, Snooze)) and (note := _status.build_error_note(error)):
                _notes.save_note(context, **note)
            raise

    return _run_with_signals(task, request, finish)


def _pass_on_schema(request: Context, context: RunContext, state: str) -> None:
    """A retry or a replacement passes on its own schema instead, and a failed atomic run cannot write anything."""
    if request.replaced_by is not None or request.next_tries or _is_abandoned(request):
        return
    if state == states.SUCCESS:
        _tenants.pass_on(request, request.final_schema)
    elif state in (states.FAILURE, states.REJECTED) and not _notes.get_run(context).is_atomic:
        _tenants.pass_on(request, request.final_schema, ["errbacks"])


def _build_worker_request(task: Task, context: RunContext, metadata: Mapping[str, Any]) -> Context:
    request, claim = _metadata.build_request(context.task_result, metadata), _notes.get_run(context).claim
    crashes = _status.count_crashes(task, context.task_result.errors, context.failures)
    request.update(
        dhara=context, retries=request.retries + context.failures - crashes, next_tries=[], captured_contexts={}
    )
    request.ignore_result = request.ignore_result or _sending.ignores_result(task, {})
    countdown_snooze_count = int(request.get("pause") is not None and _has_paused(context))
    if context.failures > crashes or countdown_snooze_count:
        request.eta = _options.to_iso_time(claim.run_at)
    requeues = max(claim.snoozed - countdown_snooze_count, 0)
    request.row_redeliveries = claim.lost + claim.interrupted + crashes + requeues
    request.delivery_info["redelivered"] = _is_redelivered(request, context)
    if request.delivery_info["priority"]:  # finding the sign reads several settings
        request.delivery_info["priority"] *= _options.priority_sign(task)
    request.properties["priority"] = request.delivery_info["priority"]
    return request


def _is_redelivered(request: Context, context: RunContext) -> bool:
    """In Celery a retry is a new message, so the redeliveries before the latest retry do not count."""
    if not (request.row_redeliveries and context.failures):
        return bool(request.row_redeliveries)
    stored = _lookup.get_backend(context.task_result.backend).get_result(context.task_result.id)
    return request.row_redeliveries != _notes.get_latest_note(stored).get("redeliveries")


def _keep_times(request: Context, context: RunContext, metadata: Mapping[str, Any]) -> None:
    """Apply the timing options that are stored in the metadata rather than in a column.

    There are three such options: the countdown of a step that waits for other steps (stored as "pause"), the lifetime
    of a task created by a beat entry (stored as "lasts"), and the expiry time of a retry.
    """
    attributes, result = _metadata.get_section(metadata, _metadata.REQUEST), context.task_result
    if "pause" in attributes and not _has_paused(context):
        if not _notes.get_run(context).is_atomic:
            context.save_checkpoint(_notes.PAUSED)
        raise Snooze(attributes["pause"])
    is_retry = context.failures and _metadata.get_section(metadata, _metadata.FLOW).get("retries_expire")
    due_at, started_at = result.enqueued_at, result.last_attempted_at if is_retry else result.started_at
    if "lasts" in attributes and due_at and started_at and started_at - due_at > timedelta(seconds=attributes["lasts"]):
        raise Cancel(EXPIRED)
    # The claim query checks the expiry time only before the first run, so later runs must check it here.
    # A first run that a stopping worker has interrupted is an exception, because Celery would have let it finish.
    # The row does not say which run was interrupted, so this is certain only without retries and snoozes.
    claim = _notes.get_run(context).claim
    was_interrupted = claim.interrupted and context.attempt == 1 and not claim.snoozed
    if request.expires and context.lease > 1 and not was_interrupted:
        expiry = _lookup.get_expiry(UUID(result.id))
        if expiry is None:
            request.expires = None
        elif result.last_attempted_at and result.last_attempted_at >= expiry:
            raise Cancel(EXPIRED)


def _has_paused(context: RunContext) -> bool:
    """Return whether the task has waited for its countdown. The snooze of an atomic task rolls back any checkpoint."""
    run = _notes.get_run(context)
    return run.claim.snoozed > 0 if run.is_atomic else context.checkpoint is not None


def _with_ordered_inputs(context: RunContext, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
    """Return the stored arguments.

    If the first is the result of an earlier step and `jsonb` may have altered it, it is reloaded from that step.
    """
    run = _notes.get_run(context)
    if run.inputs.form != "values" or not (args and _order.may_need_note(args[0])):
        return args, kwargs
    stored_args, _ = payload.decode(run.claim.payload)
    return [_arguments.load_input(run.claim.id, stored_args[0]), *args[1:]], kwargs


def _cancel_dropped_followers(request: Context, context: RunContext, flow: Mapping[str, Any]) -> None:
    """Cancel the tasks that the function has removed from its request, as in `self.request.chain = None`."""
    for name in _metadata.FOLLOWERS:
        followers = request.get(name) or ()
        if followers and not (
            len(followers) == flow.get(name)
            and all(isinstance(follower, FollowerPlaceholder) for follower in followers)
        ):
            FollowerPlaceholder(name).raise_read_only()
    # Don't rely on the counts in the metadata, which can be too low for a unique task. The callbacks and chain steps of
    # duplicate calls also wait on that task.
    if emptied_attributes := [name for name in _metadata.FOLLOWERS if name in vars(request) and not request.get(name)]:
        _lookup.cancel(list(_graph.find_followers(context.task_result.id, request.id, emptied_attributes)))


def _outcome(task: Task, request: Context, state: str, value: Any, get_arguments: Callable[[], Any]) -> Any:
    if _is_abandoned(request):
        raise value if isinstance(value, BaseException) else TaskTimeout("a hook has exceeded the time limit")
    if (request.next_tries or request.replaced_by is not None) and request.dhara and request.dhara.canceled:
        raise Cancel("The task was canceled before it could be retried or replaced.")
    if request.replaced_by is not None:
        return request.captured_contexts[id(request.replaced_by)](
            partial(enqueue_replacement, request, request.replaced_by)
        )
    if request.next_tries or state == states.RETRY:
        return _retry(task, request, request.next_tries or [value], get_arguments())
    if state == states.SUCCESS:
        return value
    if isinstance(value, Ignore):
        raise Cancel(_status.IGNORED_REASON)
    if isinstance(value, Reject) and value.requeue and _options.get_option(task, "acks_late"):
        raise Snooze(_retries.REQUEUE_SECONDS)
    raise value


def _encode_result(context: RunContext, value: Any) -> Any:
    try:
        encoded_value = _values.encode(
            value.as_tuple() if isinstance(value, (AsyncResult, GroupResult)) else value, "result"
        )
    except PayloadError:
        with suppress(RecursionError):
            value = _values.escape_tags(value)
        return value  # the worker stores it with a type note, or else logs a warning
    if order := _order.build_note(encoded_value):
        _notes.save_note(context, order=order)
    return encoded_value


@blocking
def _retry(task: Task, request: Context, retries: list[Retry], arguments: tuple[Any, Any] | None) -> Any:
    """Retry the same task row if possible, or else enqueue new tasks (for example, if the arguments have changed)."""
    context, last_retry = request.dhara, retries[-1]
    assert context is not None
    same_call = task.signature(*arguments or (request.args, request.kwargs))
    calls = [(retry.sig or same_call, _remaining_delay(retry)) for retry in retries]
    call, seconds = calls[-1]
    is_unchanged = _values.comparable((list(call.args), call.kwargs)) == _values.comparable(arguments)
    is_unchanged &= call.options.keys().isdisjoint(_sending.OPTIONS)
    cause = last_retry.exc if isinstance(last_retry.exc, Exception) else last_retry
    is_unchanged &= not isinstance(cause, ChildDied)  # in this row, it would count as a crash and not as a retry
    if len(calls) == 1 and is_unchanged and seconds <= MAX_DELAY and not context.is_last_attempt:
        if request.row_redeliveries:
            _notes.save_note(context, redeliveries=request.row_redeliveries)
        raise _retries.set_retry_delay(cause, seconds)
    delivery = request.delivery_info
    options = {"queue": delivery["routing_key"], **_options.without_none({"priority": delivery["priority"]})}
    options |= {name: request.get(name) for name in ("headers", "time_limit", "soft_time_limit", "expires", "shadow")}
    lifetime = _metadata.get_section(context.metadata, _metadata.REQUEST).get("lasts")
    if lifetime and (enqueued_at := context.task_result.enqueued_at):  # the task of a beat entry
        options["expires"] = _options.to_iso_time(enqueued_at + timedelta(seconds=lifetime))
    options |= {name: value for name, value in request.properties.items() if name != "priority"}
    is_erased = task.native.erase  # metadata is never erased
    position = replace(_successor_position(request), retry_of=_status.describe_retry(cause, is_private=is_erased))
    with _lookup.get_backend().atomic():
        for retry, (call, seconds) in zip(retries, calls, strict=True):
            own_options = _options.without_keys(call.options, *_sending.LINK_OPTIONS.values())
            own_options |= {"retries": request.retries + 1, "countdown": seconds}
            own_options["queue"] = own_options.get("queue") or options["queue"]
            send = partial(_send_retry, task, call, _options.given_options(options | own_options), position)
            result = request.captured_contexts.get(id(retry), operator.call)(send)
        _tenants.pass_on(request, _sending.schema_of_last_call(result))
    return _outcome_of_retry(result)


def _send_retry(task: Task, call: Signature, options: dict[str, Any], position: _sending.FlowPosition) -> Any:
    """Pass a retry through `apply_async`, since an override may add what a hook has taken out of the arguments.

    If the override neither enqueues nor runs anything, the retry is enqueued directly.
    """
    send_directly = partial(_links.send, task, call.args, call.kwargs, options | {"dhara_place": position})
    if task.app.conf.task_always_eager:
        return send_directly()
    send = partial(task.apply_async, call.args, call.kwargs, **{"task_id": position.continues, **options})
    result = _sending.enqueue_step(task.name, position, send, prefers_row=True)
    has_run = isinstance(result, EagerResult) and result.state in (states.SUCCESS, states.FAILURE, states.IGNORED)
    if has_run or getattr(result, "enqueued", None):
        return result
    warn(f"The apply_async() of {task.name} did not enqueue a retry at once, so it is enqueued without that method.")
    result = send_directly()
    _sending.bypassed_retries.append(((task.name, str(position.continues), options["retries"]), result))
    return result


def _outcome_of_retry(result: Any) -> Any:
    if not isinstance(result, EagerResult):
        return _replacement_marker(result)
    if result.state == states.IGNORED:
        raise Cancel(_status.IGNORED_REASON)
    return result.get()


def _remaining_delay(retry: Retry) -> float:
    """Return the seconds until a retry is due. Whole seconds of cleanup since `retry()` count toward its countdown."""
    if isinstance(retry.when, datetime):
        return max(float((_options.to_datetime(retry.when) - timezone.now()).total_seconds()), 0)
    elapsed = 0 if retry.requested_at is None else int(monotonic() - retry.requested_at)
    return max(_options.to_timedelta(retry.when or 0, "countdown").total_seconds() - elapsed, 0)


def enqueue_replacement(request: Context, replacement: Signature) -> dict[str, Any]:
    """Enqueue the tasks that replace the current task.

    Return a marker that contains their ids. The marker is stored as the result of the current task.
    """
    attributes = {"parent_id": request.id, "replaced_task_nesting": request.replaced_task_nesting + 1}
    with _lookup.get_backend().atomic():  # the replacement must not end before its schema has been passed on
        result = enqueue_whole(replacement, _successor_position(request, **attributes))
        _tenants.pass_on(request, _sending.schema_of_last_call(result))
    if was_dropped(result):
        raise Cancel("Another call holds the lock of the replacement.")
    return _replacement_marker(result)


def _successor_position(request: Context, **attributes: Any) -> _sending.FlowPosition:
    """Return the `FlowPosition` for a new task that retries or replaces the current one."""
    inherited_attributes = ("parent_id", "root_id", "group", "group_index", "replaced_task_nesting")
    return _sending.FlowPosition(
        part_of=request.dhara,
        continues=request.id,
        followers={name: len(request.get(name) or ()) for name in _metadata.FOLLOWERS},
        attributes={name: request.get(name) for name in inherited_attributes} | attributes,
    )


def _replacement_marker(result: object) -> dict[str, Any]:
    ids = _lookup.map_nested(native_result_of(result), lambda native_result: native_result.id)
    return _values.tag_value(_values.REPLACED, ids)


# ------------------------------------------------------------------------------------------------------------- eagerly


def run_eagerly(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]) -> EagerResult:
    """Run a task and its retries immediately, without storing anything in the database."""
    id_ = options.get("task_id") or uuid()
    with _sentry.isolate_eager_run(task, id_):
        request, state, value = _run_with_retries(task, id_, args, kwargs, options)
        if state == states.FAILURE:
            return _fail_eagerly(task, request, value)
    if state == states.SUCCESS:
        _links.run_eager_callbacks(request, value)
    return EagerResult(id_, value, state, name=task.name)


def _run_with_retries(
    task: Task, id_: str, args: Sequence[Any], kwargs: Mapping[str, Any], options: Mapping[str, Any]
) -> tuple[Context, str, Any]:
    retries, throw = options.get("retries") or 0, options.get("throw")
    delivery = {"is_eager": True, **{name: options.get(name) for name in ("exchange", "routing_key", "priority")}}
    attributes = {"id": id_, "root_id": id_, "task": task.name, "is_eager": True}
    attributes |= _sending.ancestor_ids(is_eager=True)
    attributes |= {name: options[name] for name in ("parent_id", "root_id") if options.get(name)}
    while True:
        request = Context(attributes, args=args, kwargs=kwargs, retries=retries)
        request.update(headers=options.get("headers"), delivery_info=delivery)
        request.callbacks = _options.as_list(options.get("link")) or None
        request.errbacks = _options.as_list(options.get("link_error")) or None
        propagate_errors = task.app.conf.task_eager_propagates if throw is None else throw
        state, value = _run_with_signals(task, request, lambda *outcome: outcome, propagates=propagate_errors)
        if not (isinstance(value, Retry) and value.sig):
            return request, state, value
        args, kwargs, retries = value.sig.args, value.sig.kwargs, request.retries + 1


def _fail_eagerly(task: Task, request: Context, error: Exception) -> EagerResult:
    _links.run_eager_errbacks(request, error)
    is_expected = isinstance(error, _options.expected_errors(task))
    event = log_lines.CELERY_EAGER_EXPECTED if is_expected else log_lines.CELERY_EAGER_FAILED
    event.log(function=task.name, task_id=request.id, exc_info=error)
    return EagerResult(request.id, error, states.FAILURE, ExceptionInfo(error).traceback, task.name)


# ---------------------------------------------------------------------------------------------------------------- both


def _run_with_signals(
    task: Task, request: Context, finish: Callable[[str, Any], Any], *, propagates: bool = False
) -> Any:
    """Run the function with its hooks and signals, and return what `finish` returns.

    Args:
        finish: called with Celery's state and the function's exception or return value, which a worker has encoded. It
            runs before `task_postrun`, because the tasks that it enqueues need the state that receivers set up for the
            run, such as the tenant.
    """
    limits = {name: request.get(name) or _options.get_option(task, name) for name in ("time_limit", "soft_time_limit")}
    request.update(limits, called_directly=False, hostname=gethostname(), timelimit=list(limits.values()))
    signal_kwargs = {"task_id": request.id, "task": task, "args": request.args, "kwargs": request.kwargs}
    token = _state.calls.set((*_state.calls.get(), (task, request)))
    _state.running[id_ := request.id] = request
    state = value = None
    try:
        signals.task_prerun.send(task, **signal_kwargs)
        # The key may contain a tenant that task_prerun has set. An error must not reach the hooks, which free the lock.
        _locks.lock_at_start(task, request)
        state, value = _call(task, request, propagates)
        if request.dhara:  # the hooks clean up, but do not run in an exception handler
            cutoff.allow_cleanup_queries(_notes.get_run(request.dhara))
        if request.dhara and _is_abandoned(request):  # a thread has outlived its time limit, so the task has failed
            _notes.get_run(request.dhara).alarm.clear()
            state, value = states.FAILURE, TaskTimeout("the function has ended after the worker had given up on it")
        return finish(state, _run_final_hooks(task, request, state, value))
    finally:
        try:
            signals.task_postrun.send(task, **signal_kwargs, retval=value, state=state)
        finally:
            _state.calls.reset(token)
            if _state.running.get(id_) is request:  # its retry may have started already
                _state.running.pop(id_, None)


def _run_final_hooks(task: Task, request: Context, state: str, value: Any) -> Any:
    """Call `on_success` and `after_return` if they apply. Return the value, which in a worker is encoded on success."""
    outcome = value
    if state == states.SUCCESS:
        if request.dhara:  # before the hooks, which must not be able to change the result
            outcome = _encode_result(request.dhara, value)
        _hook(request, task.on_success, value, request.id, request.args, request.kwargs)
        if _links.signals_outcome(task):
            signals.task_success.send(task, result=value)
    if state in states.READY_STATES:
        _hook(request, task.after_return, state, value, request.id, request.args, request.kwargs, None)
    return outcome


def _call(task: Task, request: Context, propagates: bool) -> tuple[str, Any]:
    try:
        value = _call_function(task, request)
    except (Ignore, Cancel, Snooze) as error:
        return states.IGNORED, error
    except Reject as error:
        return states.REJECTED, error
    except CancelledError:
        if not (request.dhara and _notes.get_run(request.dhara).timed_out):
            raise
        timeout = TaskTimeout("the function was stopped at its time limit")  # for the hooks, which may free a lock
        return _report_error(task, request, timeout), timeout
    except Exception as error:
        _add_pydantic_hint(task, error)
        if request.is_eager:
            _sentry.report_eager_error(task, error)
        if propagates:
            raise
        return _report_error(task, request, error), error
    return states.SUCCESS, value


def _call_function(task: Task, request: Context) -> Any:
    """Call the task. Treat a `Retry` that it has built itself like a call of `retry()`, so that it cannot loop."""
    try:
        task.before_start(request.id, request.args, request.kwargs)
        return task(*request.args, **request.kwargs)
    except Retry as error:
        if request.dhara and not request.next_tries and not error.sig:
            if error.is_from_direct_call:
                raise TaskError(f"{error} Call it with delay() instead.") from error
            timing: Any = {"eta" if isinstance(error.when, datetime) else "countdown": error.when}
            raise task.retry(exc=error.exc, throw=False, **timing) from error
        raise
    finally:
        if _tenants.HEADER in (request.headers or ()):  # read it now, because a hook may switch to another schema
            request.final_schema = _tenants.get_active_schema()


def call_in_run(task: Task, args: Any, kwargs: Any) -> Any:
    """Call the function. If the task is calling itself, the request shows this call's arguments, which a retry uses."""
    request = task.request
    request.direct_calls += 1
    if request.direct_calls == 1:  # the run itself
        return task.run(*args, **kwargs)
    outer_arguments, request.args, request.kwargs = (request.args, request.kwargs), args, kwargs
    try:
        return task.run(*args, **kwargs)
    finally:
        request.args, request.kwargs = outer_arguments


def _add_pydantic_hint(task: Task, error: Exception) -> None:
    """Add a hint to an AttributeError that was raised because a function got a dict instead of a pydantic model."""
    if isinstance(error, AttributeError) and isinstance(error.obj, dict) and getattr(task, "pydantic", False):
        error.args = (f"{error}. Celery's pydantic=True option is not supported. {REMEDIES['pydantic']}",)


def _report_error(task: Task, request: Context, error: Exception) -> str:
    einfo = ExceptionInfo(error)
    if isinstance(error, Retry):
        if _is_abandoned(request):
            return states.FAILURE
        _hook(request, task.on_retry, error.exc, request.id, request.args, request.kwargs, einfo)
        signals.task_retry.send(task, request=request, reason=error, einfo=einfo)
        return states.RETRY
    _hook(request, task.on_failure, error, request.id, request.args, request.kwargs, einfo)
    signal_kwargs = {"task_id": request.id, "args": request.args, "kwargs": request.kwargs}
    # If the worker has given up on the run, it sends the signal itself.
    is_lost = request.dhara is not None and _notes.get_run(request.dhara).lost
    if _links.signals_outcome(task) and not _is_abandoned(request) and not is_lost:
        signals.task_failure.send(task, **signal_kwargs, exception=error, traceback=einfo.tb, einfo=einfo)
        if request.dhara and signals.task_failure.has_listeners(task):
            _notes.save_note(request.dhara, reported=True)
    return states.FAILURE


def _is_abandoned(request: Context) -> bool:
    return request.dhara is not None and _notes.get_run(request.dhara).abandoned


def _hook(request: Context, hook: Callable[..., object], *arguments: Any) -> None:
    """Call a hook. In a worker, an exception from the hook is logged and does not change the task's outcome."""
    try:
        hook(*arguments)
    except Exception:
        if request.is_eager:
            raise
        log_lines.CELERY_HOOK_FAILED.log(function=request.task, task_id=request.id, exc_info=True)
