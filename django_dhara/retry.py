"""Backoff policies: when to retry a failed task.

A policy is a callable `backoff(exception, task_result)` that returns the time to wait, or None for no retry. The
name and the arguments follow Django's open proposals for retries. `task_result.attempts` is the number of the attempt
that failed. Each length of time is a number of seconds or a timedelta.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from datetime import timedelta
from random import uniform
from typing import TYPE_CHECKING, Any, TypeAlias

from django_dhara.durations import to_seconds, to_timedelta

if TYPE_CHECKING:
    from django.tasks import TaskResult

__all__ = ["MAX_DELAY", "NEVER", "Backoff", "by_exception", "constant", "delay_from", "exponential", "full_jitter"]

#: Returns the time until the next attempt, or None for no retry.
Backoff: TypeAlias = Callable[[BaseException, "TaskResult[..., Any]"], float | timedelta | None]

#: The longest delay, in seconds. A longer one is refused: it is probably in milliseconds, or a timestamp.
MAX_DELAY = 31 * 24 * 3600.0

#: The delay, in seconds, if both the task's policy and the default one fail.
FALLBACK_DELAY = 60.0


def full_jitter(
    attempt: int, *, base: float | timedelta, cap: float | timedelta, random: Callable[[float, float], float] = uniform
) -> float:
    """Draw a delay in seconds between 0 and `base * 2 ** (attempt - 1)`, at most `cap`.

    The delay is drawn from the whole interval, so that tasks that failed together are not retried together. This is
    "full jitter" from Marc Brooker, "Exponential Backoff and Jitter" (AWS Architecture Blog, 2015). Logarithms are
    compared before the power is computed, so that a large attempt number costs nothing.

    Args:
        attempt: the number of the attempt that failed, from 1; smaller numbers count as 1.
        base: the upper limit after the first attempt.
        cap: the highest upper limit. The delay is 0 if `base` or `cap` is not positive.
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
    """The policy that `exponential` returns."""

    base: float | timedelta = 1.0
    cap: float | timedelta = 300.0

    def __post_init__(self) -> None:
        if not 0 < to_seconds(self.base) <= to_seconds(self.cap) <= MAX_DELAY:
            raise ValueError(
                f"exponential backoff needs 0 < base <= cap in seconds, not {self.base!r} and {self.cap!r}"
            )

    def __call__(self, exception: BaseException, task_result: "TaskResult[..., Any]") -> float:
        return full_jitter(task_result.attempts, base=self.base, cap=self.cap)


@dataclass(frozen=True, slots=True)
class Constant:
    """The policy that `constant` returns."""

    seconds: float | timedelta

    def __post_init__(self) -> None:
        if not 0 <= to_seconds(self.seconds) <= MAX_DELAY:
            raise ValueError(
                f"a constant backoff is a number of seconds from 0 to {MAX_DELAY:.0f}, not {self.seconds!r}"
            )

    def __call__(self, exception: BaseException, task_result: "TaskResult[..., Any]") -> float:
        return to_seconds(self.seconds)


@dataclass(frozen=True, slots=True)
class Never:
    """The type of `NEVER`."""

    def __call__(self, exception: BaseException, task_result: "TaskResult[..., Any]") -> None:
        return None


#: The policy that never retries.
NEVER = Never()


@dataclass(frozen=True, slots=True)
class ByException:
    """The policy that `by_exception` returns."""

    policies: tuple[tuple[type[BaseException], Backoff], ...]
    default: Backoff = field(default_factory=Exponential)

    def __call__(self, exception: BaseException, task_result: "TaskResult[..., Any]") -> float | timedelta | None:
        for kind, policy in self.policies:
            if isinstance(exception, kind):
                return policy(exception, task_result)
        return self.default(exception, task_result)


