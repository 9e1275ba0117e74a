"""Finds schedules, subscribers and commands in modules that workers do not import.

The registry cannot know about a module that nothing imports, so this check reads the project's source files. It
imports none of them, and parses only those whose text suggests a declaration.
"""

from __future__ import annotations

import ast
import os
import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Warning

from django_dhara.tasks import discovery

_PACKAGES = re.compile(r"django_dhara(?!\.contrib)|django[._]tasks")
_DECLARATION = re.compile(r"\b(schedule|name|aliases)\s*=|\b(on|command)(\(|\s+as\b)")
_DYNAMIC_IMPORT = re.compile(r"import_module|import_string|__import__|iter_modules|walk_packages|autodiscover")
#: Folders that can be large, and hold no modules of the project.
_DATA_FOLDERS = {"__pycache__", "locale", "media", "node_modules", "static", "templates"}


def check_undiscovered() -> Iterator[CheckMessage]:
    """Report each module with a declaration that neither Django's setup nor discovery imports. Discover tasks first."""
    files = dict(_project_files())
    found = {
        name: declaration
        for name, path in files.items()
        if name not in discovery.always_imported and (declaration := _first_declaration(path))
    }
    # Discovery has run, so it does not import a module that is still missing. If a module is loaded, a view or a test
    # may have imported it before discovery would have.
    reachable = _reachable_modules(files) if any(name in sys.modules for name in found) else set()
    for name in sorted(found.keys() - reachable):
        line, kind = found[name]
        yield Warning(
            f"{name} declares {kind} on line {line}, but workers do not import this module when they look for tasks.",
            hint=f"Add {name!r} to DHARA['TASK_MODULES'], or import the module in the `tasks` module of an installed "
            "app.",
            id="dhara.W019",
        )


def _project_files() -> Iterator[tuple[str, Path]]:
    """Yield the name and file of each module in or beside the project's own apps and settings."""
    app_names = {app.name for app in apps.get_app_configs() if app.name.partition(".")[0] != "django_dhara"}
    own = {*app_names, getattr(settings, "SETTINGS_MODULE", None) or ""} - {""}
    packages = {".".join(name.split(".")[: end + 1]) for name in own for end in range(name.count(".") + 1)}
    folders = {folder for name in packages if "." not in name for folder in _import_folders(name)}
    seen = set()
    # If one folder on `sys.path` is inside another, a file has two names. The inner folder has the one that is in use.
    for folder in sorted(folders, reverse=True):
        for name, path in _walk(folder, "", packages):
            if path not in seen:
                seen.add(path)
                yield name, path


def _import_folders(name: str) -> list[Path]:
    """Return the folders from which a top-level module was imported, unless it is an installed library."""
    module = sys.modules.get(name)
    locations = getattr(module, "__path__", None) or [getattr(module, "__file__", None)]
    folders = [Path(location).parent for location in locations if location]
    return [folder for folder in folders if folder.name not in ("site-packages", "dist-packages")]


def _walk(folder: Path, prefix: str, packages: set[str]) -> Iterator[tuple[str, Path]]:
    """Yield the modules in a folder. `packages` has the installed apps, the settings, and the packages around them."""
    try:
        entries = {entry.name: entry for entry in os.scandir(folder)}
    except OSError:
        return  # Python cannot import from this folder either
    package = prefix.removesuffix(".")
    if package and package not in packages and _is_foreign(package, set(entries)):
        return
    for filename, entry in entries.items():
        stem = filename.removesuffix(".py")
        if discovery.is_excluded(stem) or stem in _DATA_FOLDERS:
            continue
        if filename.endswith(".py"):
            yield (package if stem == "__init__" else prefix + stem), folder / filename
        elif entry.is_dir(follow_symlinks=prefix + stem in packages):
            yield from _walk(folder / filename, f"{prefix}{stem}.", packages)


