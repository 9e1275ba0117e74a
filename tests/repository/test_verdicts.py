"""A test's verdict is final. A wait that runs out fails and explains itself, and CI refuses to skip tests."""

import ast
import os
import subprocess
import sys

import pytest

from example_project.localdb.place import PROJECT
from tests.support.polling import TIMEOUT

pytestmark = pytest.mark.thorough

HANGS = """
from pathlib import Path
from tests.support.polling import until
from tests.support.servers import crew, database

def test_it(crew, database):
    with Path(__file__).with_name("tries").open("a") as tries:
        tries.write("x")
    crew.start("--processes", "1")
    database.add("hold_interpreter", "held", 600)
    until(lambda: database.effects("held"))
    until(lambda: False, within=0.1, what="a miracle")
"""


@pytest.fixture
def run(tmp_path):
    def run(program, *words, **env):
        (tmp_path / "test_it.py").write_text(program)
        (tmp_path / "pytest.ini").touch()
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "CI"))}
        environ |= {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **env}
        command = [sys.executable, "-m", "pytest", *words]
        return subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True)

    return run


def test_a_wait_that_runs_out_fails_at_once_and_shows_the_tasks_the_stacks_and_the_load(run, tmp_path):
    (tmp_path / "conftest.py").write_text("from tests.conftest import pytest_plugins")
    done = run(HANGS, "-p", "pytest_django.plugin", "--show-capture=no")
    assert (done.returncode, (tmp_path / "tries").read_text()) == (1, "x"), done.stdout
    assert "waited 0.1 s for a miracle" in done.stdout
    assert "function=tests.app.tasks.hold_interpreter queue=default state=RUNNING lease=1" in done.stdout
    assert "django_dhara/worker/loop.py" in done.stdout
    assert " in hold_interpreter\n" in done.stdout, "a child that holds the GIL shows its stack too"
    assert f"15 minutes, on {os.cpu_count()} cores" in done.stdout


SKIPS = {
    "marker": "@pytest.mark.skipif(True, reason={!r})\ndef test_it(): pass",
    "call": "def test_it(): pytest.skip({!r})",
    "module": "pytest.importorskip('missing', reason={!r})",
}


@pytest.mark.parametrize("skip", SKIPS.values(), ids=SKIPS)
@pytest.mark.parametrize(
    ("ci", "reason", "is_refused"),
    [("true", "needs pgbouncer", True), ("true", "needs Django 6.1 or later", False), ("", "needs pgbouncer", False)],
)
def test_in_ci_a_skip_fails_unless_its_reason_is_listed(run, skip, ci, reason, is_refused):
    done = run(f"import pytest\n{skip.format(reason)}", "-p", "tests.support.skips", CI=ci)
    assert (f"Skipped in CI: {reason}." in done.stdout, "1 skipped" in done.stdout) == (is_refused, not is_refused)
    assert (done.returncode in (pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.INTERRUPTED)) == is_refused


def test_in_ci_an_expected_failure_is_a_failure(run):
    done = run("import pytest\n@pytest.mark.xfail\ndef test_it(): 1 / 0", "-p", "tests.support.skips", CI="true")
    assert done.returncode == pytest.ExitCode.TESTS_FAILED


#: The files that implement waits or faults, and those whose waits are not real.
NO_TESTS = (
    "tests/app/",
    "tests/chaos/",
    "tests/support/",
    "tests/static_types/uses.py",
    "tests/worker/test_prober.py",
    "tests/worker/stepped/",
)


def own_limits(node):
    """Yield the calls that wait with a limit of their own. Below a second, a number is a pause, or meant to expire."""
    for call in (each for each in ast.walk(node) if isinstance(each, ast.Call)):
        named = {keyword.arg: keyword.value for keyword in call.keywords}
        if "within" in named and "TIMEOUT" not in ast.unparse(named["within"]):
            yield call
        elif getattr(call.func, "attr", "") in ("wait", "result", "join", "communicate"):
            limit = named.get("timeout", call.args[0] if call.args else None)
            if isinstance(limit, ast.Constant) and isinstance(limit.value, int | float) and 1 < limit.value <= TIMEOUT:
                yield call


def is_marked(*nodes):
    return any("mark.deadline" in ast.unparse(node) for node in nodes)


def test_only_tests_of_deadlines_wait_for_less_than_the_shared_limit():
    found = []
    for path in PROJECT.glob("tests/**/*.py"):
        if not (name := path.relative_to(PROJECT).as_posix()).startswith(NO_TESTS):
            body = ast.parse(path.read_text(encoding="utf-8")).body
            of_module = [node for node in body if isinstance(node, ast.Assign)]
            found += [
                f"{name}:{call.lineno}"
                for node in body
                for call in own_limits(node)
                if not is_marked(*of_module, *getattr(node, "decorator_list", ()))
            ]
    assert found == [], "use TIMEOUT from tests/support/polling.py, or the marker `deadline`"
