"""Endpoints that list, show, override and pause limits, and that pause functions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from ninja import Query

from django_dhara.access import redaction
from django_dhara.api import decision, limit_schemas, scope
from django_dhara.api.access import PAUSE_LIMIT, SET_LIMIT, VIEW_LIMITS, VIEW_TASKS, Request
from django_dhara.api.limit_schemas import LimitChanged, LimitDetailQuery, LimitOverride, LimitQuery, NewPause
from django_dhara.api.problems import Problem, as_problem
from django_dhara.api.schemas import BackendQuery
from django_dhara.api.service import endpoint
from django_dhara.backend import DharaBackend
from django_dhara.encoding.payload import plain
from django_dhara.limits import overrides, probe_now
from django_dhara.limits.keys import format_key_value
from django_dhara.limits.overrides import Subject
from django_dhara.models import Override
from django_dhara.stats import limits as limit_stats
from django_dhara.telemetry import log_lines

_TAG = "limits"
#: The default options for a pause request that has no body.
_DEFAULT_PAUSE = NewPause(reason=None, until=None)

# A limit's name can contain slashes, so the more specific URL patterns must be declared first.


@endpoint(tag=_TAG, needs=SET_LIMIT)
def set_limit(request: Request, name: str, item: LimitOverride, query: Query[LimitQuery]) -> LimitChanged:
    """Override the value of a limit, or of one of its keys. Running tasks continue."""
    change = partial(overrides.set_number, number=item.number)
    return _apply_change(request, _limit_subject(request, name, query), "set", change)


@endpoint(tag=_TAG, needs=SET_LIMIT)
def reset_limit(request: Request, name: str, query: Query[LimitQuery]) -> LimitChanged:
    """Remove the override of a limit, or of one of its keys."""
    return _apply_change(request, _limit_subject(request, name, query), "reset", overrides.reset)


@endpoint(tag=_TAG, needs=PAUSE_LIMIT, is_repeatable=True)
def pause_limit(request: Request, name: str, query: Query[LimitQuery], item: NewPause = _DEFAULT_PAUSE) -> LimitChanged:
    """Pause a limit, or one of its keys. Durable tasks stop between steps."""
    return _apply_change(request, _limit_subject(request, name, query), "pause", partial(_pause, item))


@endpoint(tag=_TAG, needs=PAUSE_LIMIT, is_repeatable=True)
def resume_limit(request: Request, name: str, query: Query[LimitQuery]) -> LimitChanged:
    """Resume a limit, or one of its keys."""
    return _apply_change(request, _limit_subject(request, name, query), "resume", overrides.resume)


@endpoint(tag=_TAG, needs=PAUSE_LIMIT)
def try_breaker(request: Request, name: str, query: Query[LimitQuery]) -> LimitChanged:
    """Let a breaker send a probe at once, for one key or for all open keys. `changed` is false if none is open."""
    subject = _limit_subject(request, name, query, breaker=True)
    return _apply_change(request, subject, "try", lambda subject: probe_now.try_now(subject).is_open)


@endpoint(tag=_TAG, needs=PAUSE_LIMIT, is_repeatable=True)
def pause_function(
    request: Request, name: str, query: Query[BackendQuery], item: NewPause = _DEFAULT_PAUSE
) -> LimitChanged:
    """Pause a function, by its dotted path. Durable tasks stop between steps.

    `backend` defaults to the function's backend.
    """
    return _apply_change(request, _function_subject(request, name, query), "pause", partial(_pause, item))


@endpoint(tag=_TAG, needs=PAUSE_LIMIT, is_repeatable=True)
def resume_function(request: Request, name: str, query: Query[BackendQuery]) -> LimitChanged:
    """Resume a function."""
    return _apply_change(request, _function_subject(request, name, query), "resume", overrides.resume)


@endpoint(tag=_TAG, needs=VIEW_LIMITS)
def list_limits(request: Request, query: Query[BackendQuery]) -> limit_schemas.Limits:
    """List the limits and the paused functions of a backend."""
    backend = _authorize_backend(request, query)
    with scope.time_limited_transaction(backend.settings.database, jit="off") as execute:
        summary = limit_stats.summarize_limits(execute, backend.alias)
    return limit_schemas.Limits(
        limits=[limit_schemas.Limit(**_limit_fields(request, limit)) for limit in summary.limits],
        paused_functions=[
            limit_schemas.PausedFunction(
                type=paused_function.function, pause=limit_schemas.Pause(**paused_function.pause._asdict())
            )
            for paused_function in summary.paused_functions
        ],
    )


@endpoint(tag=_TAG, needs=VIEW_LIMITS)
def get_limit(request: Request, name: str, query: Query[LimitDetailQuery]) -> limit_schemas.LimitDetail:
    """Show a limit, with its keys, the tasks that hold its permits, and the waiting tasks."""
    subject = _limit_subject(request, name, query)
    if subject.value and redaction.hides_key(name, subject.value):
        raise Problem("invalid", "The keys are redacted, so they cannot be looked up. Omit `key`.", field="key")
    max_tasks = limit_stats.TASKS if request.auth.has_access(VIEW_TASKS) else 0
    with scope.time_limited_transaction(subject.database, jit="off") as execute:
        detail = limit_stats.read_limit_detail(
            execute, subject.backend, name, value=subject.value, offset=query.offset, keys=query.limit, tasks=max_tasks
        )
    if detail is None:
        raise _limit_not_found(name)
    return limit_schemas.LimitDetail(
        **_limit_fields(request, detail.limit),
        keys=[
            limit_schemas.LimitKey(key=limit_stats.redact_key_value(name, key.value), **_usage_fields(request, key))
            for key in detail.keys
        ],
        key_count=detail.key_count,
        more_keys=detail.has_more_keys,
        holders=[_serialize_task(name, task) for task in detail.holders],
        waiters=[_serialize_task(name, task) for task in detail.waiters],
    )


def _authorize_backend(request: Request, query: BackendQuery, default: str | None = None) -> DharaBackend:
    error = Problem("forbidden", "Limits and function pauses affect all queues. Use a token for all queues.")
    decision.require(request.auth, decision.AllQueues(), error)
    return scope.backend(query.backend or default)


def _limit_subject(request: Request, name: str, query: LimitQuery, *, breaker: bool = False) -> Subject:
    backend = _authorize_backend(request, query)
    with scope.time_limited_transaction(backend.settings.database, jit="off") as execute:
        declared_limit = limit_stats.declared_limits(execute, backend.alias).get(name)
    if declared_limit is None:
        raise _limit_not_found(name)
    if breaker and not declared_limit.rule.give_up_after:
        raise Problem("invalid", f"The limit {name!r} is not a breaker, so it has no probes.", field="name")
    if query.key and not declared_limit.rule.per:
        raise Problem("invalid", f"The limit {name!r} has no `per`, so it has no keys. Omit `key`.", field="key")
    return Subject(backend.settings.database, backend.alias, name, format_key_value(query.key) if query.key else "")


def _limit_not_found(name: str) -> Problem:
    return Problem("not-found", f"There is no limit {plain(name)!r}. Use GET /limits to list all limits.")


def _function_subject(request: Request, path: str, query: BackendQuery) -> Subject:
    """The function must be registered or already paused, so that it can be resumed after its code is removed."""
    task = scope.allowed_functions(request.auth).get(path)
    backend = _authorize_backend(request, query, task.backend if task else None)
    alias = backend.settings.database
    pause_rows = Override.objects.using(alias).paused().filter(backend=backend.alias, is_function=True, name=path)
    with scope.time_limited_transaction(alias):
        if not (task or (path.isprintable() and pause_rows.exists())):
            raise Problem("not-found", f"There is no task function {plain(path)!r} in this project.")
    return Subject(alias, backend.alias, path, is_function=True)


def _pause(item: NewPause, subject: Subject) -> bool:
    with as_problem(ValueError, field="until"):
        return overrides.pause(subject, item.reason or "", item.until)


def _apply_change(request: Request, subject: Subject, verb: str, change: Callable[[Subject], bool]) -> LimitChanged:
    with scope.time_limited_transaction(subject.database):
        changed = change(subject)
    if changed:
        # Do not log the limit's key. It is derived from task arguments, and task arguments must never be logged.
        kind = "function" if subject.is_function else "a key of limit" if subject.value else "limit"
        caller, target = request.auth.name, f"{kind} {subject.name}"
        log_lines.API_LIMIT_CHANGED.log(caller=caller, verb=verb, what=target, backend=subject.backend)
    return LimitChanged(name=subject.name, key=subject.value or None, backend=subject.backend, changed=changed)


def _limit_fields(request: Request, limit: limit_stats.LimitState) -> dict[str, Any]:
    return {
        **_usage_fields(request, limit.whole),
        "name": limit.name,
        "backend": limit.backend,
        "number_in_code": limit.rule.number,
        "seconds": limit.rule.seconds,
        "burst": limit.rule.burst,
        "per": limit.rule.per or None,
        "fifo": limit.rule.fifo,
        "give_up_after": limit.rule.give_up_after,
        "open_keys": len(limit.open_keys),
        "types": limit.functions,
    }


def _usage_fields(request: Request, key: limit_stats.KeyState) -> dict[str, Any]:
    outage = key.outage
    if outage and not request.auth.has_access(VIEW_TASKS):
        outage = outage._replace(task_id=None)
    return {
        "outage": outage._asdict() if outage else None,
        "recovery_permits": key.room.recovery_permits,
        "status": key.status,
        "number": key.room.number,
        "number_set": key.change.number,
        "pause": key.change.pause._asdict() if key.change.pause else None,
        "running": key.running,
        "waiting": key.waiting.number,
        "at_least": key.waiting.is_capped,
        "next_token_seconds": key.next_token_seconds,
        "throttled_seconds": key.room.throttled_seconds,
    }


def _serialize_task(name: str, task: limit_stats.TaskUnderLimit) -> limit_schemas.LimitedTask:
    key = limit_stats.redact_key_value(name, task.value)
    return limit_schemas.LimitedTask(
        id=task.id, type=task.function, queue=task.queue, key=key, since=task.since, worker_id=task.worker_id
    )
