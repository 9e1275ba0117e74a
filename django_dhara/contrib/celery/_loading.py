"""Registers all Celery tasks, and turns the entries of `beat_schedule` into schedules declared in code."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from django.core.signals import setting_changed

from django_dhara.contrib.celery import _arguments, _native, _options, _sending, _state
from django_dhara.contrib.celery.schedules import recurrence_of
from django_dhara.errors import ScheduleError, UnknownFunction
from django_dhara.schedules.define import build_definition
from django_dhara.tasks import Call, registry
from django_dhara.tasks.celery_hints import BUILT_IN_TASKS
from django_dhara.tasks.recurrence import Recurrence
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app import Celery
    from django_dhara.contrib.celery.app.task import Task


def install() -> None:
    registry.loaders.append(_reload_if_changed)
    setting_changed.connect(_count_setting_change)


def _count_setting_change(**kwargs: Any) -> None:
    _state.declared.changes += 1


def _reload_if_changed() -> None:
    if _state.declared.loaded != _state.declared.changes:
        for problem in load():
            log_lines.CELERY_LEFT_OUT.log(reason=problem)


def is_used() -> bool:
    """Return whether the project has declared a Celery app or task, rather than just importing this package."""
    return bool(_state.declared.tasks) or not all(app.is_implicit for app in _state.declared.apps)


def task_named(name: str) -> Task:
    """Return the task with this name.

    If the project does not define the task, return a placeholder that can be enqueued but not run.
    """
    if name in BUILT_IN_TASKS:
        return _state.get_current_app().built_in_task(name)
    if name not in _state.declared.tasks:
        with suppress(UnknownFunction):
            registry.resolve(name)
    return _state.declared.tasks.get(name) or _state.get_current_app().foreign_task(name)


def load() -> list[str]:
    """Import and register all tasks. Returns a message for each task or beat entry that had to be skipped."""
    declarations, problems = _state.declared, list[str]()
    for app in _state.apps() if is_used() else ():
        app.import_modules()
        app.finalize()
    changes, schedules = declarations.changes, dict[str, list[Recurrence]]()
    for app, name, entry in beat_entries():
        with _collect_errors(problems, f"The beat_schedule entry {name!r}"):
            if entry.get("task") in declarations.tasks:  # a system check reports entries with an unknown task
                recurrences = schedules.setdefault(declarations.tasks[entry["task"]].name, [])
                recurrences.append(_build_recurrence(app, name, entry))
    declarations.schedules = schedules
    for task in list(declarations.tasks.values()):
        with _collect_errors(problems, f"The task {task.name}"):
            _native.get_native_task(task)
    for name in BUILT_IN_TASKS if declarations.tasks else ():
        with _collect_errors(problems, f"The task {name}"):
            _native.get_native_task(task_named(name))
    declarations.loaded = changes
    return problems


@contextmanager
def _collect_errors(problems: list[str], label: str) -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - invalid options and custom routers can raise anything
        problems.append(f"{label} cannot run: {error}")


def beat_entries() -> list[tuple[Celery, str, Any]]:
    """Return (app, name, entry) for each `beat_schedule` entry. Entries shared by several apps are listed once."""
    entries = {}
    for app in _state.apps() if is_used() else ():
        for name, entry in {**(app.conf.beat_schedule or {}), **app.periodic_tasks}.items():
            entries[name] = app, name, entry
    return list(entries.values())


def _build_recurrence(app: Celery, name: str, entry: Mapping[str, Any]) -> Recurrence:
    task, options = _state.declared.tasks[entry["task"]], _options.given_options(entry.get("options") or {})
    arguments = entry.get("args") or (), entry.get("kwargs") or {}
    args, kwargs = _arguments.encode(task, *arguments)
    route = _options.find_route(task, (*arguments, options))
    options = _options.route_options(route) | options
    metadata = _build_entry_metadata(task, options, _arguments.build_order_note(task, args, kwargs))
    task_options = _options.without_none(_options.call_options(task, route, options) | {"metadata": metadata})
    recurrence = recurrence_of(entry.get("schedule"), timezone=app.timezone, name=name)
    recurrence = replace(recurrence, overlaps=not _sending.has_lock(task))  # in Celery, a waiting task holds its lock
    # Validate the entry now, so that an error disables only this entry. Its task and all other schedules keep working.
    call = Call(task.native.using(**task_options), tuple(args), kwargs)
    build_definition(f"{task.name} {name}", "CODE", recurrence, call)
    return replace(recurrence, args=args, kwargs=kwargs, using=task_options)


def _build_entry_metadata(task: Task, options: Mapping[str, Any], order: list[Any]) -> Any:
    if links := [name for name in ("link", "link_error") if options.get(name)]:
        raise ScheduleError(
            f"{links[0]} is not supported in a schedule. "
            "Instead, schedule a task that calls apply_async() with that option."
        )
    if per_task_options := options.keys() & {"eta", "task_id"}:
        raise ScheduleError(
            f"each scheduled task gets its own {min(per_task_options)} automatically. Remove that option."
        )
    expires = options.get("expires") or options.get("expire_seconds") or options.get("expires", task.expires)
    lifetime = _options.to_timedelta(expires or 0, "expires").total_seconds()
    countdown = _options.to_timedelta(options.get("countdown", 0), "countdown").total_seconds()
    return _sending.beat_metadata(options, order, lifetime=lifetime, countdown=countdown)
