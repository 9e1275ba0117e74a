"""Reads the imported modules of installed libraries, and reports uses of Celery that would fail without an error."""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterator, Mapping
from functools import reduce
from inspect import getattr_static
from pathlib import Path

from django.core.checks import CheckMessage, Warning

from django_dhara.contrib.celery import _libraries, _state, signals
from django_dhara.contrib.celery._audit.module import method_of
from django_dhara.contrib.celery._audit.overrides import STUCK_LOCK
from django_dhara.contrib.celery._unmapped import REMEDIES
from django_dhara.tasks import sources

#: Celery's own packages, and libraries that have their own checks or their own section in the manual.
_KNOWN_PACKAGES = (
    *("billiard", "celery", "kombu", "django_dhara", "opentelemetry", "sentry_sdk"),
    *("celery_progress", "django_celery_beat", "django_celery_results", "django_structlog", "health_check"),
)
#: The libraries for whose `apply_async()` the layer has its own code.
_SUPPORTED_OVERRIDES = ("celery_once", "celery_singleton", "tenant_schemas_celery")
_INNER_MODULE_RE = re.compile(r"celery\.(app|beat|canvas|exceptions|local|result|worker)\b")
_IN_CELERY_5_RE = re.compile(r"celery\.(?!(decorators|five|task)\b)")


def find_differences() -> Iterator[CheckMessage]:
    names = [name for name in _libraries.imported_modules() if name.partition(".")[0] not in _KNOWN_PACKAGES]
    names = [name for name in names if _libraries.parse_library(name).body]  # read the other files only once
    yield from _check_registered_types(names)
    yield from _check_overrides(names)
    yield from _check_compared_names(names)
    late_modules = _find_late_modules()
    if _libraries.is_standing_in():
        yield from _check_billiard(dict.fromkeys(names) | late_modules)
        yield from _check_optional_imports(names)
        yield from _check_publish_receivers()
    else:
        yield from _check_clients(names)
        for name, path in late_modules.items() if "celery" in sys.modules else ():
            yield from _libraries.check_adopted_module(name, path)


def _find_late_modules() -> dict[str, Path]:
    """Return the modules of libraries with tasks that have not been imported. A task may import them when it runs."""
    packages = sorted(_libraries.packages_with_tasks().difference(_KNOWN_PACKAGES))
    return {name: path for each in packages for name, path in sources.package_files(each) if name not in sys.modules}


def _check_billiard(modules: Mapping[str, Path | None]) -> Iterator[CheckMessage]:
    for name, file in modules.items():
        paths = _libraries.iter_used_paths(_libraries.parse_library(name, file))
        if classes := sorted({path for path in paths if path.startswith("billiard.exceptions")}):
            yield Warning(
                f"{name} uses exceptions that django_dhara never raises: {', '.join(classes)}.",
                hint="Its `except` clauses for them never match. It should import them from celery.exceptions.",
                id="dhara.W109",
            )


def _check_registered_types(names: list[str]) -> Iterator[CheckMessage]:
    for name in names:
        paths = set(_libraries.iter_used_paths(_libraries.parse_library(name)))
        if any(path.startswith("kombu") for path in paths) and any(path.endswith(".register_type") for path in paths):
            yield Warning(
                f"{name} registers a type with kombu's JSON, which django_dhara does not use.",
                hint=f"Look for tasks that take or return that type. {REMEDIES['serializer']}",
                id="dhara.W109",
            )


def _check_overrides(names: list[str]) -> Iterator[CheckMessage]:
    """Report the task classes of libraries that override `apply_async()`. `overrides` reports those of the project."""
    classes = {
        cls for task in _state.declared.tasks.values() for cls in type(task).__mro__ if "apply_async" in vars(cls)
    }
    for name, class_name in sorted((cls.__module__, cls.__name__) for cls in classes if cls.__module__ in names):
        if name.partition(".")[0] not in _SUPPORTED_OVERRIDES:
            yield Warning(
                f"{name} overrides apply_async() in {class_name}. Beat and most retries skip that method. A flow "
                "calls it for all its tasks at the start.",
                hint="If it holds calls back or takes a lock, use another class for the tasks of flows and links. "
                f"A flow fails or loses a task whose call is held back. {STUCK_LOCK}",
                id="dhara.W109",
            )


def _check_compared_names(names: list[str]) -> Iterator[CheckMessage]:
    """A library need not import Celery to depend on it: it can look for the names of its classes or loggers."""
    for name in names:
        comparisons = (node for node in ast.walk(_libraries.parse_library(name)) if isinstance(node, ast.Compare))
        constants = (each for node in comparisons for each in ast.walk(node) if isinstance(each, ast.Constant))
        if paths := sorted({str(each.value) for each in constants if _INNER_MODULE_RE.match(str(each.value))}):
            yield Warning(
                f"{name} looks for names of Celery that django_dhara's classes and loggers do not have: "
                f"{', '.join(paths)}.",
                hint="It may not notice that a task is running. Check that it still does what you need.",
                id="dhara.W109",
            )


def _check_clients(names: list[str]) -> Iterator[CheckMessage]:
    """Every command checks the libraries that have tasks, so they are left out here."""
    packages = _libraries.packages_with_tasks()
    for name in names:
        if name.partition(".")[0] not in packages and (paths := _libraries.find_celery_only_parts(name)):
            yield Warning(
                f"{name} uses the real Celery, which knows nothing of django_dhara's tasks: {', '.join(paths)}.",
                hint="Unless it only works with another system's tasks, use stand_in_for_celery().",
                id="dhara.W112",
            )


def _check_optional_imports(names: list[str]) -> Iterator[CheckMessage]:
    for name in names:
        statements = (each for node in ast.walk(_libraries.parse_library(name)) for each in _guarded_statements(node))
        imports = [
            node for each in statements for node in ast.walk(each) if isinstance(node, ast.Import | ast.ImportFrom)
        ]
        paths = {path for node in imports for path in _libraries.iter_used_paths(node) if _IN_CELERY_5_RE.match(path)}
        if missing := sorted(path for path in paths if _is_missing(path)):
            yield Warning(
                f"{name} tries to import parts of Celery that django_dhara does not have: {', '.join(missing)}.",
                hint="It may go on as if Celery were not installed. Check that it still does what you need.",
                id="dhara.W109",
            )


def _guarded_statements(node: ast.AST) -> list[ast.stmt]:
    """Return the statements whose exceptions this node may catch."""
    if isinstance(node, ast.With) and any(method_of(item.context_expr) == "suppress" for item in node.items):
        return node.body
    return node.body if isinstance(node, ast.Try) and node.handlers else []


def _is_missing(path: str) -> bool:
    names = path.removesuffix(".*").split(".")[1:]
    return reduce(lambda owner, name: getattr_static(owner, name, None), names, sys.modules["celery"]) is None


def _check_publish_receivers() -> Iterator[CheckMessage]:
    receivers = [*signals.before_task_publish.receivers.values(), *signals.after_task_publish.receivers.values()]
    for name in sorted({getattr(receiver, "__module__", None) or "" for receiver in receivers}):
        texts = {node.value for node in ast.walk(_libraries.parse_library(name)) if isinstance(node, ast.Constant)}
        if not texts.isdisjoint({"callbacks", "chain", "chord", "errbacks"}):
            yield Warning(
                f"{name} seems to read the later tasks of a flow from a published message, which does not have them.",
                hint="Check what the library records for your chains, chords and callbacks.",
                id="dhara.W109",
            )
