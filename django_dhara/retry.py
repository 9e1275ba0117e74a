"""Backoff policies: when to retry a failed task.

A policy is a callable `backoff(exception, task_result)` that returns the time to wait, or None for no retry. The
name and the arguments follow Django's open proposals for retries. `task_result.attempts` is the number of the attempt
that failed. Each duration is a number of seconds or a timedelta.
"""

import math
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta

from django_dhara.durations import jitter, to_seconds, to_timedelta
from django_dhara.tasks.backoff import MAX_DELAY, Backoff
from django_dhara.tasks.backoff import Constant as Constant  # noqa: PLC0414 - imported from here
from django_dhara.tasks.results import TaskResult

__all__ = ["MAX_DELAY", "NEVER", "Backoff", "by_exception", "constant", "delay_from", "exponential", "full_jitter"]

#: The delay, in seconds, that is used if both the task's policy and the default policy fail.
FALLBACK_DELAY = 60.0


def full_jitter(
    attempt: int,
    *,
    base: float | timedelta,
    cap: float | timedelta,
    random: Callable[[float, float], float] = jitter.uniform,
) -> float:
    """Return a random delay in seconds between 0 and `base * 2 ** (attempt - 1)`, but no more than `cap`.

    The delay is drawn from the whole interval, so that tasks that failed together are not retried together. This is
    "full jitter" from Marc Brooker, "Exponential Backoff and Jitter" (AWS Architecture Blog, 2015). Logarithms are
    compared before the power is computed, so that a large attempt number is not slow.

    Args:
        attempt: the number of the attempt that failed, from 1; smaller numbers count as 1.
        base: the maximum delay after the first attempt.
        cap: the maximum delay. The delay is 0 if `base` or `cap` is not positive.
        random: returns a number between its two arguments; for tests.
    """
    base, cap = to_seconds(base), to_seconds(cap)
    if base <= 0 or cap <= 0:
        return 0.0
    doublings = max(attempt - 1, 0)
    if doublings >= math.log2(cap) - math.log2(base):
        return random(0.0, cap)
    return random(0.0, min(cap, math.ldexp(base, doublings)))


@dataclass(frozen=True, slots=True)
class Exponential:
    """The exponential backoff policy, created by `exponential()`."""

    base: float | timedelta = 1.0
    cap: float | timedelta = 300.0

    def __post_init__(self) -> None:
        if not 0 < to_seconds(self.base) <= to_seconds(self.cap) <= MAX_DELAY:
            raise ValueError(
                f"exponential backoff requires 0 < base <= cap, in seconds, but got {self.base!r} and {self.cap!r}"
            )

    def __call__(self, exception: BaseException, task_result: TaskResult) -> float:
        return full_jitter(task_result.attempts, base=self.base, cap=self.cap)


@dataclass(frozen=True, slots=True)
class Never:
    """A backoff policy that never retries. `NEVER` is an instance of this class."""

    def __call__(self, exception: BaseException, task_result: TaskResult) -> None:
        return None


#: The policy that never retries.
NEVER = Never()
#: The default of `by_exception()`. `select_policy()` recognizes this instance.
_OMITTED = Exponential()


@dataclass(frozen=True, slots=True)
class ByException:
    """A backoff policy that depends on the exception class, created by `by_exception()`."""

    policies: tuple[tuple[type[BaseException], Backoff], ...]
    default: Backoff = _OMITTED

    def __call__(self, exception: BaseException, task_result: TaskResult) -> float | timedelta | None:
        for exception_class, policy in self.policies:
            if isinstance(exception, exception_class):
                return policy(exception, task_result)
        return self.default(exception, task_result)


def exponential(base: float | timedelta = 1.0, cap: float | timedelta = 300.0) -> Exponential:
    """Return a policy with a random delay whose upper limit doubles with each attempt (see `full_jitter`).

    Args:
        base: the maximum delay after the first attempt.
        cap: the maximum delay.

    Raises:
        ValueError: unless 0 < base <= cap <= `MAX_DELAY`.
    """
    return Exponential(base, cap)