def exponential(base: float | timedelta = 1.0, cap: float | timedelta = 300.0) -> Exponential:
    """Return a policy with a random delay whose upper limit doubles with each attempt (see `full_jitter`).

    Args:
        base: the upper limit after the first attempt.
        cap: the highest upper limit.

    Raises:
        ValueError: unless 0 < base <= cap <= `MAX_DELAY`.
    """
    return Exponential(base, cap)


def constant(seconds: float | timedelta) -> Constant:
    """Return a policy that always waits the same time, without jitter.

    Raises:
        ValueError: if `seconds` is not a length of time from 0 to `MAX_DELAY`.
    """
    return Constant(seconds)


def by_exception(
    mapping: Mapping[type[BaseException], Backoff | float | timedelta | None],
    default: Backoff | float | timedelta | None = None,
) -> ByException:
    """Return a policy that depends on the exception: the first class in `mapping` that it is an instance of decides.

    Args:
        mapping: exception classes, each with a policy, seconds or a timedelta, or None for no retry.
        default: the policy for all other exceptions; `exponential()` if omitted.

    Raises:
        TypeError: a key is not an exception class, or a value is none of the above.
        ValueError: a number of seconds is out of range.
    """
    policies = tuple((_check_exception_class(kind), _to_policy(value)) for kind, value in mapping.items())
    return ByException(policies) if default is None else ByException(policies, _to_policy(default))


def _check_exception_class(kind: object) -> type[BaseException]:
    if isinstance(kind, type) and issubclass(kind, BaseException):
        return kind
    raise TypeError(f"by_exception maps exception classes to policies; {kind!r} is not an exception class")


def _to_policy(value: Backoff | float | timedelta | None) -> Backoff:
    if value is None:
        return NEVER
    if callable(value):
        return value
    if isinstance(value, int | float) or to_timedelta(value) is not None:
        return Constant(value)
    raise TypeError(f"a backoff policy is a callable, a number of seconds or None, not {value!r}")


def delay_from(
    backoff: Backoff, exception: BaseException, task_result: "TaskResult[..., Any]", *, default: Backoff
) -> tuple[float | None, BaseException | None]:
    """Ask a policy for the delay before the next attempt. It always returns a usable answer.

    If the policy raises an exception or returns an invalid delay, `default` is used for this attempt, and if that fails
    too, `FALLBACK_DELAY`. KeyboardInterrupt and SystemExit are caught as well, because the failed run must be settled.
    NaN, infinity, negative numbers, booleans, other types and anything above `MAX_DELAY` are invalid delays.

    Args:
        backoff: the task's policy.
        exception: the exception that ended the run.
        task_result: the task; `attempts` includes the failed one.
        default: the backend's policy.

    Returns:
        The seconds to wait, or None for no retry; and the exception from `backoff` for the log, or None.
    """
    delay, problem = _call_backoff_policy(backoff, exception, task_result)
    if problem is None:
        return delay, None
    delay, also = _call_backoff_policy(default, exception, task_result)
    return delay if also is None else FALLBACK_DELAY, problem


def _call_backoff_policy(
    policy: Backoff, exception: BaseException, task_result: "TaskResult[..., Any]"
) -> tuple[float | None, BaseException | None]:
    try:
        answer: object = policy(exception, task_result)
        return (None if answer is None else _validate_delay(answer)), None
    except BaseException as problem:  # noqa: BLE001 - user code; the failed run must be settled in any case
        return None, problem


def _validate_delay(answer: object) -> float:
    seconds = to_seconds(answer)
    if math.isnan(seconds) and type(answer) not in (int, float):
        raise TypeError(f"a backoff policy must return seconds, a timedelta or None, not a {type(answer).__qualname__}")
    if not 0 <= seconds < math.inf:
        raise ValueError(f"a backoff policy must return zero or more seconds, not {seconds}")
    if seconds > MAX_DELAY:
        raise ValueError(f"a backoff policy must return at most {MAX_DELAY:.0f} s")
    return seconds
