"""Reports task errors to Sentry if the project has imported its SDK, as Sentry's own integration for Celery does."""

from __future__ import annotations

import sys
from contextlib import AbstractContextManager, ExitStack, closing
from types import ModuleType
from typing import TYPE_CHECKING

from django_dhara.contrib.celery import _loading, _options
from django_dhara.contrib.celery.exceptions import Retry

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task


def enable() -> None:
    """Trace runs and report DEAD tasks. An SDK that is too old still reports them by way of their log records."""
    if _loading.is_used() and (listener := _get_listener()):
        listener.install()
        listener.spans.install_filters()  # the worker has started already


def isolate_eager_run(task: Task, task_id: str) -> AbstractContextManager[object]:
    """Give an eager run its own scope.

    The scope is closed without the run's exception, because `contextmanager` fails if that is a frozen dataclass.
    """
    stack = ExitStack()
    if listener := _get_listener():
        from django_dhara.contrib.sentry.tracer import isolate

        scope = stack.enter_context(isolate(task.name, {"task id": task_id}))
        scope.add_event_processor(listener.filter_event)  # it is not installed in a web process
    return closing(stack)


def report_eager_error(task: Task, error: Exception) -> None:
    """An eager run has no row that could become DEAD, so its error is reported at once."""
    if (listener := _get_listener()) and not isinstance(error, (Retry, *_options.expected_errors(task))):
        listener.reports.report_error(error)


def _get_listener() -> ModuleType | None:
    version = getattr(sys.modules.get("sentry_sdk"), "VERSION", "0.0")
    if tuple(map(int, version.split(".")[:2])) < (2, 20):
        return None
    from django_dhara.contrib.sentry import listener  # imported here because it requires the SDK

    return listener