def constant(seconds: float | timedelta) -> Constant:
    """Return a policy that always waits the same time, without jitter.

    Raises:
        ValueError: if `seconds` is not a duration from 0 to `MAX_DELAY`.
    """
    return Constant(seconds)


def by_exception(
    mapping: Mapping[type[BaseException], Backoff | float | timedelta | None],
    default: Backoff | float | timedelta | None = None,
) -> ByException:
    """Return a policy that depends on the exception. The first matching class in `mapping` is used.

    Args:
        mapping: exception classes, each with a policy, seconds or a timedelta, or None for no retry.
        default: the policy for all other exceptions. If it is omitted, the backend's backoff applies.

    Raises:
        TypeError: a key is not an exception class, or a value is not a policy, a duration or None.
        ValueError: a number of seconds is out of range.
    """
    policies = tuple(
        (_check_exception_class(exception_class), _to_policy(value)) for exception_class, value in mapping.items()
    )
    return ByException(policies) if default is None else ByException(policies, _to_policy(default))


def _check_exception_class(exception_class: object) -> type[BaseException]:
    if isinstance(exception_class, type) and issubclass(exception_class, BaseException):
        return exception_class
    raise TypeError(f"the keys passed to by_exception() must be exception classes, not {exception_class!r}")


def _to_policy(value: Backoff | float | timedelta | None) -> Backoff:
    if value is None:
        return NEVER
    if callable(value) and not hasattr(type(value), "enqueue"):  # a task is callable, but it is not a policy
        return value
    if not callable(value) and (isinstance(value, int | float) or to_timedelta(value) is not None):
        return Constant(value)
    raise TypeError(f"a backoff policy must be a callable, a number of seconds or None, not {value!r}")


def select_policy(backoff: Backoff, exception: BaseException | None) -> Backoff | None:
    """Return the policy that `by_exception()` names for this exception, or None if it names none.

    Any other policy is returned as it is.
    """
    with suppress(Exception):  # a metaclass has raised; `delay_from()` meets and reports the same error
        while type(backoff) is ByException and exception is not None:
            matches = (policy for kind, policy in backoff.policies if isinstance(exception, kind))
            backoff = next(matches, backoff.default)
    return None if backoff is _OMITTED else backoff


def delay_from(
    backoff: Backoff, exception: BaseException, task_result: TaskResult, *, default: Backoff
) -> tuple[float | None, BaseException | None]:
    """Call a backoff policy and return the delay before the next attempt. This never raises an exception.

    If the policy raises an exception or returns an invalid delay, `default` is used for this attempt. If `default`
    fails too, `FALLBACK_DELAY` is used. Even KeyboardInterrupt and SystemExit are caught, because the failed run must
    still be recorded. NaN, infinity, negative numbers, booleans, other types and anything above `MAX_DELAY` are invalid
    delays.

    Args:
        backoff: the task's policy.
        exception: the exception that ended the run.
        task_result: the task's result. Its `attempts` includes the failed attempt.
        default: the backend's policy.

    Returns:
        A tuple of the seconds to wait (None for no retry) and the error to log if `backoff` failed (otherwise None).
    """
    delay, policy_error = _call_backoff_policy(backoff, exception, task_result)
    if policy_error is None:
        return delay, None
    delay, default_error = _call_backoff_policy(default, exception, task_result)
    return delay if default_error is None else FALLBACK_DELAY, policy_error


def _call_backoff_policy(
    policy: Backoff, exception: BaseException, task_result: TaskResult
) -> tuple[float | None, BaseException | None]:
    try:
        value: object = policy(exception, task_result)
        return (None if value is None else _validate_delay(value)), None
    except BaseException as error:  # noqa: BLE001 - user code; the failed run must be settled in any case
        return None, error


def _validate_delay(value: object) -> float:
    seconds = to_seconds(value)
    if math.isnan(seconds) and type(value) not in (int, float):
        raise TypeError(f"a backoff policy must return seconds, a timedelta or None, not a {type(value).__qualname__}")
    if not 0 <= seconds < math.inf:
        raise ValueError(f"a backoff policy must return zero or more seconds, not {seconds}")
    if seconds > MAX_DELAY:
        raise ValueError(f"a backoff policy must return at most {MAX_DELAY:.0f} seconds")
    return seconds
