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

_TASK_PACKAGE_RE = re.compile(r"django_dhara(?!\.contrib)|django[._]tasks")
_DECLARATION_RE = re.compile(r"\b(schedule|name|aliases)\s*=|\b(on|command)(\(|\s+as\b)")
_DYNAMIC_IMPORT_RE = re.compile(r"import_module|import_string|__import__|iter_modules|walk_packages|autodiscover")
#: Folders to skip, because they can be large and do not contain the project's Python modules.
_DATA_FOLDERS = {"__pycache__", "locale", "media", "node_modules", "static", "templates"}


def check_undiscovered() -> Iterator[CheckMessage]:
    """Report modules that contain a declaration but are not imported by `django.setup()` or by task discovery.

    Task discovery must run before this check.
    """
    files = dict(_project_files())
    declarations = {
        name: declaration
        for name, path in files.items()
        if name not in discovery.always_imported and (declaration := _first_declaration(path))
    }
    # If a module is not in `sys.modules`, task discovery did not import it. If it is there, it may have been imported
    # by a view or a test rather than by discovery. Follow the imports to find out whether discovery would load it too.
    reachable_modules = _reachable_modules(files) if any(name in sys.modules for name in declarations) else set()
    for name in sorted(declarations.keys() - reachable_modules):
        line, kind = declarations[name]
        yield Warning(
            f"{name} declares {kind} on line {line}, but workers do not import this module when they look for tasks.",
            hint=f"Add {name!r} to DHARA['TASK_MODULES'], or import the module in the `tasks` module of an installed "
            "app.",
            id="dhara.W019",
        )


def _project_files() -> Iterator[tuple[str, Path]]:
    """Yield the name and path of each module in the folders that contain the project's apps and settings."""
    app_names = {app.name for app in apps.get_app_configs() if app.name.partition(".")[0] != "django_dhara"}
    project_modules = {*app_names, getattr(settings, "SETTINGS_MODULE", None) or ""} - {""}
    packages = {
        ".".join(name.split(".")[: depth + 1]) for name in project_modules for depth in range(name.count(".") + 1)
    }
    folders = {folder for name in packages if "." not in name for folder in _import_folders(name)}
    seen_paths = set()
    # If one folder on `sys.path` is inside another, a file has two possible module names. Scan the inner folder first,
    # because the project imports the file by its name relative to the inner folder.
    for folder in sorted(folders, reverse=True):
        for name, path in _walk(folder, "", packages):
            if path not in seen_paths:
                seen_paths.add(path)
                yield name, path


def _import_folders(name: str) -> list[Path]:
    """Return the folders from which a top-level module was imported, excluding the folders of installed libraries."""
    module = sys.modules.get(name)
    locations = getattr(module, "__path__", None) or [getattr(module, "__file__", None)]
    folders = [Path(location).parent for location in locations if location]
    return [folder for folder in folders if folder.name not in ("site-packages", "dist-packages")]


def _walk(folder: Path, prefix: str, packages: set[str]) -> Iterator[tuple[str, Path]]:
    """Yield the name and path of each module in a folder, recursively.

    `packages` contains the names of the installed apps, the settings module, and their parent packages.
    """
    try:
        entries = {entry.name: entry for entry in os.scandir(folder)}
    except OSError:
        return  # Python cannot import from an unreadable folder either
    package = prefix.removesuffix(".")
    if package and package not in packages and _is_outside_project(package, set(entries)):
        return
    for filename, entry in entries.items():
        stem = filename.removesuffix(".py")
        if discovery.is_excluded(stem) or stem in _DATA_FOLDERS:
            continue
        if filename.endswith(".py"):
            yield (package if stem == "__init__" else prefix + stem), folder / filename
        elif entry.is_dir(follow_symlinks=prefix + stem in packages):
            yield from _walk(folder / filename, f"{prefix}{stem}.", packages)


def _is_outside_project(package: str, filenames: set[str]) -> bool:
    """Return whether a folder should be skipped because it is not part of the project's code.

    This applies to apps that are not installed, other projects, virtual environments, and folders that are not
    packages.
    """
    if package == "django_dhara" or not filenames.isdisjoint({"apps.py", "manage.py", "pyvenv.cfg"}):
        return True
    if apps.get_containing_app_config(package):
        return False
    return "__init__.py" not in filenames or not filenames.isdisjoint({"models.py", "settings.py", "settings"})


def _first_declaration(path: Path) -> tuple[int, str] | None:
    """Return the line number and a description of the file's first declaration that workers need to import."""
    source = _read(path)
    nodes = (
        list(_import_time_nodes(_parse(source)))
        if _TASK_PACKAGE_RE.search(source) and _DECLARATION_RE.search(source)
        else []
    )
    imported_names = _imported_names(nodes)
    for node in nodes:
        if isinstance(node, ast.Call) and (kind := _describe_declaration(node, imported_names)):
            return node.lineno, kind
    return None


def _read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return ""  # Python cannot import an unreadable file either


def _parse(source: str) -> ast.Module:
    """Parse source code, ignoring errors and warnings. Python reports them when the module is imported."""
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        return ast.parse(source)
    return ast.Module([], [])


def _import_time_nodes(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the AST nodes that are executed when the module is imported, in order."""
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


def _describe_declaration(call: ast.Call, imported_names: dict[str, str]) -> str | None:
    first_name, dot, attribute_path = ast.unparse(call.func).partition(".")
    path = imported_names.get(first_name, first_name) + dot + attribute_path
    if not _TASK_PACKAGE_RE.match(path):
        return None
    function = path.rpartition(".")[2]
    options = {keyword.arg for keyword in call.keywords if ast.unparse(keyword.value) not in ("None", "()", "[]")}
    if function in ("task", "command") and "schedule" in options:
        return "a schedule"
    if function == "task" and options & {"name", "aliases"}:
        return "a task with a name or an alias"
    return {"on": "a subscriber", "command": "a command"}.get(function)


def _reachable_modules(files: dict[str, Path]) -> set[str]:
    """Return the project's loaded modules that task discovery imports, either directly or indirectly."""
    loaded_modules = files.keys() & set(sys.modules)
    visited_modules: set[str] = set()
    names = list(discovery.roots)
    while names:
        name = names.pop()
        if name and name not in visited_modules:
            visited_modules.add(name)
            names.append(name.rpartition(".")[0])
            names.extend(_imported_paths(name, files[name], loaded_modules) if name in loaded_modules else ())
    return visited_modules & loaded_modules


def _imported_paths(name: str, path: Path, loaded_modules: set[str]) -> Iterator[str]:
    """Yield the dotted paths that a module imports.

    If the module uses dynamic imports, assume that it imports every module named in its string literals. If the
    importing module is a package, also assume that it imports all of its own submodules.
    """
    source, is_package = _read(path), path.name == "__init__.py"
    tree, package = _parse(source), name if is_package else name.rpartition(".")[0]
    for node in _import_time_nodes(tree):
        for import_path in _imported_names([node]).values():
            with suppress(ImportError):  # raised if a relative import goes beyond the top-level package
                yield resolve_name(import_path, package)
    if _DYNAMIC_IMPORT_RE.search(source):
        strings = {node.value for node in ast.walk(tree) if isinstance(node, ast.Constant)}
        for module_name in loaded_modules:
            is_named = not strings.isdisjoint(
                {module_name, module_name.rpartition(".")[2], module_name.removeprefix(package)}
            )
            if is_named or (is_package and module_name.startswith(f"{name}.")):
                yield module_name
