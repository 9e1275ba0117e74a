"""Only a wait that has run out gets a second try."""

import os
import subprocess
import sys

import pytest

from example_project.localdb.place import PROJECT

pytestmark = pytest.mark.thorough

PROGRAM = """
import os
from pathlib import Path

import pytest

from tests.support.polling import until

def is_second_try():
    with Path("tries").open("a") as file:
        file.write("x")
    return Path("tries").read_text() == "xx"

@pytest.fixture
def slow_start():
    until(is_second_try, 0)

@pytest.fixture
def bad_end():
    yield
    assert False

def test_wait(): until(is_second_try, 0)
def test_setup(slow_start): pass
def test_hang(): until(lambda: is_second_try() and False, 0)
def test_assertion(): assert is_second_try()
def test_crash(): is_second_try() or os._exit(1)
def test_teardown(bad_end): until(is_second_try, 0)
def test_other(): assert False
def test_missing_error():
    try:
        with pytest.raises(ZeroDivisionError):
            1 / (not is_second_try())
    finally:
        until(lambda: False, 0)
def test_cleanup():
    try:
        assert is_second_try()
    finally:
        until(lambda: False, 0)
"""


@pytest.fixture
def run(tmp_path):
    def run(*words):
        (tmp_path / "test_it.py").write_text(PROGRAM)
        (tmp_path / "pytest.ini").write_text(
            "[pytest]\naddopts = -p xdist.plugin -p tests.support.second_tries -p tests.support.tiers"
        )
        ignored = ("PYTEST_", "IS_SECOND_TRY")
        environ = {name: value for name, value in os.environ.items() if not name.startswith(ignored)}
        environ |= {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
        command = [sys.executable, "-m", "pytest", *words]
        done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True)
        return done.returncode, len((tmp_path / "tries").read_text()), done.stdout

    return run


@pytest.mark.parametrize(("test", "processes"), [("test_wait", "0"), ("test_wait", "1"), ("test_setup", "0")])
def test_a_wait_that_runs_out_gets_a_second_try_and_is_listed(run, test, processes):
    code, tries, output = run("-k", test, "-n", processes)
    assert (code, tries) == (0, 2)
    assert output.splitlines()[-2:] == [
        "A wait ran out in these tests, which passed at their second try:",
        f"EXPIRED test_it.py::{test} - waited 0 s for a condition",
    ]


def test_a_wait_gets_no_third_try(run):
    assert run("-k", "test_hang")[:2] == (1, 2)


@pytest.mark.parametrize(
    "words",
    [
        ("-k", "test_assertion"),
        ("-k", "test_crash", "-n", "1"),
        ("-k", "test_teardown"),
        ("-k", "test_cleanup"),
        ("-k", "test_missing_error"),
        ("-k", "test_wait or test_other"),
        ("-k", "test_wait or test_other", "-x"),
    ],
    ids=" ".join,
)
def test_any_other_failure_is_final(run, words):
    assert run(*words)[:2] == (1, 1)
