"""System checks for Celery settings and options that have no effect here, or that are probably mistakes."""

from __future__ import annotations

import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from difflib import get_close_matches
from inspect import iscoroutinefunction
from typing import Any

from django.core.checks import CheckMessage, Error, Warning

from django_dhara.contrib.celery import _loading, _lookup, _options, _relay, _sending, _state, signals
from django_dhara.contrib.celery._libraries import check_libraries
from django_dhara.contrib.celery._missing import ATTRIBUTE_HINTS
from django_dhara.contrib.celery._unmapped import REMEDIES
from django_dhara.contrib.celery.app import Celery
from django_dhara.contrib.celery.app.settings import LIBRARY_PREFIXES, SUPPORTED_SETTINGS
from django_dhara.contrib.celery.app.task import Task
from django_dhara.contrib.celery.schedules import find_timing_differences, running_entries
from django_dhara.tasks import celery_checks, registry

_OPTIONS = [
    name for name, value in vars(Task).items() if not (callable(value) or isinstance(value, property) or name[0] == "_")
]
_UNMAPPED_OPTIONS = ("serializer", "pydantic", "exchange", "routing_key", "Request")
#: Options without an effect that a project need not hear about, because they only save space or are obsolete.
_HARMLESS_OPTIONS = {"abstract", "resultrepr_maxsize", "send_events", "store_errors_even_if_ignored"}
#: The keys of a beat entry that are read, or that only describe it. W115 reports `tenant_schemas`.
_ENTRY_KEYS = {"args", "description", "kwargs", "name", "options", "schedule", "task", "tenant_schemas"}
_ENTRY_OPTIONS = {*_sending.OPTIONS, *_sending.IGNORED_OPTIONS, "expire_seconds"}
_KEEP_SERIALIZER = " While this setting is present, `check --deploy --tag celery` lists the parameters to look at."


def install() -> None:
    celery_checks.install()


def check_source(**kwargs: Any) -> list[CheckMessage]:
    # Some sites run the deployment checks in a view, for which this one is too slow.
    if "django.core.management.commands.check" not in sys.modules:
        return []
    from django_dhara.contrib.celery._audit import libraries, report  # imported here because they load models

    if any(message.id == "dhara.E101" for message in check_celery()) or not _loading.is_used():
        return []
    return [*report.find_differences(), *libraries.find_differences()]  # the first imports more libraries


def check_celery(**kwargs: Any) -> list[CheckMessage]:
    try:
        registry.discover_all()
        if not _loading.is_used():
            return []
        _lookup.get_backend()
        problems = _loading.load()
    except Exception as error:  # noqa: BLE001 - importing a module can raise anything
        message = f"The Celery tasks cannot be loaded: {type(error).__name__}: {error}"
        message += "" if registry.import_error() else registry.describe_import_place(error)
        hint = "Workers cannot run these tasks until the error is fixed."
        return [Error(message, hint=hint, id="dhara.E101")] if _loading.is_used() else []
    messages: list[CheckMessage] = [
        Error(problem, hint="Fix or remove the task or entry.", id="dhara.E102") for problem in problems
    ]
    for task in _state.declared.tasks.values():
        messages += [*_check_options(task), *_check_rate(task), *_check_time_limits(task), *_check_async(task)]
    for app in _state.apps():
        messages += _check_settings(app)
    for app, name, entry in _loading.beat_entries():
        if isinstance(entry, Mapping):
            messages += _check_entry(app, name, entry)
    return [*messages, *_check_extensions(), *_check_duplicate_names(), *check_libraries()]


def _suggest_name(name: str, valid_names: Iterable[str]) -> str | None:
    return next((f"Did you mean {match!r}?" for match in get_close_matches(name, list(valid_names), cutoff=0.8)), None)


