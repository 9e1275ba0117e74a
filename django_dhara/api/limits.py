"""Limits: list, show, set a number, pause. Functions: pause."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from django.http import HttpRequest
from ninja import Query

from django_dhara.access import redaction
from django_dhara.api import decision, limit_schemas, scope
from django_dhara.api.access import PAUSE_LIMIT, SEE, SEE_LIMITS, SET_LIMIT, caller_of
from django_dhara.api.limit_schemas import LimitChanged, NewNumber, NewPause, OfKey, OfKeys
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import OfBackend
from django_dhara.api.service import endpoint
from django_dhara.backend import DharaBackend
from django_dhara.conf import project
from django_dhara.database.sql import Execute
from django_dhara.encoding.payload import plain
from django_dhara.limits import overrides
from django_dhara.limits.keys import value_of
from django_dhara.limits.overrides import Subject
from django_dhara.models import Override
from django_dhara.stats import limits as seen
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines

_TAG = "limits"
_CHANGED = {200: LimitChanged}
#: For a request without a body.
_PLAIN_PAUSE = NewPause(reason=None, until=None)

# A name can contain slashes, so the longer URL patterns come first.


@endpoint("PUT", "/limits/{path:name}/number", tag=_TAG, needs=SET_LIMIT, answers=_CHANGED)
def set_limit(request: HttpRequest, name: str, item: NewNumber, query: Query[OfKey]) -> LimitChanged:
    """Override the number of a limit, or of one of its keys. Running tasks continue."""
    change = partial(overrides.set_number, number=item.number)
    return _changed(request, _of_limit(request, name, query), "set", change)


@endpoint("DELETE", "/limits/{path:name}/number", tag=_TAG, needs=SET_LIMIT, answers=_CHANGED)
def reset_limit(request: HttpRequest, name: str, query: Query[OfKey]) -> LimitChanged:
    """Remove the override of a limit, or of one of its keys."""
    return _changed(request, _of_limit(request, name, query), "reset", overrides.reset)


@endpoint("POST", "/limits/{path:name}/pause", tag=_TAG, needs=PAUSE_LIMIT, answers=_CHANGED)
def pause_limit(request: HttpRequest, name: str, query: Query[OfKey], item: NewPause = _PLAIN_PAUSE) -> LimitChanged:
    """Pause a limit, or one of its keys. Running tasks continue."""
    return _changed(request, _of_limit(request, name, query), "pause", partial(_pause, item))


@endpoint("POST", "/limits/{path:name}/resume", tag=_TAG, needs=PAUSE_LIMIT, answers=_CHANGED)
def resume_limit(request: HttpRequest, name: str, query: Query[OfKey]) -> LimitChanged:
    """Resume a limit, or one of its keys."""
    return _changed(request, _of_limit(request, name, query), "resume", overrides.resume)


@endpoint("POST", "/functions/{str:name}/pause", tag=_TAG, needs=PAUSE_LIMIT, answers=_CHANGED)
def pause_function(
    request: HttpRequest, name: str, query: Query[OfBackend], item: NewPause = _PLAIN_PAUSE
) -> LimitChanged:
    """Pause a function, by its dotted path. Running tasks continue.

    `backend` defaults to the function's backend.
    """
    return _changed(request, _of_function(request, name, query), "pause", partial(_pause, item))


@endpoint("POST", "/functions/{str:name}/resume", tag=_TAG, needs=PAUSE_LIMIT, answers=_CHANGED)
def resume_function(request: HttpRequest, name: str, query: Query[OfBackend]) -> LimitChanged:
    """Resume a function."""
    return _changed(request, _of_function(request, name, query), "resume", overrides.resume)


@endpoint("GET", "/limits", tag=_TAG, needs=SEE_LIMITS, answers={200: limit_schemas.Limits})
def list_limits(request: HttpRequest, query: Query[OfBackend]) -> limit_schemas.Limits:
    """List the limits and the paused functions of a backend."""
    backend = _backend(request, query)
    with _reading(backend.settings.database) as execute:
        found = seen.survey(execute, backend.alias)
    return limit_schemas.Limits(
        limits=[limit_schemas.Limit(**_limit(each)) for each in found.limits],
        paused_functions=[
            limit_schemas.PausedFunction(type=each.function, pause=limit_schemas.Pause(**each.pause._asdict()))
            for each in found.paused_functions
        ],
    )


@endpoint("GET", "/limits/{path:name}", tag=_TAG, needs=SEE_LIMITS, answers={200: limit_schemas.LimitDetail})
def get_limit(request: HttpRequest, name: str, query: Query[OfKeys]) -> limit_schemas.LimitDetail:
    """Show a limit, with its keys, the tasks that hold its slots, and the waiting tasks."""
    subject = _of_limit(request, name, query)
    if subject.value and redaction.is_redacting():
        raise Problem("invalid", "Arguments are redacted, so keys cannot be looked up. Leave `key` out.", field="key")
    tasks = seen.TASKS if caller_of(request).may(SEE) else 0
    with _reading(subject.database) as execute:
        found = seen.detail(
            execute, subject.backend, name, value=subject.value, offset=query.offset, keys=query.limit, tasks=tasks
        )
    if found is None:
        raise _unknown(name)
    return limit_schemas.LimitDetail(
        **_limit(found.limit),
        keys=[limit_schemas.LimitKey(key=seen.shown_value(key.value), **_usage(key)) for key in found.keys],
        key_count=found.key_count,
        more_keys=found.has_more_keys,
        holders=[*map(_task, found.holders)],
        waiters=[*map(_task, found.waiters)],
    )


def _backend(request: HttpRequest, query: OfBackend, default: str | None = None) -> DharaBackend:
    scope.refuse_unknown(request, type(query))
    refusal = Problem("forbidden", "Limits and pauses of functions span all queues. Use a token for all queues.")
    decision.require(caller_of(request), decision.AllQueues(), refusal)
    return scope.backend(query.backend or default)


def _reading(alias: str) -> AbstractContextManager[Execute]:
    return seen.reading(alias, project.usable().api_statement_seconds)


def _of_limit(request: HttpRequest, name: str, query: OfKey) -> Subject:
    backend = _backend(request, query)
    with _reading(backend.settings.database) as execute:
        declared = seen.known(execute, backend.alias).get(name)
    if declared is None:
        raise _unknown(name)
    if query.key and not declared.rule.per:
        raise Problem("invalid", f"The limit {name!r} has no `per`, so it has no keys. Leave `key` out.", field="key")
    return Subject(backend.settings.database, backend.alias, name, value_of(query.key) if query.key else "")


def _unknown(name: str) -> Problem:
    return Problem("not-found", f"There is no limit {plain(name)!r}. GET /limits lists them.")


def _of_function(request: HttpRequest, path: str, query: OfBackend) -> Subject:
    """Return the `Subject` for a function. It must exist on this site or be paused (its code may be gone)."""
    task = registry.known(path) if path in scope.functions(caller_of(request)) else None
    backend = _backend(request, query, task.backend if task else None)
    alias = backend.settings.database
    paused = Override.objects.using(alias).paused().filter(backend=backend.alias, is_function=True, name=path)
    with scope.limited(alias):
        if not (task or (path.isprintable() and paused.exists())):
            raise Problem("not-found", f"There is no task function {plain(path)!r} in this project.")
    return Subject(alias, backend.alias, path, is_function=True)


def _pause(item: NewPause, subject: Subject) -> bool:
    try:
        return overrides.pause(subject, item.reason or "", item.until)
    except ValueError as error:
        raise Problem("invalid", str(error), field="until") from None


def _changed(request: HttpRequest, subject: Subject, verb: str, change: Callable[[Subject], bool]) -> LimitChanged:
    with scope.limited(subject.database):
        changed = change(subject)
    if changed:
        # The key is left out because it comes from task arguments, which are never logged.
        kind = "function" if subject.is_function else "a key of limit" if subject.value else "limit"
        caller, what = caller_of(request).name, f"{kind} {subject.name}"
        log_lines.API_LIMIT_CHANGED.log(caller=caller, verb=verb, what=what, backend=subject.backend)
    return LimitChanged(name=subject.name, key=subject.value or None, backend=subject.backend, changed=changed)


def _limit(limit: seen.LimitState) -> dict[str, Any]:
    return {
        **_usage(limit.whole),
        "name": limit.name,
        "backend": limit.backend,
        "number_in_code": limit.rule.number,
        "seconds": limit.rule.seconds,
        "burst": limit.rule.burst,
        "per": limit.rule.per or None,
        "fifo": limit.rule.fifo,
        "types": limit.functions,
    }


def _usage(key: seen.KeyState) -> dict[str, Any]:
    return {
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


def _task(task: seen.TaskUnderLimit) -> limit_schemas.LimitedTask:
    key = seen.shown_value(task.value)
    return limit_schemas.LimitedTask(
        id=task.id, type=task.function, queue=task.queue, key=key, since=task.since, worker_id=task.worker_id
    )
