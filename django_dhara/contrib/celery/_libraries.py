"""System checks for third-party Celery libraries. The checks import neither those libraries nor Celery."""

from __future__ import annotations

import ast
import re
import sys
import warnings
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from importlib.util import find_spec
from inspect import getattr_static
from pathlib import Path
from typing import Any
from weakref import ReferenceType

from django.apps import apps
from django.conf import settings
from django.core.checks import CheckMessage, Warning
from django.urls import get_resolver

from django_dhara.contrib.celery import _loading, _state, signals
from django_dhara.contrib.celery.app import Celery
from django_dhara.tasks import sources

_STAND_IN_HINT = "Call stand_in_for_celery() at the top of the project's __init__.py"
_STAND_IN_ALTERNATIVE = "Alternatively, call stand_in_for_celery() at the top of the project's __init__.py."
_PING_CHECK_PATH = "health_check.contrib.celery.Ping"
#: The parts of Celery that do not work with adopted tasks.
_CELERY_ONLY_RE = re.compile(
    r"(billiard\.exceptions|celery\.(_state|app\.(app_or_default|log)|canvas|chain|chord|current_app|current_task"
    r"|exceptions|group|result|signature))\b"
)


def check_libraries() -> Iterator[CheckMessage]:
    celery = sys.modules.get("celery")
    if not is_standing_in():
        if celery is not None:
            yield from _check_unmigrated_tasks(celery.current_app)
            yield from _check_unmigrated_receivers()
            yield from _check_adopted_libraries()
        yield from _check_celery_clients()
    yield from _check_unused_tables()
    yield from _check_sentry()
    if apps.is_installed("django_tenants"):
        yield from _check_tenants()


def _check_unmigrated_tasks(celery_app: Any) -> Iterator[CheckMessage]:
    """Warn about tasks that still use Celery's own `shared_task`. They would be sent to Celery's default broker."""
    if celery_app.main != "default":
        return
    if names := sorted(name for name in celery_app.tasks if not name.startswith("celery.")):
        yield Warning(
            f"These tasks are still registered with Celery, but no Celery app is configured: {', '.join(names)}.",
            hint=(
                "Change their imports. For tasks defined by libraries, call adopt_shared_tasks() from "
                "django_dhara.contrib.celery at the top of the project's __init__.py, before they are imported. "
                "Do this instead of assigning to celery.shared_task, because Celery can undo that assignment."
            ),
            id="dhara.W109",
        )


def is_standing_in() -> bool:
    return sys.modules.get("celery") is sys.modules[__package__]


def packages_with_tasks() -> set[str]:
    return {task.__module__.partition(".")[0] for task in _state.declared.tasks.values()} - {"django_dhara"}


def _check_adopted_libraries() -> Iterator[CheckMessage]:
    """Read the imported modules of each library that has tasks. `_audit` reads other libraries and the project."""
    packages = packages_with_tasks()
    for name in imported_modules():
        if name.partition(".")[0] in packages:
            yield from check_adopted_module(name)


def check_adopted_module(name: str, path: Path | None = None) -> Iterator[CheckMessage]:
    if paths := find_celery_only_parts(name, path):
        yield Warning(
            f"{name} uses parts of Celery that do not work with adopted tasks: {', '.join(paths)}.",
            hint=f"{_STAND_IN_HINT}, instead of adopt_shared_tasks().",
            id="dhara.W109",
        )


def imported_modules() -> list[str]:
    return sorted(map(str, [*sys.modules]))


def find_celery_only_parts(module_name: str, path: Path | None = None) -> list[str]:
    tree = parse_library(module_name, path)
    is_ours = sources.imported_names([*ast.walk(tree)]).get("celery") == __package__
    paths = iter_used_paths(tree, skipped_owner="celery" if is_ours else "")
    return sorted(set(filter(_CELERY_ONLY_RE.match, paths)))


def parse_library(module_name: str, path: Path | None = None) -> ast.Module:
    """Parse a module. The result is empty unless it belongs to an installed library and mentions Celery.

    Args:
        path: the module's file, which is needed if the module has not been imported.
    """
    imported_from = getattr_static(sys.modules.get(module_name), "__file__", None)
    file = path or Path(imported_from if isinstance(imported_from, str) else "")
    is_installed = file.suffix == ".py" and not {"site-packages", "dist-packages"}.isdisjoint(file.parts)
    # The file may have changed since its import. Warnings would be about the library's escape sequences, for example.
    with suppress(OSError, SyntaxError, ValueError, RecursionError), warnings.catch_warnings(action="ignore"):
        source = file.read_bytes() if is_installed else b""
        if any(name in source for name in (b"billiard", b"celery", b"kombu")):
            return ast.parse(source)
    return ast.Module([], [])


def iter_used_paths(tree: ast.AST, skipped_owner: str = "") -> Iterator[str]:
    """Yield the dotted paths that the code imports or uses, apart from those that are only for type checkers."""
    nodes = [tree]
    while nodes:
        match node := nodes.pop():
            case ast.If(ast.Name("TYPE_CHECKING") | ast.Attribute(_, "TYPE_CHECKING")):
                nodes += node.orelse
                continue
            case ast.ImportFrom(module, names, 0):
                yield from (f"{module}.{each.name}" for each in names)
            case ast.Import(names):
                yield from (each.name for each in names)
            case ast.Attribute(ast.Name(owner), name) if owner != skipped_owner:
                yield f"{owner}.{name}"
        nodes += ast.iter_child_nodes(node)


