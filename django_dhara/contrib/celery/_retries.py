"""Celery-style retries.

A task is retried only when its function requests a retry. The delay is stored on the exception, and the backoff policy
reads it from there.
"""

from __future__ import annotations

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Mapping, Sequence
from functools import wraps
from inspect import Parameter, ismethod
from time import monotonic
from typing import TYPE_CHECKING, Any

from django_dhara.compat import signature
from django_dhara.contrib.celery import _values
from django_dhara.contrib.celery.exceptions import Ignore, Retry
from django_dhara.contrib.celery.utils.time import get_exponential_backoff_interval
from django_dhara.errors import Cancel, ChildDied, Discard, Snooze, TaskTimeout, WaitTimeout

if TYPE_CHECKING:
    from django_dhara.contrib.celery._request import Context
    from django_dhara.contrib.celery.app.task import Task

#: The largest value that `max_attempts` accepts.
MAX_ATTEMPTS = 10_000
#: The delay before a rejected task runs again.
REQUEUE_SECONDS = 1.0
_DELAY_ATTRIBUTE = "_dhara_retry_delay"


def max_attempts(task: Task) -> int:
    """Return the number of attempts that the task's options allow. Retries beyond that are enqueued as new tasks."""
    if not (task.autoretry_for or ismethod(task.run)):
        return 1
    retries = (task.retry_kwargs or {}).get("max_retries")
    retries = task.max_retries if retries is None else retries
    return MAX_ATTEMPTS if retries is None else int(min(max(retries, 0) + 1, MAX_ATTEMPTS))


def _matches_only_as_os_error(error: BaseException, classes: Sequence[type]) -> bool:
    """Dhara's timeouts derive from Python's `TimeoutError`, and thus from `OSError`. Celery's do not."""
    other_classes = tuple(each for each in classes if each not in (OSError, TimeoutError))
    return isinstance(error, TaskTimeout | WaitTimeout) and not isinstance(error, other_classes)


def wrap_with_autoretry(task: Task) -> Callable[..., Any]:
    """Wrap the task's function so that it retries on the exceptions in `autoretry_for`."""
    function = task.run

    @wraps(function)
    def run(*args: Any, **kwargs: Any) -> Any:
        try:
            return function(*args, **kwargs)
        except tuple(task.autoretry_for) as error:
            if isinstance(error, (Retry, Ignore, Cancel, Discard, Snooze, *task.dont_autoretry_for)):
                raise
            if _matches_only_as_os_error(error, task.autoretry_for):
                raise
            options = dict(task.retry_kwargs or {})
            if task.retry_backoff:
                factor, maximum = max(int(task.retry_backoff), 1), int(task.retry_backoff_max)
                retries, jitter = task.request.retries, task.retry_jitter
                options["countdown"] = get_exponential_backoff_interval(factor, retries, maximum, jitter)
            if task.request.own_max_retries is not None:
                options["max_retries"] = task.request.own_max_retries
            raise task.retry(exc=error, **options) from error

    return run


def check_allowed(task: Task, error: BaseException | None, max_retries: int | None, args: Any, kwargs: Any) -> None:
    """Raise the same exception as Celery's `Task.retry` if the task cannot be retried."""
    request = task.request
    if request.called_directly:
        retry = Retry(f"{task.name} was called directly, so it cannot be retried.")
        retry.is_from_direct_call = True
        raise error or retry
    if max_retries is None:
        max_retries = task.max_retries
    else:
        request.own_max_retries = max_retries
    if max_retries is not None and request.retries >= max_retries:
        message = f"{task.name}[{request.id}] has reached max_retries ({max_retries})."
        raise error or task.MaxRetriesExceededError(message, task_args=tuple(args), task_kwargs=kwargs)


def merge_arguments(task: Task, args: Sequence[Any] | None, kwargs: Mapping[str, Any] | None) -> tuple[Any, Any]:
    """Return the arguments for a retry.

    A new value for a parameter replaces the old value, regardless of whether it was passed by position or by keyword.
    """
    old_args, old_kwargs = task.request.args or (), task.request.kwargs or {}
    if args is not None and kwargs is None:
        replaced_names = _positional_names(task)[: len(args)]
        return args, {name: value for name, value in old_kwargs.items() if name not in replaced_names}
    if args is None and kwargs is not None:
        new_kwargs = dict(kwargs)
        merged_args = [
            new_kwargs.pop(name, old_value) for name, old_value in zip(_positional_names(task), old_args, strict=False)
        ]
        return [*merged_args, *old_args[len(merged_args) :]], new_kwargs
    return (old_args, old_kwargs) if args is None else (args, kwargs)


def _positional_names(task: Task) -> list[Any]:
    """Return the names of the positional parameters, with None for each positional-only parameter."""
    try:
        parameters = signature(task.run).parameters.values()
    except ValueError:  # the function is a builtin
        return []
    positional = [parameter for parameter in parameters if parameter.kind <= Parameter.POSITIONAL_OR_KEYWORD]
    return [None if parameter.kind == Parameter.POSITIONAL_ONLY else parameter.name for parameter in positional]


def record_retry(request: Context, retry: Retry) -> None:
    """Record a retry on the request, so that it can be scheduled when the run ends.

    If a function catches its own `Retry` with `except Exception` and calls `retry()` again, that counts as one retry.
    """
    request.next_try, retries, retry.requested_at = retry, request.next_tries, monotonic()
    if retries is None:
        return
    if retries and retries[-1].__traceback__ and _retry_arguments(retries[-1]) == _retry_arguments(retry):
        retries.pop()
    retries.append(retry)


def _retry_arguments(retry: Retry) -> object:
    return _values.comparable((retry.sig.args, retry.sig.kwargs))


def snapshot(value: Any) -> Any:
    """Copy nested dicts and lists. Celery sends a retry at once, so changes after `retry()` do not reach it."""
    if type(value) in (dict, defaultdict, OrderedDict):
        return value | {key: snapshot(item) for key, item in value.items()}
    return type(value)(map(snapshot, value)) if type(value) in (list, tuple, set) else value


def set_retry_delay(error: BaseException, seconds: float) -> BaseException:
    vars(error)[_DELAY_ATTRIBUTE] = seconds
    return error


def backoff(exception: BaseException, task_result: object) -> float | None:
    """The default backoff policy: retry only exceptions that `set_retry_delay` has marked."""
    seconds: float | None = vars(exception).pop(_DELAY_ATTRIBUTE, None)
    return seconds


def backoff_with_crash_retry(exception: BaseException, task_result: object) -> float | None:
    """The backoff policy for `reject_on_worker_lost`, which also retries if the child process crashed."""
    return REQUEUE_SECONDS if isinstance(exception, ChildDied) else backoff(exception, task_result)
