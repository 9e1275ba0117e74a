"""mypy and pyright report the wrong uses in uses.py, and nothing in the manual's examples or in the example shop.

These tests need the dependency group `lint`. They share the cache of mypy.
"""

import ast
import builtins
import json
import re
import shutil
import subprocess
import sys
import textwrap
import venv
from pathlib import Path

import pytest

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
PAGES = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
EXAMPLE = re.compile(r"^ *```python\n(.*?)^ *```", re.MULTILINE | re.DOTALL)
#: Examples may leave out annotations, but their functions are still checked.
MYPY_SETTINGS = "# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls, no-warn-return-any"
USES = dict(enumerate((HERE / "uses.py").read_text(encoding="utf-8").splitlines(), start=1))
WRONG = {number for number, line in USES.items() if line.endswith("# wrong")}
WRONG_WITH_STUBS = WRONG | {number for number, line in USES.items() if line.endswith("# wrong, with stubs")}


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A folder with uses.py, the shop's tasks, and a module for each example, named after its page and its line."""
    folder = tmp_path_factory.mktemp("types")
    for path in (HERE / "uses.py", HERE / "prelude.py", ROOT / "example_project/shop/tasks.py"):
        shutil.copy(path, folder)
    for page in PAGES:
        text = page.read_text(encoding="utf-8")
        name = re.sub(r"\W", "_", str(page.relative_to(ROOT)))
        for example in EXAMPLE.finditer(text):
            line = text.count("\n", 0, example.start()) + 1
            (folder / f"{name}_{line}.py").write_text(to_module(textwrap.dedent(example[1])), encoding="utf-8")
    # A reader puts the settings of all pages into one module, after the definitions.
    examples = [example for page in PAGES for example in EXAMPLE.findall(page.read_text(encoding="utf-8"))]
    reference = EXAMPLE.findall((ROOT / "docs/reference/settings.md").read_text(encoding="utf-8"))
    settings = [example for example in reference if "DharaBackend" in example]
    settings += [example for example in examples if example.startswith('TASKS["default"]["OPTIONS"] |=')]
    (folder / "all_settings.py").write_text(to_module("".join(settings)), encoding="utf-8")
    assert len(list(folder.glob("docs_*.py"))) > 50
    return folder


def to_module(example):
    example = re.sub(r"^from (shop|stock)\b\S* import", "from prelude import", example, flags=re.MULTILINE)
    imports = "; ".join(f"from prelude import {name}" for name in sorted(undefined_names(example)))
    # ModelAdmin is generic only in django-stubs, so an example that can be run cannot give it a type argument.
    settings = f"{MYPY_SETTINGS}, allow-any-generics" if "ModelAdmin" in example else MYPY_SETTINGS
    return f"{settings}\n{imports}\n{example}"


def undefined_names(example):
    used, defined = set(), set(dir(builtins))
    for node in ast.walk(ast.parse(example)):
        match node:
            case ast.Name(name, ast.Load()):
                used.add(name)
            case ast.AugAssign(target=ast.Name() as target):  # `INSTALLED_APPS += [...]` does not define the name
                target.ctx = ast.Load()
            case ast.Name(name) | ast.arg(name) | ast.ExceptHandler(name=name):
                defined.add(name)
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                defined.add(name)
            case ast.alias(name, alias):
                defined.add(alias or name.partition(".")[0])
    return used - defined


def run(*command):
    done = subprocess.run([sys.executable, "-m", *command], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1, done.stdout + done.stderr
    assert done.stdout, done.stderr
    return done.stdout


def mypy(folder):
    """Returns each error as (file, line, message). The repository's settings include --strict."""
    found = map(json.loads, run("mypy", "--output=json", *map(str, folder.glob("*.py"))).splitlines())
    # mypy repeats cached errors with the path of the run that found them, which was in another temporary folder.
    errors = [each for each in found if each["severity"] == "error" and ROOT not in (ROOT / each["file"]).parents]
    return [(Path(each["file"]).name, each["line"], each["message"]) for each in errors]


def pyright(folder, python=sys.executable):
    settings = {"extraPaths": [str(ROOT)], "pythonVersion": "3.11", "reportUnusedExpression": False}
    (folder / "pyrightconfig.json").write_text(json.dumps(settings), encoding="utf-8")
    report = json.loads(run("pyright", "--outputjson", "--project", str(folder), "--pythonpath", str(python)))
    found = report["generalDiagnostics"]
    return [(Path(each["file"]).name, each["range"]["start"]["line"] + 1, each["message"]) for each in found]


def assert_only_wrong_uses_are_reported(errors, required):
    false_errors = [error for error in errors if error[0] != "uses.py" or error[1] not in WRONG_WITH_STUBS]
    assert not false_errors, "\n".join(f"{file}:{line}: {message}" for file, line, message in false_errors)
    assert [USES[line] for line in sorted(required - {line for _, line, _ in errors})] == []


@pytest.mark.parametrize("check", [mypy, pyright])
def test_only_the_wrong_uses_are_reported(project, check):
    assert_only_wrong_uses_are_reported(check(project), WRONG_WITH_STUBS)


def test_the_types_do_not_depend_on_django_stubs_or_django_tasks(tmp_path):
    """On Django 5.2, type checkers cannot find `django.tasks`. An environment without packages has the same effect."""
    venv.create(tmp_path / ".venv")
    shutil.copy(HERE / "uses.py", tmp_path)
    errors = pyright(tmp_path, tmp_path / ".venv/bin/python")
    assert_only_wrong_uses_are_reported(errors, WRONG)
