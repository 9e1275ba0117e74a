"""Computes the delay before the next run of a task whose function has raised an exception."""

from __future__ import annotations

from typing import TYPE_CHECKING

from django_dhara import retry
from django_dhara.compat import TaskError
from django_dhara.errors import Retry, Snooze
from django_dhara.run.context import build_run_result
from django_dhara.states import Error, State
from django_dhara.tasks import Task
from django_dhara.tasks.options import MAX_DELAY
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.run.state import Run


def get_retry_delay(run: Run, error: BaseException, described: Error, *, use_policy: bool = True) -> float | None:
    """Return the seconds until the next attempt, or None if the task should not be retried.

    The task's own backoff policy takes precedence over the backend's, unless `use_policy` is false. `described` is
    the storable form of `error`.
    """
    if isinstance(error, Retry):
        return get_requested_delay(error)
    default = retry.Exponential(run.options.backoff_base_seconds, run.options.backoff_cap_seconds)
    task_policy = run.task.backoff if use_policy and isinstance(run.task, Task) else None
    if task_policy is None:
        return retry.full_jitter(run.claim.attempt, base=default.base, cap=default.cap)
    task_result = build_run_result(
        run, State.PENDING, TaskError(exception_class_path=described.class_path, traceback=described.traceback)
    )
    seconds, policy_error = retry.delay_from(task_policy, error, task_result, default=default)
    if policy_error is not None:
        log_lines.BACKOFF_FAILED.log_throttled(run.claim.function, function=run.claim.function, exc_info=policy_error)
    return seconds


def get_requested_delay(error: Snooze | Retry) -> float:
    """Return the exception's delay in seconds, or `FALLBACK_DELAY` if a subclass has set an invalid delay."""
    try:
        seconds = float(error.delay)
    except BaseException:
        seconds = -1.0
    return min(seconds, MAX_DELAY.total_seconds()) if seconds >= 0 else retry.FALLBACK_DELAY