def _check_options(task: Task) -> Iterator[CheckMessage]:
    attributes = {name for cls in type(task).__mro__ for name, value in vars(cls).items() if not callable(value)}
    for name in sorted(name for name in attributes - {*dir(Task)} if not name.startswith("_")):
        if hint := _suggest_name(name, _OPTIONS):
            yield Warning(f"{task.name} has an unknown option {name!r}.", hint=hint, id="dhara.W101")
    for name in _UNMAPPED_OPTIONS:
        if _options.get_own_option(task, name) not in (None, False, "json"):
            yield Warning(f"The option {name!r} of {task.name} has no effect.", hint=REMEDIES[name], id="dhara.W102")
    for name in sorted(attributes & ATTRIBUTE_HINTS["Task"].keys() - _HARMLESS_OPTIONS):
        hint = ATTRIBUTE_HINTS["Task"][name]
        yield Warning(f"The option {name!r} of {task.name} has no effect.", hint=hint, id="dhara.W102")
    for name in sorted({"link", "link_error"} & {*(task.retry_kwargs or ())}):
        hint = "Pass it when you first call the task."
        yield Warning(f"{name!r} in the retry_kwargs of {task.name} has no effect.", hint=hint, id="dhara.W102")
    with suppress(TypeError, ValueError):  # E102 reports routes that cannot be read
        yield from _check_route(task, _options.find_route(task, None))


def _check_async(task: Task) -> Iterator[CheckMessage]:
    """Celery needs a third-party pool for such a task. A class with its own `__call__` may await the function."""
    function = getattr(task.run, "__wrapped__", task.run) if task.autoretry_for else task.run
    if iscoroutinefunction(function) and type(task).__call__ is Task.__call__:
        hint = "Call it from a plain function with async_to_sync(), or use django_dhara's @task, which supports it."
        yield Warning(f"{task.name} cannot run, because it is `async def`.", hint=hint, id="dhara.W102")


def _check_route(task: Task, route: Mapping[str, Any]) -> Iterator[CheckMessage]:
    if "queue" not in route and route.keys() & {"exchange", "routing_key"}:
        yield Warning(f"The route of {task.name} has no effect.", hint=REMEDIES["exchange"], id="dhara.W102")
    for problem in _sending.describe_unused_route_options(task, route):
        yield Warning(problem, hint=_sending.ROUTE_HINT, id="dhara.W102")


def _check_time_limits(task: Task) -> Iterator[CheckMessage]:
    soft_limit, hard_limit = _options.get_option(task, "soft_time_limit"), _options.get_option(task, "time_limit")
    if isinstance(soft_limit, (int, float)) and isinstance(hard_limit, (int, float)) and soft_limit > hard_limit > 0:
        message = (
            f"The soft_time_limit of {task.name} ({soft_limit}) exceeds its time_limit ({hard_limit}). "
            "Celery does not allow this."
        )
        hint = "Lower soft_time_limit. Otherwise, both limits take effect when time_limit is reached."
        yield Warning(message, hint=hint, id="dhara.W131")
    hooks = [
        f"{name}()"
        for name in ("on_failure", "after_return")
        if getattr(getattr(task, name), "__func__", None) is not getattr(Task, name)
    ]
    if hard_limit and not soft_limit and hooks:
        message = f"Unlike in Celery 5.7, {task.name} does not call {' or '.join(hooks)} if it exceeds its time_limit."
        hint = "Set a lower soft_time_limit, or use link_error or @django_dhara.on(task.native, 'dead')."
        yield Warning(message, hint=hint, id="dhara.W132")


def _check_rate(task: Task) -> Iterator[CheckMessage]:
    limit = _options.get_rate_limit(task)
    try:
        rate = _options.parse_rate_limit(str(limit or 0))
    except ValueError as error:
        yield Warning(f"The option 'rate_limit' of {task.name} has no effect.", hint=str(error), id="dhara.W102")
        return
    if rate and _options.has_own_rate(task):
        message = (
            f"The option 'rate_limit' of {task.name} has no effect, because its 'dhara' option already sets a Rate."
        )
        yield Warning(message, hint="Remove rate_limit.", id="dhara.W102")
    elif rate:
        yield Warning(
            f"The rate_limit of {task.name} ({limit}) is shared by all workers. In Celery, it is per worker.",
            hint="To keep the same overall rate, multiply the limit by the number of Celery workers that you ran. "
            "Then add 'dhara.W130' to SILENCED_SYSTEM_CHECKS.",
            id="dhara.W130",
        )


