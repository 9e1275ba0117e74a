"""Collects the exceptions of failed tasks, so that they appear in the report of the test that ran them.

Unless `run_all()` raises a task's exception, the test fails later, at an assertion that does not show the cause. To
make the cause visible, the task exceptions are added to pytest's report of the failing test (see `plugin`). With
Django's test runner, they are added as a note to the exception that ends the test.

This module imports nothing from Django, because the plugin needs it before the settings are configured.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from inspect import currentframe
from typing import TYPE_CHECKING, Any
from unittest import TestResult, mock

from django_dhara.errors import add_note

if TYPE_CHECKING:
    from django.test import SimpleTestCase

#: The maximum number of distinct exceptions in a report.
MAX_SHOWN = 5

#: The number of failed runs in the current test, keyed by function and traceback.
_causes: Counter[tuple[str, str]] = Counter()
_patched_cases: list[SimpleTestCase] = []


def record_failure(function: str, traceback: str) -> None:
    """Record the traceback of a failed run until the end of the test."""
    test_case, result = _current_test_case()
    if test_case is not None and test_case not in _patched_cases:
        _causes.clear()
        _patched_cases.append(test_case)
        test_case.addCleanup(_patched_cases.remove, test_case)
        for name in ("addError", "addFailure", "addSubTest"):
            patch = mock.patch.object(result, name, _with_note(getattr(result, name)))
            patch.start()
            test_case.addCleanup(patch.stop)
    _causes[function, traceback.strip()] += 1


def clear_failures() -> None:
    """Clear the recorded failures before a new test starts."""
    _causes.clear()


def format_failures() -> str:
    """Return the recorded tracebacks, one paragraph each, or an empty string if no task has failed."""
    paragraphs = [
        f"{function} failed{f' {runs} times' if runs > 1 else ''}:\n{traceback}"
        for (function, traceback), runs in [*_causes.items()][:MAX_SHOWN]
    ]
    overflow_lines = [f"... and {len(_causes) - MAX_SHOWN} more"] if len(_causes) > MAX_SHOWN else []
    return "\n\n".join(paragraphs + overflow_lines)


def _current_test_case() -> tuple[SimpleTestCase | None, TestResult | None]:
    """Return the Django test that is running on this thread, and its unittest result object.

    unittest offers no API for this, so both are read from the stack frame of `TestCase.run`. Under pytest the result is
    not a `TestResult`, so this returns (None, None).
    """
    from django.test import SimpleTestCase

    frame = currentframe()
    while frame is not None:
        if frame.f_code.co_name == "run" and frame.f_globals.get("__name__") == "unittest.case":
            test_case, result = frame.f_locals.get("self"), frame.f_locals.get("result")
            if isinstance(test_case, SimpleTestCase) and isinstance(result, TestResult):
                return test_case, result
        frame = frame.f_back
    return None, None


def _with_note(add: Callable[..., None]) -> Callable[..., None]:
    """Wrap a `TestResult` method. The method's last argument must be a `sys.exc_info()` tuple or None."""

    def add_with_note(*arguments: Any) -> None:
        if arguments[-1] is not None:
            add_note(arguments[-1][1], f"\nTasks that failed in this test:\n\n{format_failures()}")
        add(*arguments)

    return add_with_note
