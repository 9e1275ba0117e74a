"""The markers decide which tests run, and CI checks the coverage of each folder."""

import os
import subprocess
import sys

import pytest

from example_project.localdb.place import PROJECT
from tests.support import coverage_floors

pytestmark = pytest.mark.thorough

PROGRAM = """
import pytest

pytestmark = pytest.mark.thorough

def test_module(): pass

@pytest.mark.quick
@pytest.mark.parametrize("case", ["function", pytest.param("case", marks=pytest.mark.slow)])
def test_own(case): pass

@pytest.mark.slow
class TestClass:
    def test_class(self): pass
"""
QUICK, THOROUGH, SLOW = {"test_unmarked", "test_own[function]"}, {"test_module"}, {"test_own[case]", "test_class"}


@pytest.fixture
def run(tmp_path):
    (tmp_path / "test_marked.py").write_text(PROGRAM)
    (tmp_path / "test_plain.py").write_text("def test_unmarked(): pass")
    (tmp_path / "pytest.ini").write_text("[pytest]\naddopts = -p xdist.plugin -p tests.support.tiers")
    environ = {"PYTHONPATH": str(PROJECT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PATH": os.environ["PATH"]}

    def run(*words):
        words = [sys.executable, "-m", "pytest", "-rp", "--disable-warnings", *words]
        return subprocess.run(words, cwd=tmp_path, env=environ, capture_output=True, text=True)

    return run


@pytest.mark.parametrize(
    ("words", "tests", "left_out"),
    [
        ([], QUICK, "1 thorough and 2 slow."),
        (["-n", "1"], QUICK, "1 thorough and 2 slow."),
        (["."], QUICK | THOROUGH, "2 slow."),
        (["-n", "1", "."], QUICK | THOROUGH, "2 slow."),
        (["--tier", "thorough"], THOROUGH, None),
        (["--tier", "quick, slow"], QUICK | SLOW, None),
        (["--tier", "all"], QUICK | THOROUGH | SLOW, None),
    ],
)
def test_the_nearest_marker_is_the_tier(run, words, tests, left_out):
    output = run(*words).stdout
    assert {line.rpartition("::")[2] for line in output.splitlines() if line.startswith("PASSED")} == tests
    assert f"have not run: {left_out}" in output if left_out else "have not run" not in output


def test_an_unknown_tier_is_refused(run):
    done = run("--tier", "fast")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "--tier fast is unknown. Use quick, thorough, slow" in done.stderr


def test_a_folder_with_too_few_covered_branches_or_no_files_is_below_its_floor():
    def a_file(branches):
        return {
            "summary": {"num_statements": 80, "covered_lines": 80, "num_branches": 20, "covered_branches": branches}
        }

    files = {f"django_dhara/{name}/a.py": a_file(15 - (name == "run")) for name in coverage_floors.CORE[:-1]}
    assert coverage_floors.check({"files": files}) == ["django_dhara/run/", "django_dhara/access/"]
