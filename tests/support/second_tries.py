"""A pytest plugin that runs a test once more, by itself, if a wait of the harness has run out.

Any other failure is final, because in a queue, a test that fails only now and then has usually found a race.
"""

import os
import subprocess
import sys

import pytest

from tests.support.polling import WaitExpired

_IS_SECOND_TRY = "IS_SECOND_TRY"


def pytest_configure(config):
    if _IS_SECOND_TRY not in os.environ:
        config.pluginmanager.register(SecondTries())


class SecondTries:
    def __init__(self):
        #: The reports of waits that have run out, by the id of their test.
        self._expired = {}
        self._count = 0

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call):
        report = yield
        if report.failed and call.excinfo and _has_only_expired(call.excinfo.value):
            report.expired_wait = str(call.excinfo.value)  # pytest-xdist sends this to the main process
        return report

    def pytest_runtest_logreport(self, report):
        if hasattr(report, "expired_wait"):
            self._expired[report.nodeid] = report
            self._count += 1
        elif report.when == "teardown" and report.nodeid in self._expired:  # fixtures print their processes' output
            self._expired[report.nodeid].sections = report.sections

    @pytest.hookimpl(tryfirst=True)
    def pytest_report_teststatus(self, report):
        return ("expired", "W", "EXPIRED") if hasattr(report, "expired_wait") else None

    def pytest_terminal_summary(self, terminalreporter):
        """Show the first try, which may be the only trace of a rare hang."""
        for report in self._expired.values():
            terminalreporter.write_sep("_", f"expired: {report.nodeid}", yellow=True)
            terminalreporter.write_line(report.longreprtext)
            for name, text in report.sections:
                terminalreporter.write_line(f"--- {name}\n{text}")

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_sessionfinish(self, session):
        result = yield
        if self._expired and not hasattr(session.config, "workerinput"):
            # With --maxfail or -x, the run has stopped early, so it must not pass.
            is_complete = session.exitstatus == pytest.ExitCode.TESTS_FAILED and not session.shouldfail
            if is_complete and session.testsfailed == self._count:
                session.exitstatus = self._run_again(session.config)
                self._list("passed at their second try" if session.exitstatus == 0 else "got a second try")
            else:
                self._list("got no second try, because the run has failed anyway")
        return result

    def _run_again(self, config):
        print("\nRunning the tests whose waits ran out once more, one at a time.", flush=True)
        words = [sys.executable, "-m", "pytest", "-q", "-n", "0", "-m", "", "--tier", "all", *self._expired]
        return subprocess.run(words, cwd=config.rootpath, env=os.environ | {_IS_SECOND_TRY: "1"}).returncode

    def _list(self, fate):
        print(f"\nA wait ran out in these tests, which {fate}:")
        for test, report in self._expired.items():
            print(f"EXPIRED {test} - {report.expired_wait}")


def _has_only_expired(error):
    """A wait in a `finally` block may run out after something else has failed."""
    earlier = error.__context__
    while isinstance(earlier, WaitExpired | subprocess.TimeoutExpired):
        earlier = earlier.__context__
    return isinstance(error, WaitExpired) and earlier is None
