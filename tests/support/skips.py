"""A pytest plugin that makes a skipped test fail in CI, unless `ALLOWED` has its reason.

Otherwise, tests would go unnoticed if a program were no longer installed. `.ci/run` sets the variable `CI`.
"""

import os
import re

import pytest

#: Patterns for the whole reason of a skip.
ALLOWED = (
    r"needs (Python|Django|PostgreSQL|sentry-sdk) [\d.]+( or later| or [\d.]+)?",  # another stage has that version
    "needs the PostgreSQL extension Citus",  # neither Debian nor conda-forge has it
    "needs a user other than root",  # CI installs packages and creates namespaces
)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport():
    return _refuse_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report():
    return _refuse_skip((yield))


def _refuse_skip(report):
    if report.skipped and os.environ.get("CI"):
        is_expected_failure = vars(report).pop("wasxfail", None) is not None
        reason = "it is expected to fail" if is_expected_failure else report.longrepr[2].removeprefix("Skipped: ")
        if not any(re.fullmatch(pattern, reason) for pattern in ALLOWED):
            report.outcome = "failed"
            report.longrepr = f"Skipped in CI: {reason}. Install what it needs, or see tests/support/skips.py."
    return report
