"""Finds and parses the project's source files for the system checks, without importing them."""

from __future__ import annotations

import ast
import os
import sys
import warnings
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

from django.apps import apps
from django.conf import settings

from django_dhara.tasks import discovery

#: Folders to skip, because they can be large and do not contain the project's Python modules.
_DATA_FOLDERS = {"__pycache__", "locale", "media", "node_modules", "static", "templates"}


def project_files() -> Iterator[tuple[str, Path]]:
    """Yield the name and path of each module in the folders that contain the project's apps and settings."""
    packages = _project_packages()
    folders = {folder for name in packages if "." not in name for folder in _import_folders(name)}
    seen_paths = set()
    # If one folder on `sys.path` is inside another, a file has two possible module names. Scan the inner folder first,
    # because the project imports the file by its name relative to the inner folder.
    for folder in sorted(folders, reverse=True):
        for name, path in _walk(folder, "", packages):
            if path not in seen_paths:
                seen_paths.add(path)
                yield name, path


def package_files(name: str) -> Iterator[tuple[str, Path]]:
    """Yield the name and path of each module of an imported top-level package, even if it is installed as a library."""
    for folder in getattr(sys.modules.get(name), "__path__", ()):
        yield from _walk(Path(folder), f"{name}.", {name, *_project_packages()})


def _project_packages() -> set[str]:
    app_names = {app.name for app in apps.get_app_configs() if app.name.partition(".")[0] != "django_dhara"}
    project_modules = {*app_names, getattr(settings, "SETTINGS_MODULE", None) or ""} - {""}
    return {".".join(name.split(".")[: depth + 1]) for name in project_modules for depth in range(name.count(".") + 1)}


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
    """Recognize apps that are not installed, other projects, virtual environments and plain folders."""
    if package == "django_dhara" or not filenames.isdisjoint({"apps.py", "manage.py", "pyvenv.cfg"}):
        return True
    if apps.get_containing_app_config(package):
        return False
    return "__init__.py" not in filenames or not filenames.isdisjoint({"models.py", "settings.py", "settings"})


def read(path: Path) -> str:
    try:
        return path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError:
        return ""  # Python cannot import an unreadable file either


def parse(source: str) -> ast.Module:
    """Parse source code, ignoring errors and warnings. Python reports them when the module is imported."""
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        return ast.parse(source)
    return ast.Module([], [])


def imported_names(nodes: list[ast.AST]) -> dict[str, str]:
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
