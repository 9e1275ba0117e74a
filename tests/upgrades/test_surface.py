"""Code written for a release still finds the modules, names and arguments that the release has promised.

These are all names of the three 0.1.0 releases, and the public names of later ones. `surfaces.py` has the records.
"""

import inspect
import subprocess
import sys
from importlib import import_module
from symtable import symtable

import pytest

from django_dhara import _moved
from tests.upgrades.surfaces import PROMISED

pytestmark = [pytest.mark.thorough, pytest.mark.oldest]

#: Only the worker calls these, and they now need more arguments than in the release.
INTERNAL = {
    "django_dhara.worker.hand.Hand",
    "django_dhara.news.of_settled",
    "django_dhara.metrics.families.of_counts",
}


def takes(function, arguments):
    """Can the function still be called with these arguments?"""
    parameters = inspect.signature(function).parameters
    kinds = {parameter.kind for parameter in parameters.values()}
    names = [name.rstrip("=") for name in arguments if not name.startswith("*")]
    names = [getattr(function, "old_keywords", {}).get(name, name) for name in names]
    known = all(name in parameters for name in names) or inspect.Parameter.VAR_KEYWORD in kinds
    new = [
        name for name, parameter in parameters.items()
        if name not in (*names, "self", "cls") and parameter.default is parameter.empty
        and parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
    ]  # fmt: skip
    return known and not new


def missing(thing, was, path):
    """Yield the members and signatures that a released object no longer has."""
    if path in INTERNAL:
        return
    if isinstance(was, list) and not takes(thing, was):
        yield f"{path}({', '.join(was)})"
    for name, arguments in was.items() if isinstance(was, dict) else ():
        if name in ("Meta", "pk") or name in {
            *getattr(thing, "base_fields", ()),
            *getattr(thing, "__annotations__", ()),
        }:
            continue  # Django removes it from the class, or it is a dataclass field without a default
        if not hasattr(thing, name):
            yield f"{path}.{name}"
        elif isinstance(arguments, list):
            yield from missing(getattr(thing, name), arguments, f"{path}.{name}")


@pytest.mark.parametrize("release", PROMISED)
def test_released_names_and_arguments_still_exist(release):
    gone = []
    for path, names in PROMISED[release].items():
        module = import_module(path)
        for name, was in names.items():
            gone += (
                missing(getattr(module, name), was, f"{path}.{name}") if hasattr(module, name) else [f"{path}.{name}"]
            )
    assert gone == []


def global_names(table):
    """The global and built-in names that a module, or any function or class in it, defines or uses."""
    names = {symbol.get_name() for symbol in table.get_symbols() if symbol.is_global()}
    return names.union(*map(global_names, table.get_children()))


def test_an_old_name_has_not_been_given_a_new_meaning():
    reused = {}
    for old, names in _moved.RENAMED.items():
        module = import_module(f"django_dhara.{old}")
        renamed = {name for name, new in names.items() if new.rpartition(".")[2] != name}
        if both := renamed & global_names(symtable(inspect.getsource(module), old, "exec")):
            reused[old] = both
    assert reused == {}


@pytest.mark.parametrize(("old", "new"), _moved.MOVED.items())
def test_an_old_path_gives_the_module_itself(old, new):
    module = import_module(f"django_dhara.{new}")
    assert import_module(f"django_dhara.{old}") is module
    assert module.__spec__.name == module.__name__ == f"django_dhara.{new}"


def test_an_old_path_below_a_moved_package_loads_no_second_copy():
    code = """
import django
django.setup()
import django_dhara.limiting.rules as old, django_dhara.limits.rules as new
from django_dhara.limits import rules
assert old is new is rules and new.__name__ == "django_dhara.limits.rules"
"""
    subprocess.run([sys.executable, "-c", code], check=True)


def functions_of(release):
    """Yield the module path of each function and class in the release, with the current object."""
    for path, names in PROMISED[release].items():
        for name, was in names.items():
            thing = inspect.unwrap(getattr(import_module(path), name))
            if was is not None and getattr(thing, "__qualname__", None) == name:
                yield path, thing


def test_the_fingerprint_of_an_error_does_not_change_when_its_function_moves():
    first_paths = {
        f"django_dhara.{new}": f"django_dhara.{old}" for old, new in _moved.tables.MOVED_FROM_36ADD36.items()
    }
    first_paths["django_dhara.telemetry.log_lines"] = "django_dhara.events"
    first_paths["django_dhara.health.checks"] = "django_dhara.health"
    changed = {}
    for path, thing in functions_of("dc27481"):
        now = _moved.released_name(thing.__module__, thing.__qualname__)
        if now != first_paths.get(import_module(path).__name__, path):
            changed[f"{path}.{thing.__qualname__}"] = now
    assert changed == {}


FROM_IMPORTS = """
import django
django.setup()
from django_dhara._moved import MOVED, RENAMED
for old in MOVED:
    package, _, name = old.rpartition(".")
    if package in MOVED:
        exec(f"from django_dhara.{package} import {name} as module")
        assert module.__name__ == f"django_dhara.{MOVED[old]}", old
        assert all(hasattr(module, each) for each in RENAMED.get(MOVED[old], ())), old
"""


def test_a_module_that_is_imported_from_its_old_package_has_its_old_names():
    """In this process, a dotted import may already have added them."""
    subprocess.run([sys.executable, "-c", FROM_IMPORTS], check=True)


def test_a_package_still_has_its_moved_modules_as_attributes():
    code = "import django; django.setup(); from django_dhara import lifecycle, worker; lifecycle.change, worker.waker"
    subprocess.run([sys.executable, "-c", code], check=True)
