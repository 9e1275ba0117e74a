"""Assertions about limits and rates. They work with all backends."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from unittest import mock

from django_dhara.encoding.typed import to_plain
from django_dhara.enqueue.rows import build_row
from django_dhara.limits.keys import format_key_value, split_key, split_line
from django_dhara.limits.rules import make_rule
from django_dhara.results import TaskResult
from django_dhara.tasks import Call, limits, registry
from django_dhara.tasks.limits import AnyLimit
from django_dhara.tasks.shards import any_backend_of

#: The throttled keys and their durations in seconds, for each open `assert_throttles()` block.
_recordings: dict[object, list[tuple[str, float]]] = {}


def assert_limited(call: Call | TaskResult, limit: AnyLimit | str | None = None, /, *, key: object = None) -> None:
    """Assert that a limit or a rate applies to a call.

    Args:
        call: the result of `task.bind(...)` or of `enqueue`.
        limit: the limit's name, or a limit with the same number and options. By default, any limit matches.
        key: the value of the limit's `per` option for this call. By default, any value matches.

    Raises:
        AssertionError: the assertion fails. The message lists the limits of the call.
    """
    __tracebackhide__ = True
    value: object = call
    if not isinstance(value, (Call, TaskResult)):
        raise TypeError(f"assert_limited() takes task.bind(...) or the result of enqueue(), not {type(call).__name__}.")
    task = registry.resolve(call.task.module_path)
    keys = split_line(build_row(any_backend_of(task), Call(task, tuple(call.args), call.kwargs)).line or "")
    if not any(_matches(limit_key, limit, key) for limit_key in keys):
        actual = ", ".join(map(_format_key, keys)) or "none"
        raise AssertionError(
            f"This call of {task.module_path} should be subject to {_format_limit(limit, key)}. "
            f"Its limits are: {actual}."
        )


@contextmanager
def assert_throttles(
    limit: AnyLimit | str | None = None, /, *, key: object = None, seconds: float | timedelta | None = None
) -> Iterator[None]:
    """Assert that something in the `with` block calls `context.throttle()`, or `throttle()` of a limit.

    Args:
        limit, key: the expected limit and key; see `assert_limited`.
        seconds: the expected duration of the throttle. By default, any duration matches.

    Raises:
        AssertionError: the assertion fails. The message lists what was throttled.
    """
    __tracebackhide__ = True
    throttle = limits.throttle_keys
    throttles: list[tuple[str, float]] = []

    def record(alias: str, keys: Sequence[str], delay: Any) -> None:
        throttle(alias, keys, delay)
        throttles.extend((each, limits.throttle_seconds(delay)) for each in keys)

    with mock.patch.object(limits, "throttle_keys", record), mock.patch.dict(_recordings, {record: throttles}):
        yield
    expected = None if seconds is None else limits.throttle_seconds(seconds)
    if not any(_matches(throttled_key, limit, key) and expected in (None, delay) for throttled_key, delay in throttles):
        duration = "" if expected is None else f" for {expected:g} s"
        actual = ", ".join(f"{_format_key(each)} for {delay:g} s" for each, delay in dict.fromkeys(throttles))
        raise AssertionError(
            f"The block should have throttled {_format_limit(limit, key)}{duration}. "
            f"It throttled {actual or 'nothing'}."
        )


@contextmanager
def keeping_throttles() -> Iterator[None]:
    """Reapply the throttles that were set inside the block when it exits.

    In a TestCase, a rollback of the task's changes would also undo its throttles. In a worker, the throttles remain.
    """
    calls: list[tuple[Any, ...]] = []
    throttle = limits.throttle_keys

    def record(*arguments: Any) -> None:
        calls.append(arguments)
        throttle(*arguments)

    with mock.patch.object(limits, "throttle_keys", record):
        yield
    for arguments in calls:
        # The original call has already raised this error in the task's function.
        with suppress(ValueError):
            throttle(*arguments)


def record_throttle(keys: Sequence[str], delay: Any) -> None:
    """Report a throttle to the open `assert_throttles()` blocks. Used for throttles that are not sent to a backend."""
    for throttles in _recordings.values():
        throttles.extend((key, limits.throttle_seconds(delay)) for key in keys)


def _matches(limit_key: str, limit: AnyLimit | str | None, key: object) -> bool:
    name, value = split_key(limit_key)
    if key is not None and value not in (format_key_value(key), format_key_value(to_plain(key))):
        return False
    if not isinstance(limit, AnyLimit):
        return limit in (None, name)
    if declared_limit := _find_declared_limit(name):
        return limit.name in ("", name) and make_rule(limit) == make_rule(declared_limit)
    return limit.name == name


def _find_declared_limit(name: str) -> AnyLimit | None:
    return next((limit for task in registry.limited.values() for limit in task.limits if limit.name == name), None)


def _format_key(key: str) -> str:
    name, value = split_key(key)
    return _format_limit(_find_declared_limit(name) or name, value or None)


def _format_limit(limit: AnyLimit | str | None, key: object) -> str:
    return ("a limit" if limit is None else repr(limit)) + ("" if key is None else f" with the key {key!r}")