def _check_settings(app: Celery) -> Iterator[CheckMessage]:
    for old_name, new_name in app.conf.outdated().items():
        message = f"The setting {old_name} is honored by django_dhara and Celery 5.7, but Celery 5.6 may ignore it."
        yield Warning(message, hint=f"Rename it to {new_name}, or remove it.", id="dhara.W110")
    for name, spelling in app.conf.overridden().items():
        message = f"app.conf.{name} replaces the setting {spelling}. In Celery 5.6, the setting takes precedence."
        yield Warning(message, hint=f"To keep what Celery 5.6 does, set only {spelling}.", id="dhara.W110")
    unused_settings = []
    for name, spelling in sorted(app.conf.given().items()):
        value = app.conf.get(name)
        is_effective = name in SUPPORTED_SETTINGS and (name != "task_serializer" or value == "json")
        if value is None or is_effective or name.lower().startswith(LIBRARY_PREFIXES):
            continue
        remedy = REMEDIES.get(name) or REMEDIES.get(name.removeprefix("task_").removeprefix("worker_"))
        if hint := remedy or (
            name not in ("broker_transport_options", "task_queues") and _suggest_name(name, SUPPORTED_SETTINGS)
        ):
            hint += _KEEP_SERIALIZER if name == "task_serializer" else ""
            yield Warning(f"The setting {spelling} has no effect.", hint=hint, id="dhara.W103")
        else:
            unused_settings.append(spelling)
    if unused_settings:
        yield Warning(
            f"django_dhara does not read these settings: {', '.join(unused_settings)}.",
            hint="Once you are sure that you will not switch back, remove those that neither your code nor a library "
            "reads.",
            id="dhara.W104",
        )


def _check_entry(app: Celery, name: str, entry: Mapping[str, Any]) -> Iterator[CheckMessage]:
    label, task, schedule = f"The beat_schedule entry {name!r}", str(entry.get("task")), entry.get("schedule")
    if task in ("celery.chain", "celery.chord", "celery.group"):
        hint = "Schedule a task that starts the flow."
        yield Warning(
            f"{label} never runs: an entry cannot be a chain, a chord or a group.", hint=hint, id="dhara.W105"
        )
    elif task not in _state.declared.tasks:
        remedy = "Add its module to CELERY_IMPORTS. For a native django_dhara task, use @task(schedule=...) instead."
        hint = f"{_suggest_name(task, _state.declared.tasks) or ''} {remedy}".strip()
        yield Warning(f"{label} never runs: there is no Celery task named {task!r}.", hint=hint, id="dhara.W105")
    if len(getattr(schedule, "minute", ())) == 60 and len(getattr(schedule, "hour", ())) < 24:
        hint = "To run it only once in each of these hours, add minute=0."
        message = f"{label} runs every minute during the selected hours, as in Celery: {schedule!r}."
        yield Warning(message, hint=hint, id="dhara.W106")
    for problem, hint in find_timing_differences(schedule, app) if name in running_entries() else ():
        yield Warning(f"{label} {problem}.", hint=hint, id="dhara.W120")
    for key in sorted(entry.keys() - _ENTRY_KEYS, key=str):
        hint = "Only the schedule decides when the task runs. If it should not run, remove the whole entry."
        is_option = key in _sending.ROUTE_OPTIONS
        hint = "Move it into 'options'." if is_option else _suggest_name(str(key), _ENTRY_KEYS) or hint
        yield Warning(f"{label} has the key {key!r}, which has no effect.", hint=hint, id="dhara.W102")
    for option in sorted({*(entry.get("options") or ())} - _ENTRY_OPTIONS):
        hint = REMEDIES.get(option) or _suggest_name(option, _ENTRY_OPTIONS) or "Remove the option."
        yield Warning(f"{label} has the option {option!r}, which has no effect.", hint=hint, id="dhara.W102")


def _check_extensions() -> Iterator[CheckMessage]:
    unused_extensions = []
    for name, signal in vars(signals).items():
        if isinstance(signal, signals.Signal) and name in REMEDIES:
            unused_extensions += [(signal.name, receiver) for receiver in signal.receivers.values()]
    unused_extensions += [("steps", step) for step in _relay.boot_steps() if not _relay.is_supported_step(step)]
    for name, extension in unused_extensions:
        message = f"{getattr(extension, '__qualname__', extension)} is never called: workers do not support {name}."
        yield Warning(message, hint=REMEDIES[name], id="dhara.W107")


def _check_duplicate_names() -> Iterator[CheckMessage]:
    for path, name in _state.declared.shadowed.items():
        message = f"{path} never runs: another function is already registered as {name!r}."
        yield Warning(message, hint="Give each task a unique name.", id="dhara.W108")
