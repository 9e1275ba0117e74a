"""Creates the underlying ("native") django_dhara task for each Celery task.

The native task is created on first use, after the settings have been loaded.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from threading import RLock
from typing import TYPE_CHECKING, Any

from django_dhara import tasks
from django_dhara.contrib.celery import _arguments, _options, _state
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.compat import DjangoTask
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.run.context import Context

_creation_lock = RLock()


def get_native_task(task: Task) -> tasks.Task:
    """Create and register the native task, or reuse the existing one if its options have not changed.

    Raises:
        InvalidTask: an option is not valid. This is Django's exception.
    """
    options = {"schedule": _state.declared.schedules.get(task.name, []), **_options.task_options(task)}
    with _creation_lock:
        if vars(task).get("_native_options") != options:
            new_task = tasks.task(takes_context=True, **options)(_build_worker_function(task))
            vars(task).update(_native=new_task, _native_options=options)
        native: tasks.Task = vars(task)["_native"]
    return native


def using(task: Task, **options: Any) -> DjangoTask:
    """Return a copy of the native task with the given per-call options applied."""
    from django_dhara import results

    if not task.is_foreign:
        return get_native_task(task).using(**options)
    options = _options.without_none(options)
    if registered_task := registry.known(task.name):
        return registered_task.using(**options)
    # Don't call `using()` here, because it would register the task name. This project's workers would then claim tasks
    # that they cannot run.
    if isinstance(options.get("run_after"), timedelta):
        options["delay"] = options.pop("run_after")
    return results.copy_task(
        results.missing_task(task.name), stored_name=task.name, **_options.task_options(task) | options
    )


def _build_worker_function(task: Task) -> Callable[..., Any]:
    def function(context: Context, /, *args: Any, **kwargs: Any) -> Any:
        return task.run_in_worker(context, args, kwargs)

    function.__module__, function.__doc__ = task.__module__, task.__doc__
    function.__name__ = function.__qualname__ = task.__name__
    vars(function)["__signature__"] = _arguments.worker_signature(task)
    vars(function)["dhara_expected_errors"] = _options.expected_errors(task)
    if hasattr(task, "__wrapped__"):  # annotations are evaluated in the module of the wrapped function
        vars(function)["__wrapped__"] = task.__wrapped__
    return function
