"""A pytest plugin that records which tests run which lines, also in their workers, and how long each test takes.

It needs Python 3.12. Unlike coverage.py with a context for each test, it hardly slows the tests down, and loses nothing
if a test kills its worker.
"""

import json
import os
import sys
from collections import defaultdict
from pathlib import Path

from example_project.localdb.place import PROJECT

#: The environment variable that names the folder with the sample and the records.
FOLDER = "MUTANT_SURVEY"
#: Stands for any function of a file.
ANY_LINE = 0
_TOOL = 3


def watch():
    """Start recording in this process."""
    monitoring, watched = sys.monitoring, defaultdict(set)
    if monitoring.get_tool(_TOOL):
        return  # a test has imported the settings again
    for path, _, _, _, lines in json.loads((Path(os.environ[FOLDER]) / "sample.json").read_text()):
        watched[str(PROJECT / path)].update(lines)

    def on_start(code, offset):
        if code.co_filename in watched and code.co_flags & 1:  # a function, not the body of a module or a class
            monitoring.set_local_events(_TOOL, code, monitoring.events.LINE)
            _record_line(code, ANY_LINE)
        return monitoring.DISABLE

    def on_line(code, line):
        if line in watched[code.co_filename]:
            _record_line(code, line)
        return monitoring.DISABLE

    monitoring.use_tool_id(_TOOL, "mutants")
    monitoring.register_callback(_TOOL, monitoring.events.PY_START, on_start)
    monitoring.register_callback(_TOOL, monitoring.events.LINE, on_line)
    monitoring.set_events(_TOOL, monitoring.events.PY_START)


_recorded = set()


def _record_line(code, line):
    test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" ")[0]
    if (entry := (test, code.co_filename.removeprefix(f"{PROJECT}/"), line)) not in _recorded:
        _recorded.add(entry)
        _append("lines", entry)


def _append(name, entry, folder=os.environ.get(FOLDER), open_=os.open, write=os.write, close=os.close):  # noqa: B008
    """The defaults are bound now, because tests replace the environment and such functions."""
    file = open_(f"{folder}/{name}.jsonl", os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o666)
    write(file, f"{json.dumps(entry)}\n".encode())
    close(file)


def pytest_runtest_logstart():
    _recorded.clear()
    sys.monitoring.restart_events()


def pytest_runtest_logreport(report):
    if "PYTEST_XDIST_WORKER" not in os.environ:
        _append("tests", (report.nodeid, report.when, report.outcome, report.duration))


def read(folder):
    """Return the seconds of each test that has passed, and the ids of the tests by (path, line)."""
    seconds, unusable, tests = defaultdict(float), set(), defaultdict(set)
    for test, phase, outcome, duration in map(json.loads, (folder / "tests.jsonl").read_text().splitlines()):
        seconds[test] += duration if phase == "call" else min(duration, 1.0)  # a setup may have created the database
        if outcome != "passed":
            unusable.add(test)
    for test, path, line in map(json.loads, (folder / "lines.jsonl").read_text().splitlines()):
        if test in seconds and test not in unusable:
            tests[path, line].add(test)
    return seconds, tests
