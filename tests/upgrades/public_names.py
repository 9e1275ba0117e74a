"""Prints what a release has promised, as a record for `surfaces.py`. Run it in a checkout of that release:

    PYTHONPATH=. python /path/to/public_names.py > /path/to/public_COMMIT.json

The rules err on the side of keeping a name. A release promises:

- in each module that its manual names, the names and members that appear in the manual's code or headings;
- every name of the Celery layer that has no leading underscore, because Celery's manual documents them;
- the paths of its exceptions and tasks, because the database stores them.
"""

import inspect
import json
import os
import re
import sys
from importlib import import_module
from pathlib import Path

import django

PACKAGE = "django_dhara"


def read_manual():
    pages = [Path("README.md"), *Path("docs").rglob("*.md")]
    return "\n".join(page.read_text(encoding="utf-8") for page in pages if page.name != "internals.md")


def module_paths():
    files = [file.with_suffix("").parts for file in sorted(Path(PACKAGE).rglob("*.py"))]
    paths = [".".join(parts).removesuffix(".__init__") for parts in files]
    return [path for path in paths if not path.startswith((f"{PACKAGE}._moved", f"{PACKAGE}.migrations"))]


def named_paths(manual):
    """The dotted paths in the manual, including those that its examples import, and their parents."""
    paths = re.findall(rf"{PACKAGE}(?:\.\w+)*", manual)
    for module, names in re.findall(rf"from ({PACKAGE}[\w.]*) import ([\w, ]+)", manual):
        paths += [f"{module}.{name}" for name in re.findall(r"\w+", names)]
    return {path.rsplit(".", depth)[0] for path in paths for depth in range(path.count(".") + 1)}


def is_ours(thing):
    return str(getattr(thing, "__module__", "")).startswith(PACKAGE)


def own_names(module):
    """The names that a module exports or assigns, and the functions and classes that it defines."""
    source = inspect.getsource(module) if Path(module.__file__).stat().st_size else ""
    assigned = re.findall(r"^(\w+)(?::.*)? = ", source, re.MULTILINE)
    defined = [name for name, thing in vars(module).items() if getattr(thing, "__module__", "") == module.__name__]
    return {*vars(module).get("__all__", ()), *assigned, *defined}


def arguments(function):
    marks = {inspect.Parameter.VAR_POSITIONAL: "*", inspect.Parameter.VAR_KEYWORD: "**"}
    return [
        marks.get(each.kind, "") + name + ("" if each.default is each.empty else "=")
        for name, each in inspect.signature(function).parameters.items()
        if name not in ("self", "cls") and not name.startswith("_")
    ]


def describe(thing, is_public):
    """The arguments of a function, the public members of a class, or None for anything else."""
    if (inspect.isfunction(thing) or inspect.ismethod(thing)) and is_ours(thing):
        return arguments(thing)
    if not (inspect.isclass(thing) and is_ours(thing)):
        return None
    names = {name for cls in thing.__mro__ if is_ours(cls) for name in vars(cls)}
    members = {name: getattr(thing, name, None) for name in sorted(names) if name == "__init__" or is_public(name)}
    return {name: None if inspect.isclass(each) else describe(each, is_public) for name, each in members.items()}


def stored_names(module):
    task_class = import_module(PACKAGE).Task
    return [
        name
        for name, thing in vars(module).items()
        if (inspect.isclass(thing) and issubclass(thing, BaseException) and thing.__module__ == module.__name__)
        or (isinstance(thing, task_class) and thing.module_path == f"{module.__name__}.{name}")
    ]


def promised_names():
    manual = read_manual()
    code = re.findall(r"^```.*?^```|`[^`]+`|^#[^\n]+", manual, re.MULTILINE | re.DOTALL)
    words, paths = set(re.findall(r"\b[A-Za-z]\w*", " ".join(code))), named_paths(manual)
    for path in module_paths():
        try:
            module = import_module(path)
        except ModuleNotFoundError as error:  # an optional library, which the tests lack too
            sys.stderr.write(f"Skipped {path}: {error}\n")
            continue
        is_celery = path.startswith(f"{PACKAGE}.contrib.celery") and "._" not in path
        is_public = (lambda name: not name.startswith("_")) if is_celery else words.__contains__
        names = {name: None for name in stored_names(module) if not name.startswith("_")}
        if is_celery or path in paths:
            mentioned = {name for name in words if f"{path}.{name}" in paths and hasattr(module, name)}
            public = filter(is_public, own_names(module) | mentioned)
            names |= {name: describe(getattr(module, name), is_public) for name in public}
        if names or is_celery or path in paths:
            yield path, names


if __name__ == "__main__":
    os.environ["DJANGO_SETTINGS_MODULE"] = "tests.settings"
    django.setup()
    lines = [
        f' "{path}": {json.dumps(names, sort_keys=True, separators=(",", ":"))}' for path, names in promised_names()
    ]
    sys.stdout.write("{\n" + ",\n".join(lines) + "\n}\n")
