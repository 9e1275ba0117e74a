"""Translates Celery's options and routes into arguments for `@task` and `using()`."""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from contextlib import suppress
from datetime import UTC, date, datetime, timedelta
from fnmatch import fnmatchcase
from functools import cache
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.utils import timezone

from django_dhara.contrib.celery import _lookup, _retries, _state

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.limits import Rate

#: If a task sets only a soft time limit, its hard time limit is at least this many seconds longer.
GRACE_SECONDS = 60
#: A datetime in the past, used as `expires` for a call that must never run.
_PAST_DATETIME = datetime(2000, 1, 1, tzinfo=UTC)
_CLEARED_BY_NONE = ("queue", "priority", "expires")
_RATE_UNITS = {"s": 1, "m": 60, "h": 3600}


def task_options(task: Task) -> dict[str, Any]:
    """Translate the Celery task's options into arguments for `@task`."""
    conf, backend = task.app.conf, _lookup.get_backend()
    defaults = {"queue": conf.task_default_queue}
    return {
        "name": task.name,
        "aliases": [alias for alias, name in _state.declared.aliases.items() if name == task.name],
        "backend": backend.alias,
        **_retry_options(task, backend.settings.max_lost),
        **_routing_options(task, defaults | find_route(task, None) | _task_routing_options(task)),
        **_time_limits(task, {}),
        **(task.dhara or {}),
        **_limit_options(task),
    }


def given_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Remove the options that are None, except where None overrides the task's own option."""
    return {name: value for name, value in options.items() if value is not None or name in _CLEARED_BY_NONE}


