"""Finds schedules, subscribers and commands in modules that workers do not import.

The registry cannot know about a module that nothing imports, so this check reads the project's source files. It
imports none of them, and parses only those whose text suggests a declaration.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import resolve_name
from pathlib import Path

from django.core.checks import CheckMessage, Error

from django_dhara.tasks import discovery, sources

_TASK_PACKAGE_RE = re.compile(r"django_dhara(?!\.contrib)|django[._]tasks")
_DECLARATION_RE = re.compile(r"\b(schedule|name|aliases)\s*=|\b(on|command)(\(|\s+as\b)")
_DYNAMIC_IMPORT_RE = re.compile(r"import_module|import_string|__import__|iter_modules|walk_packages|autodiscover")


def check_undiscovered() -> Iterator[CheckMessage]:
    """Report modules that contain a declaration but are not imported by `django.setup()` or by task discovery.

    Task discovery must run before this check.
    """
    files = dict(sources.project_files())
    declarations = {
        name: declaration
        for name, path in files.items()
        if name not in discovery.always_imported and (declaration := _first_declaration(path))
    }
    # A module in `sys.modules` may have been imported by a view or a test, so follow the imports of task discovery. One
    # that is not there may be imported under a condition, which turns its work off on purpose.
    reachable_modules = _reachable_modules(files) if declarations else set()
    for name in sorted(declarations.keys() - reachable_modules):
        line, kind = declarations[name]
        yield Error(
            f"{name} declares {kind} on line {line}, but workers do not import this module when they look for tasks.",
            hint=f"Add {name!r} to DHARA['TASK_MODULES'], or import the module in the `tasks` module of an installed "
            "app.",
            id="dhara.E035",
        )


def _first_declaration(path: Path) -> tuple[int, str] | None:
    """Return the line number and a description of the file's first declaration that workers need to import."""
    source = sources.read(path)
    if not (_TASK_PACKAGE_RE.search(source) and _DECLARATION_RE.search(source)):
        return None
    nodes = list(_import_time_nodes(sources.parse(source)))
    imported_names = sources.imported_names(nodes)
    for node in nodes:
        if isinstance(node, ast.Call) and (kind := _describe_declaration(node, imported_names)):
            return node.lineno, kind
    return None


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
    """Return the modules that task discovery may import, either directly or indirectly."""
    loaded_modules = files.keys() & set(sys.modules)
    visited_modules: set[str] = set()
    names = list(discovery.roots)
    while names:
        name = names.pop()
        if name and name not in visited_modules:
            visited_modules.add(name)
            names.append(name.rpartition(".")[0])
            names.extend(_imported_paths(name, files[name], loaded_modules) if name in files else ())
    return visited_modules


def _imported_paths(name: str, path: Path, loaded_modules: set[str]) -> Iterator[str]:
    """Yield the dotted paths that a module imports.

    If the module uses dynamic imports, assume that it imports every module named in its string literals. If the
    importing module is a package, also assume that it imports all of its own submodules.
    """
    source, is_package = sources.read(path), path.name == "__init__.py"
    tree, package = sources.parse(source), name if is_package else name.rpartition(".")[0]
    for node in _import_time_nodes(tree):
        for import_path in sources.imported_names([node]).values():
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
