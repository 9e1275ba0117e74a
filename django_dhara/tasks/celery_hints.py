"""Hints for Celery users. Using a Celery name that django_dhara lacks raises an error that names the equivalent."""

from __future__ import annotations

from collections.abc import Callable, Container, Iterable
from functools import wraps
from typing import Any, Never, ParamSpec, TypeVar

from django_dhara.compat import signature

P = ParamSpec("P")
R = TypeVar("R")

#: The built-in tasks of the Celery compatibility layer. Their arguments contain the arguments of other tasks.
BUILT_IN_TASKS = ("celery.errback", "celery.map", "celery.starmap")

_CONTEXT = "Use @task(takes_context=True): the function's first parameter, context, has {}."

#: Hints for Celery's attributes, keyed by the name of our class and then by the attribute.
_ATTRIBUTE_HINTS = {
    "Task": {
        "apply_async": "Pass the arguments to enqueue(...) and any options to using(...), for example: "
        "using(run_after=timedelta(seconds=10)).enqueue(1).",
        **dict.fromkeys(("apply", "run"), "Use call(...) to run the function immediately, in this process."),
        **dict.fromkeys(
            ("s", "si", "signature", "subtask"),
            "Use bind(...) to create calls for enqueue_many(), chain() and batch().",
        ),
        **dict.fromkeys(("map", "starmap", "chunks"), "Use enqueue_many(), with bind(...) for each call."),
        "AsyncResult": "Use get_result(id).",
        "retry": "Raise django_dhara.Retry(after=seconds) in the function.",
        "request": _CONTEXT.format("attempt and task_result"),
        "update_state": _CONTEXT.format("progress(...)"),
        "max_retries": "Use max_attempts, which includes the first run.",
    },
    "TaskResult": {
        "get": "Use wait(timeout=...).",
        "ready": "Use is_finished after calling refresh().",
        **dict.fromkeys(("successful", "failed"), "Use state after calling refresh()."),
        "result": "Use return_value after calling refresh().",
        "info": "Use progress after calling refresh().",
        "traceback": "Use errors, which has an entry for each failed run.",
        "task_id": "Use id.",
        "revoke": "Use django_dhara.cancel(result).",
    },
    "Context": {
        "request": "Use context.attempt for the attempt number and context.task_result.id for the task id.",
        "retry": "Raise django_dhara.Retry(after=seconds).",
        "update_state": "Use progress(...).",
    },
}

_PASS_TO_USING_HINT = "Pass it to using() when you enqueue the task."
_RUN_AFTER_HINT = "Call using(run_after=...) with a timedelta or an aware datetime."
_OMIT_HINT = "Leave it out: {}."
_BACKOFF_HINT = "Use backoff, with a policy from django_dhara.retry."

_OPTION_HINTS = {
    **dict.fromkeys(("run_after", "idempotency_key", "metadata", "after", "when", "expires"), _PASS_TO_USING_HINT),
    **dict.fromkeys(("countdown", "eta"), _RUN_AFTER_HINT),
    "time_limit": "Use timeout, in seconds.",
    "soft_time_limit": "Use soft_timeout, in seconds.",
    **dict.fromkeys(("default_retry_delay", "retry_backoff", "retry_backoff_max", "retry_jitter"), _BACKOFF_HINT),
    **dict.fromkeys(("link", "link_error"), "Enqueue the next task with using(after=result, when=...)."),
    "bind": "Use takes_context=True: the function's first parameter must then be called context.",
    "queue": "Use queue_name.",
    "max_retries": "Use max_attempts, which includes the first run: max_retries=3 is max_attempts=4.",
    "retry_kwargs": "Use max_attempts and backoff.",
    "autoretry_for": _OMIT_HINT.format(
        "every exception is retried except Discard and those for which backoff returns None"
    ),
    "acks_late": _OMIT_HINT.format("a task is run again automatically if its worker dies"),
    "name": "Pass it to django_dhara's @task decorator.",
    "task_id": _OMIT_HINT.format(
        "the id is generated and is available as result.id. To enqueue only once, use idempotency_key"
    ),
    "serializer": _OMIT_HINT.format("arguments are JSON"),
    **dict.fromkeys(("ignore_result", "track_started"), _OMIT_HINT.format("results and states are always stored")),
    "headers": "Call using(metadata=...) instead.",
    "rate_limit": "Use @task(limits=Rate(10, seconds=60)), which applies across all workers.",
    "base": "Move the base class's code into a function or a decorator.",
}


def missing_attribute(thing: object, name: str) -> Never:
    """A `__getattr__` implementation that adds a hint to the AttributeError for Celery's attribute names.

    Raises:
        AttributeError: always. For one of Celery's names, the message says what to use instead.
    """
    class_name = type(thing).__name__
    hint = _ATTRIBUTE_HINTS.get(class_name, {}).get(name)
    message = f"{class_name!r} object has no attribute {name!r}"
    if hint is not None:
        raise AttributeError(f"{message}. {hint}")
    raise AttributeError(message, name=name, obj=thing)


def refuse_call(task: Any, /, *args: object, **kwargs: object) -> Never:
    """A `__call__` implementation that explains how to run a task, for users who call it directly as in Celery.

    Raises:
        TypeError: always.
    """
    # A task from `command()` has no `def` statement, so its function's name is not a name in the user's code.
    name = "" if task.func.__qualname__.startswith("<") else task.func.__name__
    raise TypeError(
        f"{task.module_path} is a task and cannot be called directly. Use {name}.enqueue(...) to run it in a worker, "
        f"or {name}.call(...) to run it now, in this process."
    )


# Set a signature that no call matches, so that calling a task mocked with `autospec` also raises an error.
refuse_call.__signature__ = signature(lambda task, /, *, use_enqueue_or_call: None)  # type: ignore[attr-defined]


def refuse_options(place: str, given: Iterable[str], known: Container[str]) -> None:
    """Reject Celery's options with an error that explains what to use instead.

    Args:
        place: the name of the function that received the options, for the error message.
        known: the valid options.

    Raises:
        TypeError: `given` contains a Celery option that is not in `known`.
    """
    for name in given:
        if name in _OPTION_HINTS and name not in known:
            raise TypeError(f"{place} has no option {name!r}. {_OPTION_HINTS[name]}")


def reject_celery_options(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that it rejects Celery's options as keyword arguments, with a hint on what to use."""
    parameters = signature(function).parameters

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        refuse_options(f"{function.__name__}()", kwargs, parameters)
        return function(*args, **kwargs)

    return call


def is_celery_function(function: object) -> bool:
    """Return whether the Celery layer has built this task function."""
    return hasattr(function, "dhara_expected_errors")


def has_celery_id(task: Any) -> bool:
    """Return whether the task's idempotency key stands for a Celery id. Such an id has no scope."""
    return (task.idempotency_key or "").startswith("celery:") and "celery" in (task.metadata or ())