def _is_foreign(package: str, filenames: set[str]) -> bool:
    """Whether a folder is an app that is not installed, another project, a virtual environment, or not a package."""
    if package == "django_dhara" or not filenames.isdisjoint({"apps.py", "manage.py", "pyvenv.cfg"}):
        return True
    if apps.get_containing_app_config(package):
        return False
    return "__init__.py" not in filenames or not filenames.isdisjoint({"models.py", "settings.py", "settings"})


def _first_declaration(path: Path) -> tuple[int, str] | None:
    """Return the line and a description of the first declaration that works only if workers import the file."""
    source = _read(path)
    nodes = list(_run_on_import(_parse(source))) if _PACKAGES.search(source) and _DECLARATION.search(source) else []
    imported = _imported_names(nodes)
    for node in nodes:
        if isinstance(node, ast.Call) and (kind := _describe(node, imported)):
            return node.lineno, kind
    return None


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return ""  # Python cannot import the file either


def _parse(source: str) -> ast.Module:
    """Parse a file. Errors and warnings in it are left for Python to report when the file is imported."""
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        return ast.parse(source)
    return ast.Module([], [])


def _run_on_import(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes that an import of the module runs, in order."""
    stack = [tree]
    while stack:
        node = stack.pop()
        yield node
        children = list(ast.iter_child_nodes(node))
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            children = [*node.decorator_list]
        elif isinstance(node, ast.If) and ast.unparse(node.test).endswith(("TYPE_CHECKING", "== '__main__'")):
            children = [*node.orelse]
        elif isinstance(node, ast.Lambda):
            children = []
        stack.extend(reversed(children))


def _imported_names(nodes: list[ast.AST]) -> dict[str, str]:
    """Map each imported name to its dotted path. The path of a relative import starts with dots."""
    names = {}
    for node in nodes:
        if isinstance(node, ast.Import):
            names.update({alias.asname or alias.name: alias.name for alias in node.names})
        elif isinstance(node, ast.ImportFrom):
            prefix = "." * node.level + (f"{node.module}." if node.module else "")
            for alias in node.names:
                names[prefix + "*" if alias.name == "*" else alias.asname or alias.name] = prefix + alias.name
    return names


def _describe(call: ast.Call, imported: dict[str, str]) -> str | None:
    first, dot, rest = ast.unparse(call.func).partition(".")
    path = imported.get(first, first) + dot + rest
    if not _PACKAGES.match(path):
        return None
    function = path.rpartition(".")[2]
    options = {each.arg for each in call.keywords if ast.unparse(each.value) not in ("None", "()", "[]")}
    if function in ("task", "command") and "schedule" in options:
        return "a schedule"
    if function == "task" and options & {"name", "aliases"}:
        return "a task with a name or an alias"
    return {"on": "a subscriber", "command": "a command"}.get(function)


def _reachable_modules(files: dict[str, Path]) -> set[str]:
    """Return the loaded modules of the project that can be reached from the roots of discovery by following imports."""
    loaded = files.keys() & set(sys.modules)
    reached: set[str] = set()
    names = list(discovery.roots)
    while names:
        name = names.pop()
        if name and name not in reached:
            reached.add(name)
            names.append(name.rpartition(".")[0])
            names.extend(_imports_of(name, files[name], loaded) if name in loaded else ())
    return reached & loaded


def _imports_of(name: str, path: Path, loaded: set[str]) -> Iterator[str]:
    """Yield the dotted paths that a module imports.

    If the module computes the names of its imports, assume that it imports each module that it names in a string. If it
    is a package, assume that it imports all its submodules too.
    """
    source, is_package = _read(path), path.name == "__init__.py"
    tree, package = _parse(source), name if is_package else name.rpartition(".")[0]
    for node in _run_on_import(tree):
        for imported in _imported_names([node]).values():
            with suppress(ImportError):  # a relative import that leaves the top-level package
                yield resolve_name(imported, package)
    if _DYNAMIC_IMPORT.search(source):
        strings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
        for other in loaded:
            is_named = not strings.isdisjoint({other, other.rpartition(".")[2], other.removeprefix(package)})
            if is_named or (is_package and other.startswith(f"{name}.")):
                yield other
