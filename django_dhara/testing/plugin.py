"""The pytest plugin. To disable it, use `-p no:django_dhara`.

It provides fixtures for testing tasks, and adds the exceptions of tasks to the report of a failing test.

pytest imports this module before Django is configured, and even in projects without Django. It therefore imports
nothing from Django, and each fixture imports what it needs.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pytest

from django_dhara.testing import causes

if TYPE_CHECKING:
    from collections.abc import Callable, Generator

    from django_dhara.results import TaskResult
    from django_dhara.testing.backends import InlineBackend, ManualBackend


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup() -> None:
    """Clear the exceptions of the previous test."""
    causes.clear_failures()


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_makereport() -> Generator[None, Any, None]:
    """Add the exceptions of tasks to the report of a failing test."""
    outcome = yield
    report = outcome.get_result()
    if report.failed and (text := causes.format_failures()):
        report.sections.append(("Tasks that failed in this test", text))


@pytest.fixture
def dhara_run_all(db: None) -> Callable[..., list[TaskResult]]:
    """Return `django_dhara.testing.run_all`, with access to the test database through pytest-django's `db`."""
    from django_dhara.testing import run_all

    return run_all


@pytest.fixture
def dhara_inline() -> Iterator[InlineBackend]:
    """Replace the django_dhara backends in TASKS with `InlineBackend` for this test.

    The fixture returns the "default" backend if that one was replaced, and otherwise the first replaced backend.
    """
    with _override_backends("django_dhara.testing.InlineBackend") as backend:
        yield backend


@pytest.fixture
def dhara_manual() -> Iterator[ManualBackend]:
    """Replace the django_dhara backends in TASKS with `ManualBackend` for this test.

    The fixture returns the "default" backend if that one was replaced, and otherwise the first replaced backend.
    """
    with _override_backends("django_dhara.testing.ManualBackend") as backend:
        yield backend


@contextmanager
def _override_backends(path: str) -> Iterator[Any]:
    from django.conf import settings
    from django.test import override_settings

    from django_dhara.backend import QueueBackend
    from django_dhara.compat import task_backends

    aliases = [alias for alias in settings.TASKS if isinstance(task_backends[alias], QueueBackend)]
    if not aliases:
        raise pytest.UsageError("The TASKS setting contains no django_dhara backend for this fixture to replace.")
    overrides = {alias: {**settings.TASKS[alias], "BACKEND": path} for alias in aliases}
    with override_settings(TASKS={**settings.TASKS, **overrides}):
        yield task_backends["default" if "default" in aliases else aliases[0]]
