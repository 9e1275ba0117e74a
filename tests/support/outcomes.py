"""Shows that the many pytest commands of `.ci/run --all` have run every test between them.

As a pytest plugin, this module appends each outcome to the file that `TEST_OUTCOMES` names. As a command, it compares
that file with the whole suite.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

_PATH = os.environ.get("TEST_OUTCOMES")


def pytest_runtest_logreport(report):
    if report.when == "call" or not report.passed:
        _record(report)


def pytest_collectreport(report):
    if report.skipped:
        _record(report)


def _record(report):
    if _PATH and "PYTEST_XDIST_WORKER" not in os.environ:
        reason = getattr(report, "wasxfail", None) or (report.longrepr[2] if report.skipped else "")
        outcome = "expired" if hasattr(report, "expired_wait") else report.outcome
        with Path(_PATH).open("a") as file:
            print(json.dumps([report.nodeid, outcome, reason]), file=file)


def compare(suite, outcomes):
    """Return the tests that have passed, the reasons for those that were only ever skipped, and all others.

    A failure stays on record, so that resuming does not become a second try.
    """
    failed = {test for test, outcome, _ in outcomes if outcome == "failed"}
    passed = {test for test, outcome, _ in outcomes if outcome == "passed"} - failed
    ran = {test for test, outcome, _ in outcomes if outcome != "skipped"}
    ran |= {test.partition("::")[0] for test in ran}  # a whole file can be skipped
    skipped = {test: reason for test, outcome, reason in outcomes if outcome == "skipped" and test not in ran}
    return passed, skipped, (set(suite) | failed) - passed - set(skipped)


def main():
    command = [sys.executable, "-m", "pytest", "-q", "-n", "0", "-m", "", "--collect-only"]
    suite = [line for line in subprocess.check_output(command, text=True).split("\n") if line.startswith("tests/")]
    passed, skipped, missing = compare(suite, [*map(json.loads, Path(_PATH).read_text().splitlines())])
    for test in sorted(skipped):
        print(f"{test}: {skipped[test]}")
    for test in sorted(missing):
        print(f"{test}: has failed, or no step has run it")
    print(f"Different tests: {len(passed)} have passed, {len(skipped)} were always skipped, {len(missing)} are missing")
    sys.exit(bool(missing) or not suite)


if __name__ == "__main__":
    main()
