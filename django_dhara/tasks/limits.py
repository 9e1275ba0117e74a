"""`Limit`, `Rate` and `Breaker`, which decide when tasks may start, across all workers.

    @task(limits=[Limit(20), Limit(1, per="customer_id"), Rate(100, seconds=60, per="account_id")])
    def sync(customer_id, account_id): ...

The functions in `limits/operations.py` change a limit at run time. A change takes effect when the caller's transaction
commits.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Generator, Iterable, Sequence
from contextlib import closing, suppress
from copy import copy
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from inspect import iscoroutinefunction
from math import isnan, nan
from typing import Any, cast

from asgiref.sync import sync_to_async

from django_dhara.compat import DjangoTask, is_callable, task_backends
from django_dhara.database.blocking import blocking
from django_dhara.durations import SMALLEST_TIMESTAMP, to_seconds
from django_dhara.encoding.payload import check_text
from django_dhara.encoding.typed import to_plain
from django_dhara.errors import Cancel, DharaError, Discard, Snooze, SoftTimeout, TaskTimeout, exception_chain
from django_dhara.tasks import registry, shards
from django_dhara.tasks.limit_keys import MAX_LINE_BYTES, MAX_VALUE_BYTES, format_key_value, line_of, make_limit_key
from django_dhara.tasks.options import TaskLimits
from django_dhara.tasks.parameters import VARIADIC, parameters_of

MAX_NUMBER, MAX_NAME_LENGTH, MAX_SECONDS = 10**9, 255, 366 * 86_400

Per = str | Callable[..., Any] | None
ErrorTest = type[Exception] | Callable[[Any], object]


class AnyLimit:
    """The base class of `Limit`, `Rate` and `Breaker`."""

    seconds: float | None = None
    burst: int | None = None
    fifo = False
    give_up_after: float | None = None

    def __init__(self, number: int | None, per: Per, name: str) -> None:
        value: object = per
        if not (value is None or isinstance(value, str) or is_callable(value)):
            raise ValueError(f"per must be the name of an argument, or a callable that returns the key, not {per!r}.")
        self.number, self.per = number, per
        self.name = check_text(name, "name", max_length=MAX_NAME_LENGTH) if name else ""
        if name and per is not None:
            registry.key_names[self.name] = self.per_name

    def __repr__(self) -> str:
        options = [f"{name}={value!r}" for name, value in vars(self).items() if value and name != "number"]
        return f"{type(self).__name__}({', '.join([repr(self.number), *options])})"

    @property
    def per_name(self) -> str:
        """The name of the `per` argument or callable, or an empty string if the limit has no `per`."""
        name = getattr(self.per, "__name__", "key") if callable(self.per) else self.per or ""
        return "key" if name == "<lambda>" else name

    line_of = staticmethod(line_of)

    def find_error(self, error: BaseException, report: Callable[[BaseException], None]) -> BaseException | None:
        """If this is a breaker, return the exception that counts toward opening it: `error`, or one of its causes.

        Args:
            report: called with each exception that a predicate raises.
        """
        return None

    def throttle(self, seconds: float | timedelta | str, key: object = None, *, backend: str = "default") -> None:
        """Throttle a named limit for `seconds`, in all workers. It takes effect at once, even in a transaction.

        Args:
            seconds: a number, a timedelta, or the value of a Retry-After header, which may be a date.
            key: the `per` value to throttle. Required if the limit has `per`.
        """
        throttle_keys(backend, [self._make_key(key)], seconds)

    def _make_key(self, value: object) -> str:
        if not self.name:
            raise ValueError(f"{self!r} must have a name to be used outside of @task. Pass name= when you define it.")
        if (value is None) != (self.per is None):
            problem = (
                "was defined with per=, so a key is required" if self.per else "does not accept a key without per="
            )
            raise ValueError(f"{self!r} {problem}.")
        value = value if callable(self.per) else to_plain(value)
        return make_limit_key(self.name, "" if value is None else format_key_value(value))


class Limit(AnyLimit):
    """Allow at most `number` tasks to run at once, across all workers.

    Args:
        number: the maximum. If omitted, any number of tasks may run. The limit then only ensures fairness: tasks with
            different `per` values are started in round-robin order.
        per: the limit applies separately to each value of this argument. It can also be a callable that takes the
            arguments and returns the value.
        name: functions whose limits have the same name share the permits. The default is based on the function's path.
        fifo: tasks start in the order in which they were enqueued. No task overtakes one that is waiting for a retry or
            for its scheduled time.

    Raises:
        ValueError: a value is not valid.
    """

    def __init__(self, number: int | None = None, *, per: Per = None, name: str = "", fifo: bool = False) -> None:
        needs_number = number is not None or per is None or fifo
        super().__init__(check_number(number) if needs_number else None, per, name)
        self.fifo = bool(fifo)


class Rate(AnyLimit):
    """Allow `number` tasks to start every `seconds` seconds, evenly spaced, across all workers.

    Args:
        seconds: a number or a timedelta.
        burst: how many tasks may start at once after an idle period. The default is the number of tasks that the rate
            allows in 50 ms, but at least one.
        per, name: the same as for `Limit`.

    Raises:
        ValueError: a value is not valid.
    """

    def __init__(
        self, number: int, seconds: float | timedelta = 1, *, burst: int | None = None, per: Per = None, name: str = ""
    ) -> None:
        super().__init__(check_number(number), per, name)
        period = to_seconds(seconds)
        if not 0.001 <= period <= MAX_SECONDS:
            raise ValueError(f"seconds must be a number or a timedelta between 1 ms and one year, not {seconds!r}.")
        self.seconds, self.burst = period, None if burst is None else check_number(burst, "burst")

    @blocking("atake")
    def take(
        self, key: object = None, *, cost: int = 1, timeout: float | timedelta | None = None, backend: str = "default"
    ) -> None:
        """Wait until this named rate has a token, and take it. Use this in a task that makes many API calls.

        If an exception interrupts the wait, the token is returned.

        Args:
            key: the `per` value to take a token for. Required if the rate has `per`.
            cost: the number of tokens. If it exceeds the burst, the next call waits for the rest.
            timeout: seconds or a timedelta. If None, wait indefinitely.

        Raises:
            TimeoutError: no token will be available within `timeout`, or the rate is paused and a transaction is open.
                A step or an atomic task is usually held instead.
        """
        with closing(self._token_delays(key, cost, timeout, backend)) as delays:
            for seconds in delays:
                time.sleep(seconds)

    async def atake(
        self,
        key: object = None,
        *,
        cost: int = 1,
        timeout: float | timedelta | None = None,  # noqa: ASYNC109
        backend: str = "default",
    ) -> None:
        """The asynchronous version of `take()`."""
        delays = self._token_delays(key, cost, timeout, backend)
        try:
            while (seconds := await sync_to_async(lambda: next(delays, None))()) is not None:  # noqa: ASYNC110
                await asyncio.sleep(seconds)
        except (Exception, asyncio.CancelledError):
            # This runs in the same thread as `next()`, so it waits for any running `next()` call to finish.
            await sync_to_async(delays.close)()
            raise

    def _token_delays(
        self, key: object, cost: int, timeout: float | timedelta | None, backend: str
    ) -> Generator[float, None, None]:
        seconds = None if timeout is None else to_seconds(timeout)
        if seconds is not None and isnan(seconds):
            raise ValueError(f"timeout must be a number of seconds, a timedelta or None, not {timeout!r}.")
        if type(cost) is not int or not 0 <= cost <= MAX_NUMBER:
            raise ValueError(f"cost must be a whole number from 0 to {MAX_NUMBER:,}, not {cost!r}.")
        limit_key = self._make_key(key)
        if token_delays := getattr(task_backends[backend], "token_delays", None):  # other backends enforce no rates
            yield from token_delays(self, limit_key, seconds, cost)


class Breaker(AnyLimit):
    """Hold tasks back while a service that they need is down, and let one through now and then to find out.

    A key opens when five tasks in a row have timed out or raised one of the errors in `on`.

    Args:
        on: the errors that mean an outage: a class, a predicate that takes an exception, or several.
        per, name: the same as for `Limit`. With `per`, these errors and single open keys alert nobody.
        give_up_after: a task that an open key has held for this long is DEAD. Seconds or a timedelta.

    Raises:
        ValueError: a value is not valid.
    """

    def __init__(
        self,
        on: ErrorTest | Iterable[ErrorTest],
        *,
        per: Per = None,
        name: str = "",
        give_up_after: float | timedelta = timedelta(days=1),
    ) -> None:
        self.on = tuple(on) if isinstance(on, list | tuple | set | frozenset) else cast("Any", (on,))
        if not self.on or not all(map(_is_error_test, self.on)):
            raise ValueError(
                "on must be an exception class such as ConnectionError, a synchronous function that takes an "
                f"exception, or a tuple of them, not {on!r}."
            )
        if any(issubclass(each, Snooze | Cancel) for each in self.classes):
            raise ValueError(f"on cannot include Snooze or Cancel, which are not failures. Got {on!r}.")
        super().__init__(None, per, name)
        self.give_up_after = to_seconds(give_up_after)
        if not 1 <= self.give_up_after <= MAX_SECONDS:
            raise ValueError(
                f"give_up_after must be a number or a timedelta between 1 s and one year, not {give_up_after!r}."
            )

    def __repr__(self) -> str:
        return super().__repr__().replace("(None, ", "(", 1)

    @property
    def classes(self) -> tuple[type, ...]:
        return tuple(each for each in self.on if isinstance(each, type))

    def find_error(self, error: BaseException, report: Callable[[BaseException], None]) -> BaseException | None:
        return next((each for each in exception_chain(error, Discard) if self._matches(each, report)), None)

    def _matches(self, error: BaseException, report: Callable[[BaseException], None]) -> bool:
        if issubclass(type(error), DharaError):  # neither `on=Exception` nor a predicate means these
            named = (each for each in self.classes if issubclass(each, DharaError))
            return issubclass(type(error), (TaskTimeout, SoftTimeout, *named))
        predicates = [each for each in self.on if not isinstance(each, type) and issubclass(type(error), Exception)]
        return issubclass(type(error), self.classes) or any(_ask(each, error, report) for each in predicates)


def throttle_keys(alias: str, keys: Sequence[str], delay: object) -> None:
    """Prevent tasks with these keys from starting for `delay`, which is parsed by `throttle_seconds()`."""
    seconds = throttle_seconds(delay)

    def throttle(shard: str) -> None:
        if keep_throttle := getattr(task_backends[shard], "keep_throttle", None):
            keep_throttle(keys, seconds)

    shards.on_each(shards.expand(alias), throttle)


def throttle_seconds(delay: object) -> float:
    """Convert seconds, a timedelta or the value of a Retry-After header to seconds.

    Raises:
        ValueError: `delay` is none of these.
    """
    seconds = _parse_retry_after(delay) if isinstance(delay, str) else to_seconds(delay)
    if not 0 <= seconds < SMALLEST_TIMESTAMP:
        raise ValueError(
            "throttle() requires zero or more seconds from now, a timedelta or the value of a Retry-After header, "
            f"not {delay!r}."
        )
    return seconds


def _parse_retry_after(header: str) -> float:
    """Parse a Retry-After header: seconds, or an HTTP date (always in UTC). Returns NaN for any other text."""
    with suppress(ValueError):
        return float(header)
    with suppress(ValueError, OverflowError):
        date = parsedate_to_datetime(header)
        return max((date.replace(tzinfo=date.tzinfo or UTC) - datetime.now(UTC)).total_seconds(), 0.0)
    return nan


def _is_error_test(value: object) -> bool:
    if isinstance(value, type):
        return issubclass(value, Exception)
    return is_callable(value) and not iscoroutinefunction(value)


def _ask(predicate: Callable[[Any], object], error: BaseException, report: Callable[[BaseException], None]) -> bool:
    try:
        return bool(predicate(error))
    except BaseException as failure:  # noqa: BLE001 - the run's outcome must not be lost
        report(failure)
        return False


def check_number(number: object, label: str = "a limit's maximum") -> int:
    if isinstance(number, bool) or not isinstance(number, int) or not 1 <= number <= MAX_NUMBER:
        hint = " To stop all tasks from starting, use limits.pause()." if number == 0 else ""
        raise ValueError(f"{label} must be a whole number from 1 to {MAX_NUMBER:,}, not {number!r}.{hint}")
    return number


def of_task(task: DjangoTask, given: object) -> TaskLimits:
    """Validate `given`, the value of `@task(limits=...)`, and return the task's limits with their names set.

    Raises:
        ValueError: a value is not a limit, or the limits conflict with each other or with the function's parameters.
    """
    limits = [_copy_with_name(task, limit) for limit in (given if isinstance(given, list | tuple) else [given])]
    names = [limit.name for limit in limits]
    if duplicate_name := next((name for name in names if names.count(name) > 1), None):
        raise ValueError(f"two limits are named {duplicate_name!r}. Give one of them a different name.")
    if sum(limit.fifo for limit in limits) > 1:
        raise ValueError("only one limit per task can have fifo=True.")
    if sum(len(limit.name.encode()) + 2 + MAX_VALUE_BYTES * bool(limit.per) for limit in limits) > MAX_LINE_BYTES:
        raise ValueError(
            "the combined names and keys of the task's limits are too long. Use fewer limits or shorter names."
        )
    return TaskLimits(sorted(limits, key=lambda limit: not limit.fifo))


def _copy_with_name(task: DjangoTask, original: object) -> AnyLimit:
    if not isinstance(original, AnyLimit):
        raise ValueError(f"limits must be created with Limit(...), Rate(...) or Breaker(...), not {original!r}.")
    names = [parameter.name for parameter in parameters_of(task) if parameter.kind not in VARIADIC]
    if isinstance(original.per, str) and original.per not in names:
        raise ValueError(f"per={original.per!r} is not one of the task's arguments ({', '.join(names)}).")
    limit = copy(original)
    kind_suffix = f"@{limit.seconds:.10g}s" if limit.seconds else "@breaker" if limit.give_up_after else ""
    per_suffix = f":{limit.per_name}" if limit.per else ""
    limit.name = limit.name or f"{task.module_path}{kind_suffix}{per_suffix}"
    return limit