def _check_unmigrated_receivers() -> Iterator[CheckMessage]:
    by_package: dict[str, list[str]] = {}
    for name, signal in vars(sys.modules.get("celery.signals", object)).items():
        connected_receivers = list(_iter_receivers(getattr(signals, name, None)))
        for receiver in (candidate for candidate in _iter_receivers(signal) if candidate not in connected_receivers):
            module = getattr(receiver, "__module__", None) or type(receiver).__module__
            path = f"{module}.{getattr(receiver, '__qualname__', type(receiver).__name__)}"
            by_package.setdefault(module.partition(".")[0], []).append(f"{path} ({name})")
    by_package.pop("celery", None)
    for package, paths in sorted(by_package.items()):
        yield Warning(
            f"These receivers in {package} are connected to Celery's own signals, which django_dhara does not send: "
            f"{', '.join(sorted(paths))}.",
            hint=(
                "In your own code, import the signals from django_dhara.contrib.celery.signals. "
                f"For a library, connect its receivers to those signals too. {_STAND_IN_ALTERNATIVE}"
            ),
            id="dhara.W111",
        )


def _iter_receivers(signal: object) -> Iterator[Any]:
    """Yield the receivers of a signal. The signal can be one of Celery's or one of this package's."""
    entries = getattr(signal, "receivers", None) or ()
    for _, entry in entries.items() if isinstance(entries, Mapping) else entries:
        receiver = entry() if isinstance(entry, ReferenceType) else entry
        if receiver is not None:
            yield receiver


def _check_celery_clients() -> Iterator[CheckMessage]:
    if apps.is_installed("celery_progress") or "celery_progress.views" in sys.modules:
        yield Warning(
            "The celery-progress views read from Celery's result backend, which does not contain django_dhara's tasks.",
            hint=f"{_STAND_IN_HINT}.",
            id="dhara.W112",
        )
    has_urls = apps.is_installed("health_check") and getattr(settings, "ROOT_URLCONF", None)
    if has_urls and any(map(_pings_celery, _iter_health_checks(get_resolver().url_patterns))):
        yield Warning(
            "django-health-check's Ping check uses Celery's broker, so it cannot reach django_dhara's workers.",
            hint=f"Pass your app to the check: ({_PING_CHECK_PATH!r}, {{'app': app}}). {_STAND_IN_ALTERNATIVE}",
            id="dhara.W112",
        )


def _iter_health_checks(patterns: Iterable[Any]) -> Iterator[Any]:
    for pattern in patterns:
        yield from _iter_health_checks(getattr(pattern, "url_patterns", ()))
        view = getattr(pattern.callback, "view_class", object)
        if any(base.__module__ == "health_check.views" for base in view.__mro__):
            checks = pattern.callback.view_initkwargs.get("checks", getattr(view, "checks", ()))
            yield from checks if isinstance(checks, (list, tuple)) else ()


def _pings_celery(entry: Any) -> bool:
    check, options = entry if isinstance(entry, (list, tuple)) else (entry, {})
    path = f"{check.__module__}.{check.__name__}" if isinstance(check, type) else check
    app = options.get("app")
    return path == _PING_CHECK_PATH and not (isinstance(app, Celery) or app is _state.current_app)


def _check_unused_tables() -> Iterator[CheckMessage]:
    if apps.is_installed("django_celery_beat"):
        yield Warning(
            "django_dhara's workers do not run periodic tasks stored by django-celery-beat.",
            hint=(
                "Import them with `manage.py dhara_import celery-beat`, and create new ones with "
                "django_dhara.schedules.set(). Remove the app once you are sure that you will not switch back, unless "
                "your migrations depend on it. If you still create a CrontabSchedule, pass its timezone."
            ),
            id="dhara.W116",
        )
    if apps.is_installed("django_celery_results"):
        yield Warning(
            "django_dhara's results do not appear in django-celery-results' tables or admin pages.",
            hint=(
                "Read results with AsyncResult, django_dhara.models.Task or django_dhara's admin pages. "
                "Remove the app once you no longer need its old rows."
            ),
            id="dhara.W113",
        )


def _check_sentry() -> Iterator[CheckMessage]:
    for receiver in signals.worker_process_init.receivers.values():
        names = getattr(getattr(receiver, "__code__", None), "co_names", ())
        if {"sentry_sdk", "init"} <= {*names} and receiver not in signals.celeryd_init.receivers.values():
            yield Warning(
                f"{receiver.__qualname__} sets up Sentry in worker_process_init. With --processes, task errors "
                "are reported by the main worker process, which does not receive that signal.",
                hint="Call sentry_sdk.init() in your settings, or add a second call in a celeryd_init receiver.",
                id="dhara.W114",
            )


def _check_tenants() -> Iterator[CheckMessage]:
    if "django_dhara" in getattr(settings, "TENANT_APPS", ()):
        yield Warning(
            "django_dhara is in TENANT_APPS, so tenants' tasks are stored in tables that no worker reads.",
            hint="List it in SHARED_APPS only, and drop its tables from the tenant schemas.",
            id="dhara.W115",
        )
    if "tenant_schemas_celery" not in sys.modules and find_spec("tenant_schemas_celery") is None:
        return
    for app, name, entry in _loading.beat_entries():
        is_per_tenant = "TenantAware" in str(app.conf.beat_scheduler)
        if is_per_tenant or (isinstance(entry, Mapping) and "tenant_schemas" in entry):
            yield Warning(
                f"The beat_schedule entry {name!r} runs once in the public schema, rather than once per tenant.",
                hint=(
                    "Schedule a task that calls delay() in the schema_context() of each tenant. "
                    "Then remove beat_scheduler and tenant_schemas."
                ),
                id="dhara.W115",
            )
