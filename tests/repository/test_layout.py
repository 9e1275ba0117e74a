"""The package has one folder for each capability, and the tests mirror it."""

import ast
import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

ROOT = Path(__file__).resolve().parents[2]
PACKAGE, TESTS = ROOT / "django_dhara", ROOT / "tests"
CAPABILITIES = ("commands", "events", "flows", "limits", "schedules", "unique")
MAPPED = ("checks", "conf", "enqueue", "health", "lifecycle", "maintenance", "pruning", "run", "steps/running", "tasks")
MAPPED += ("run/connections", "run/host", "run/processes", "run/threads")
MAPPED += ("worker", "worker/claim", "worker/control", "worker/lease", "worker/settle")
#: Folders of tests that are not about one part of the package.
OTHER_TESTS = {
    "agreement",
    "app",
    "browser",
    "mutants",
    "chaos",
    "localdb",
    "moving",
    "processes",
    "repository",
    "static_types",
    "support",
    "upgrades",
}


def packages(folder):
    return {path.parent.name for path in folder.glob("*/__init__.py")}


def test_the_folders_of_tests_have_the_names_of_the_package():
    assert packages(TESTS) - OTHER_TESTS <= packages(PACKAGE)
    assert packages(TESTS) >= set(CAPABILITIES)
    assert list(TESTS.glob("test_*.py")) == []


def test_no_test_module_imports_another():
    found = [
        (str(path.relative_to(ROOT)), node.module)
        for path in TESTS.rglob("*.py")
        if re.search(r"(?<!def )\b(test_\w|conftest\b)", source := path.read_text(encoding="utf-8"))  # to parse fewer
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("tests")
        for name in node.names
        if re.search(r"^tests(\.\w+)*?\.(test_\w+|conftest)\b", f"{node.module}.{name.name}")
        and not node.module.startswith("tests.support.")
    ]
    assert found == []


@pytest.mark.parametrize("name", [*CAPABILITIES, *MAPPED])
def test_the_map_of_a_package_names_each_of_its_files(name):
    text = ast.get_docstring(ast.parse((PACKAGE / name / "__init__.py").read_text(encoding="utf-8")))
    files = {path.name for path in (PACKAGE / name).glob("*.py")} - {"__init__.py"}
    assert set(re.findall(r"(?<![\w/`])\w+\.py", text)) == files


def test_no_folder_of_run_has_more_than_16_files():
    sizes = Counter(path.parent.name for path in (PACKAGE / "run").rglob("*.py"))
    assert max(sizes.values()) <= 16, sizes


def test_the_modules_whose_frames_are_recognized_by_name_exist():
    """An old path can still be imported after a move, but no frame has it."""
    sources = [path.read_text(encoding="utf-8") for path in PACKAGE.rglob("*.py")]
    pattern = re.compile(r'"django_dhara\.([a-z_.]*[a-z_])\.?"[,)]')
    names = {name for source in sources if "f_globals" in source for name in pattern.findall(source)}
    assert {"run.cutoff", "run.execution", "steps.running"} <= names
    places = {name: PACKAGE.joinpath(*name.split(".")) for name in names}
    assert [name for name, place in places.items() if not (place.is_dir() or place.with_suffix(".py").exists())] == []


def test_tasks_can_be_declared_before_the_models_are_loaded():
    """Projects import these modules while their settings load. Each is imported from scratch to expose any cycle."""
    code = """
import sys
for name in sys.argv[1:]:
    for loaded in [each for each in sys.modules if each.startswith("django_dhara")]:
        del sys.modules[loaded]
    __import__(f"django_dhara.{name}")
    assert "django_dhara.models" not in sys.modules, name
"""
    others = ("backend", "contrib.celery", "operate.queues", "operate.tasks", "run.context", "tasks", "testing")
    subprocess.run([sys.executable, "-c", code, *CAPABILITIES, *others], check=True, cwd=ROOT)


def test_the_package_draws_random_numbers_from_its_own_generator():
    """A task may set the seed of the `random` module. Celery's function runs in the task, and uses that module too."""
    pattern = re.compile(
        r"^from random import|^import random\b(?=.*\brandom\.(?!seed\b)\w+\()", re.MULTILINE | re.DOTALL
    )
    users = {str(path.relative_to(PACKAGE)) for path in PACKAGE.rglob("*.py") if pattern.search(path.read_text())}
    assert users == {"durations.py", "contrib/celery/utils/time.py"}