def route_options(route: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that a route gives to a call that does not set them, apart from its queue and priority."""
    return without_none({"headers": route.get("headers")})


def call_options(task: Task, route: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the queue, priority and time limits that this call overrides, as arguments for `using()`."""
    own, conf = _task_routing_options(task), task.app.conf
    routing = {} if route == find_route(task, None) else {**route, **own}
    defaults = {"queue": conf.task_default_queue, "priority": 0, **without_none(route)}
    routing |= {name: defaults[name] for name in own if name in options} | without_none(options)
    has_limits = options.get("time_limit") or options.get("soft_time_limit")
    return _routing_options(task, routing) | (_time_limits(task, options) if has_limits else {})


def timing_options(task: Task, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return `run_after` and `expires` for `using()`. As in Celery, a call that expires before it is due never runs."""
    countdown, eta, expires = options.get("countdown"), options.get("eta"), options.get("expires", task.expires)
    delay = max(to_timedelta(countdown or 0, "countdown"), timedelta())
    if expires is not None and not isinstance(expires, (datetime, str)):
        expires = to_timedelta(expires, "expires")
        expires = expires if expires > delay else _PAST_DATETIME
    return {"run_after": delay or to_datetime(eta), "expires": to_datetime(expires)}


def unless_past(run_after: Any) -> Any:
    """Drop an `eta` that has passed. It would put the task ahead of earlier calls, which it does not in Celery."""
    return None if isinstance(run_after, datetime) and run_after <= timezone.now() else run_after


def to_timedelta(value: object, option: str) -> timedelta:
    if not isinstance(value, (int, float, timedelta)):
        raise TypeError(f"{option} must be a number of seconds, not {value!r}.")
    return value if isinstance(value, timedelta) else timedelta(seconds=value)


def to_datetime(value: Any) -> Any:
    """Make a datetime aware or naive according to USE_TZ. A naive input is assumed to be UTC, as in Celery."""
    timestamp = datetime.fromisoformat(str(value)) if isinstance(value, str) or type(value) is date else value
    if not isinstance(timestamp, datetime):
        return timestamp
    aware_timestamp = timestamp if timestamp.tzinfo else timestamp.replace(tzinfo=UTC)
    return aware_timestamp if settings.USE_TZ else timezone.make_naive(aware_timestamp, timezone.get_default_timezone())


def to_iso_time(time: object) -> str | None:
    """Format a datetime, or a timedelta from now, in UTC. Django returns naive datetimes if USE_TZ is False."""
    time = datetime.now(UTC) + time if isinstance(time, timedelta) else time
    if not isinstance(time, datetime):
        return None
    aware_time = time if time.tzinfo else timezone.make_aware(time, timezone.get_default_timezone())
    return aware_time.astimezone(UTC).isoformat()


def get_option(task: Task, name: str) -> Any:
    """Return the task's option, falling back to the corresponding app setting."""
    return get_setting(task, name) if (value := getattr(task, name)) is None else value


def get_own_option(task: Task, name: str) -> Any:
    """Return the option if the task or its class sets it, without the default from the app."""
    return vars(task).get(name, getattr(type(task), name, None))


def get_setting(task: Task, name: str) -> Any:
    """Return the setting from the first app that has it, since a worker serves the tasks of all apps."""
    apps = dict.fromkeys((task.app, *_state.apps()))
    return next(filter(None, (app.conf[f"task_{name}"] for app in apps)), None)


def without_none(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}


def without_keys(options: Mapping[str, Any], *names: str) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in names}


def expected_errors(task: Task) -> tuple[type[BaseException], ...]:
    """Return the exception classes in the task's `throws`."""
    return tuple(each for each in as_list(task.throws) if isinstance(each, type))


def as_list(value: Any) -> list[Any]:
    """Normalize an option such as `link`, which may be None, one value or several, to a list."""
    return [] if value is None else list(value) if isinstance(value, (list, tuple)) else [value]


def get_rate_limit(task: Task) -> Any:
    return task.app.conf.task_default_rate_limit if task.rate_limit is None else task.rate_limit


@cache
def parse_rate_limit(limit: str) -> Rate | None:
    """Convert a Celery `rate_limit` such as "10/m" to a `Rate`. Return None for zero, which means no limit.

    Raises:
        ValueError: the value is not in Celery's format.
    """
    from django_dhara.limits import Rate  # imported here because the module reads settings

    text, _, unit = limit.partition("/")
    try:
        number, seconds = float(text), _RATE_UNITS[unit.strip() or "s"]
        if number.is_integer():
            return Rate(int(number), seconds=seconds) if number else None
        return Rate(1, seconds=seconds / number)
    except (KeyError, ValueError):
        raise ValueError(f"rate_limit must be a rate such as '10/s', '10/m' or '10/h', not {limit!r}.") from None


def _limit_options(task: Task) -> dict[str, Any]:
    """Add the task's `rate_limit` to its limits, unless its `dhara` option already includes a `Rate`.

    An invalid value is ignored here, and reported by a system check.
    """
    rate = None
    with suppress(ValueError):
        rate = parse_rate_limit(str(get_rate_limit(task) or 0))
    return {"limits": [*_native_limits(task), rate]} if rate and not has_own_rate(task) else {}


def has_own_rate(task: Task) -> bool:
    return any(getattr(limit, "seconds", None) for limit in _native_limits(task))


def _native_limits(task: Task) -> list[Any]:
    return as_list((task.dhara or {}).get("limits"))


def priority_sign(task: Task) -> int:
    """Return -1 if lower numbers mean higher priority, as on Redis, and 1 otherwise."""
    conf = task.app.conf
    is_reversed = conf.dhara_low_priority_first
    if is_reversed is None:
        is_reversed = _broker_of(conf).removeprefix("kombu.transport.").startswith(("redis", "sentinel", "valkey"))
    return -1 if is_reversed else 1


def _broker_of(conf: Any) -> str:
    """Return the transport or the first URL of Celery's broker. As in Celery, the environment comes first."""
    names = "broker_write_url", "broker_read_url", "broker_url"
    urls = (os.environ.get(f"CELERY_{name.upper()}") or conf[name] for name in names)
    return str([*as_list(conf.broker_transport or next(filter(None, urls), None)), ""][0])


def _retry_options(task: Task, max_lost: int) -> dict[str, Any]:
    attempts, acks_late = _retries.max_attempts(task), get_option(task, "acks_late")
    backoff = _retries.backoff
    if acks_late and get_option(task, "reject_on_worker_lost"):  # a child process crash counts as an attempt
        backoff, attempts = _retries.backoff_with_crash_retry, max(attempts, max_lost)
    return {"backoff": backoff, "max_attempts": attempts, "max_lost": max_lost if acks_late else 1}


def _task_routing_options(task: Task) -> dict[str, Any]:
    """As in Celery, `task_default_priority` counts as the task's own, so it takes precedence over a route."""
    default_priority = None if task.is_foreign else task.app.conf.task_default_priority
    return without_none({"queue": task.queue, "priority": default_priority if task.priority is None else task.priority})


def _routing_options(task: Task, options: Mapping[str, Any]) -> dict[str, Any]:
    routing: dict[str, Any] = {}
    if queue := options.get("queue"):
        # The queue may also be an enum member or a kombu Queue.
        name = str.__str__(queue) if isinstance(queue, str) else getattr(queue, "name", queue)
        routing["queue_name"] = "default" if name == "celery" else name
    if (priority := options.get("priority")) is not None:
        # Text often comes from an environment variable.
        if isinstance(priority, str) and priority.strip().removeprefix("-").isdecimal():
            priority = int(priority)
        routing["priority"] = priority_sign(task) * min(priority, 100) if isinstance(priority, int) else priority
    return routing


def _time_limits(task: Task, options: Mapping[str, Any]) -> dict[str, Any]:
    names = "time_limit", "soft_time_limit"  # as in Celery, a limit of 0 does not turn off the app's limit
    hard_limit, soft_limit = (options.get(name) or getattr(task, name) or get_setting(task, name) for name in names)
    hard_limit, soft_limit = float(hard_limit) if hard_limit else None, float(soft_limit) if soft_limit else None
    if soft_limit and not hard_limit:
        hard_limit = max(soft_limit + GRACE_SECONDS, _lookup.get_backend().settings.timeout_seconds)
    return {"timeout": hard_limit, "soft_timeout": soft_limit and min(soft_limit, hard_limit)}


def find_route(task: Task, call: tuple[Any, ...] | None) -> dict[str, Any]:
    """Return the first matching route in `task_routes`.

    Router functions are called only if `call` is provided. It is a tuple of (args, kwargs, options).
    """
    for router in as_list(task.app.conf.task_routes or None):
        if isinstance(router, (Mapping, list, tuple)):
            route = _match_route(task.name, dict(router))
        else:
            route = call and _call_router(task, router, *call)
        if route:
            return {"queue": route} if isinstance(route, str) else dict(route)
    return {}


def has_router(task: Task) -> bool:
    """Return whether `task_routes` has a function or a class, which can route each call by its arguments."""
    return not all(isinstance(each, (Mapping, list, tuple)) for each in as_list(task.app.conf.task_routes or None))


def _match_route(name: str, routes: Mapping[Any, Any]) -> Any:
    # As in Celery, a string is a pattern only if it contains `*`.
    patterns = (key for key in routes if isinstance(key, re.Pattern) or "*" in key)
    matching_keys = (
        key for key in patterns if (key.match(name) if isinstance(key, re.Pattern) else fnmatchcase(name, key))
    )
    return routes.get(name) or routes.get(next(matching_keys, None))


def _call_router(task: Task, router: Any, args: Any, kwargs: Any, options: Any) -> Any:
    router = resolve_name(router) if isinstance(router, str) else router
    router = router() if isinstance(router, type) else router
    if hasattr(router, "route_for_task"):
        return router.route_for_task(task.name, args, kwargs)
    return router(task.name, args, kwargs, options, task=task)
