"""System checks for the schedules, limits and subscribers declared in code. They do not access the database.

Every management command runs these checks, so they import the modules of a feature only if the project uses it.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from inspect import Parameter
from typing import TYPE_CHECKING, Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning

from django_dhara import commands, conf, events, lifecycle, limits, schedules
from django_dhara.backend import QueueBackend
from django_dhara.checks.undiscovered import check_undiscovered
from django_dhara.compat import DjangoTask, InvalidTask, task_backends
from django_dhara.database.times import to_utc
from django_dhara.errors import ArgumentsError, DharaError
from django_dhara.tasks import Task, hooks, registry
from django_dhara.tasks.arguments import bind_arguments
from django_dhara.tasks.backends import dhara_backends
from django_dhara.tasks.parameters import parameters_of
from django_dhara.tasks.shards import can_store, expand

if TYPE_CHECKING:
    from django_dhara.limits.rules import Rule
    from django_dhara.tasks.recurrence import Recurrence

_KEYWORD_KINDS = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
#: If a schedule's start or end is this close to the current time, it was probably computed with `now()` at import time.
_RECENT_WINDOW = timedelta(minutes=2)


def check_declared() -> Iterator[CheckMessage]:
    """Check all schedules, limits and subscribers of the project."""
    try:
        registry.discover_all()
    except Exception as error:  # noqa: BLE001 - importing a module can raise any exception
        yield Warning(
            f"Tasks, schedules and subscribers may be missing: {' '.join(str(error).split())}",
            hint="Fix the error in the module, or correct its name in DHARA['TASK_MODULES']. Until then, workers "
            "refuse to start.",
            id="dhara.W015",
        )
        return
    yield from check_undiscovered()
    broken_commands = dict(_check_commands())
    yield from broken_commands.values()
    for task in _scheduled_tasks():
        if task.module_path not in broken_commands:
            yield from _check_schedules(task)
    yield from _check_schedule_names()
    yield from _check_limits()
    yield from _check_followers()
    yield from _check_follower_options()
    yield from _check_loops()
    yield from _check_async_tenants()
    for topic in events.topics.names() if "django_dhara.events.topics" in sys.modules else ():
        yield from _check_subscriber_arguments(topic, events.topics.subscribers(topic))


def _check_commands() -> Iterator[tuple[str, CheckMessage]]:
    """Yield the task's name and an error for each `command()` that cannot run."""
    declared = commands.definition.declared if "django_dhara.commands.definition" in sys.modules else {}
    for name, declaration in sorted(declared.items()):
        try:
            declaration.check((), {}, is_complete=not declaration.takes_arguments)
        except Exception as error:  # noqa: BLE001 - importing a command can raise any exception
            reason = error if isinstance(error, ArgumentsError) else f"{type(error).__name__}: {error}"
            hint = "Check the name and arguments passed to command(). The command's app must be in INSTALLED_APPS."
            yield name, Error(f"The task {name!r} cannot run: {reason}", hint=hint, id="dhara.E017")


def _check_async_tenants() -> Iterator[CheckMessage]:
    has_multitenant = hooks.MULTITENANT in hooks.library_hooks()
    if has_multitenant and registry.async_paths and not getattr(settings, "TENANT_USE_ASGIREF", False):
        yield Error(
            f"Async tasks such as {min(registry.async_paths)} would get each other's tenants from django-multitenant.",
            hint="Set TENANT_USE_ASGIREF = True.",
            id="dhara.E004",
        )


def _scheduled_tasks() -> list[Task]:
    tasks = (task for backend in task_backends.all() for task in registry.with_schedules(backend.alias))
    return list({id(task): task for task in tasks}.values())  # each shard lists the tasks of a sharded backend


def _database_alias(alias: str) -> str | None:
    """Return the alias of the database that stores a backend's tasks, or None for a non-Dhara backend."""
    backend = next((candidate for candidate in dhara_backends() if candidate.alias == alias), None)
    # Avoid `backend.settings`, which raises if an option is invalid. Another check reports that.
    return conf.read_with_fallbacks(backend.alias, backend.options).database if backend else None


def _check_schedules(task: Task) -> Iterator[CheckMessage]:
    if not isinstance(task_backends[expand(task.backend)[0]], QueueBackend):
        yield Error(
            f"The schedule of {task.module_path} never runs: TASKS[{task.backend!r}] is not a Dhara backend.",
            hint="Assign the task to a Dhara backend with @task(backend=...).",
            id="dhara.E032",
        )
    for recurrence in task.schedule:
        name = schedules.renames.declared_name(task.module_path, recurrence)
        try:
            schedules.define.declared_definition(task, recurrence)  # as a worker does at startup
        except (DharaError, InvalidTask) as error:
            yield Error(
                f"The schedule {conf.short_repr(name)} cannot be stored, so it never runs: {error}",
                hint="Fix the schedule in the function's @task. Its stored name is '<function name> <schedule name>'.",
                id="dhara.E016",
            )
        yield from _check_times(name, recurrence)


def _check_schedule_names() -> Iterator[CheckMessage]:
    names = Counter(
        (task.backend, schedules.renames.declared_name(task.module_path, recurrence))
        for task in _scheduled_tasks()
        for recurrence in task.schedule
    )
    for (_, name), count in names.items():
        if count > 1:
            yield Error(
                f"{count} schedules have the name {conf.short_repr(name)}, so only one of them runs.",
                hint="Give them different names: cron(..., name=...).",
                id="dhara.E016",
            )


def _check_times(name: str, recurrence: Recurrence) -> Iterator[CheckMessage]:
    for warning in recurrence.warnings():
        yield Warning(f"The schedule {name!r} may not run when you expect.", hint=warning, id="dhara.W016")
    for option, when in (("start", recurrence.start), ("end", recurrence.end)):
        hint = f"Omit {option}, or use a fixed time in whole seconds, such as datetime(2030, 1, 1, tzinfo=UTC)."
        effect = "The schedule is then reset whenever a worker starts, and may never run if workers restart often."
        subject = f"The {option} of the schedule {name!r}"
        if when is not None and when.microsecond not in (0, 999_999):
            yield Error(f"{subject} is computed from the current time. {effect}", hint=hint, id="dhara.E033")
        elif when is not None and _is_close_to_now(when):  # a fixed time comes close too, and must not stop workers
            yield Warning(f"{subject} may be computed from the current time. {effect}", hint=hint, id="dhara.W017")


def _is_close_to_now(when: datetime) -> bool:
    return abs(datetime.now(UTC) - to_utc(when)) < _RECENT_WINDOW


def _check_limits() -> Iterator[CheckMessage]:
    """Check that all functions that share a limit define it in the same way.

    They may use different names for the key argument, so only the presence of `per` is compared.
    """
    limit_uses: dict[tuple[str, str], dict[Rule, str]] = {}
    for path, task in sorted(registry.limited.items()):
        for limit in task.limits:
            rule = limits.rules.make_rule(limit)._replace(per="key" if limit.per else "")
            for alias in expand(task.backend):
                limit_uses.setdefault((alias, limit.name), {}).setdefault(rule, f"{path} has {limit!r}")
    conflicts = ((name, ", ".join(rules.values())) for (_, name), rules in limit_uses.items() if len(rules) > 1)
    for name, definitions in dict.fromkeys(conflicts):
        yield Error(
            f"The limit {name!r} has conflicting definitions: {definitions}.",
            hint="Define the limit once and use it in all these functions, or give each its own name.",
            id="dhara.E015",
        )


def _followers_by_path() -> dict[str, dict[str, Task]]:
    """Map each function's path to its followers, which are the tasks declared with `@on(task)` to run after it."""
    by_path: dict[str, dict[str, Task]] = {}
    for (path, _), followers in registry.followers.items():
        by_path.setdefault(path, {}).update(followers)
    return by_path


def _check_followers() -> Iterator[CheckMessage]:
    for path, followers in sorted(_followers_by_path().items()):
        task = registry.known(path)
        for follower in followers.values():
            if task and (database := _database_without(follower, task)):
                yield Error(
                    f"{follower.module_path} subscribes to the end of {path}, but its backend {follower.backend!r} "
                    f"does not store its tasks in the same database, {database!r}.",
                    hint="A subscriber is enqueued by the same SQL statement that finishes the original task. Use "
                    "backends with the same DATABASE for both functions, and have the subscriber enqueue any work that "
                    "belongs in another database.",
                    id="dhara.E013",
                )


def _database_without(follower: Task, task: DjangoTask) -> str | None:
    """Return a database that stores tasks of `task`, but in which the follower cannot be enqueued."""
    for alias in expand(task.backend):
        database = _database_alias(alias)
        if database and not can_store(alias, follower.backend) and _database_alias(follower.backend) != database:
            return database
    return None


def _check_follower_options() -> Iterator[CheckMessage]:
    followers = {name: task for task_group in registry.followers.values() for name, task in task_group.items()}
    dhara_aliases = {backend.alias for backend in task_backends.all() if isinstance(backend, QueueBackend)}
    for name, follower in sorted(followers.items()):
        if expand(follower.backend)[0] in dhara_aliases and (
            ignored_names := lifecycle.followers.ignored_options(follower)
        ):
            yield Error(
                f"{name} subscribes to the end of a task, so it is enqueued without {' and '.join(ignored_names)}.",
                hint="The subscriber is enqueued once for each task that ends. Remove the option, or move it to "
                "a second task that the subscriber enqueues.",
                id="dhara.E034",
            )


def _check_loops() -> Iterator[CheckMessage]:
    followers = _followers_by_path()
    for path in sorted(followers):
        loop = _find_cycle(path, followers)
        if loop and path == min(loop):
            yield Warning(
                f"Tasks trigger each other in an endless loop: {' -> '.join([*loop, path])}.",
                hint='Remove one of the @on subscriptions, or subscribe to only one state, such as "dead".',
                id="dhara.W014",
            )


def _find_cycle(start: str, followers: dict[str, Any]) -> list[str]:
    """Return the shortest chain of followers that leads from `start` back to itself, or [] if there is none."""
    chains, visited_paths = [[start]], set[str]()
    for chain in chains:
        for path in followers.get(chain[-1], ()):
            if path == start:
                return chain
            if path not in visited_paths:
                visited_paths.add(path)
                chains.append([*chain, path])
    return []


def _check_subscriber_arguments(topic: str, subscribers: list[Task]) -> Iterator[CheckMessage]:
    """Check that each subscriber accepts every argument required by the topic's other subscribers.

    All subscribers of a topic receive the same arguments.
    """
    required_names = {name: None for task in subscribers for name in _required_parameters(task)}
    for subscriber in subscribers:
        try:
            bind_arguments(subscriber, (), required_names)
        except ArgumentsError as error:
            yield Error(
                f"Cannot publish to topic {topic!r}, because its subscribers have incompatible signatures: {error}",
                hint="All subscribers receive the same arguments. Use the same parameter names, or accept extra "
                "arguments with **kwargs.",
                id="dhara.E014",
            )


def _required_parameters(task: Task) -> list[str]:
    required = [parameter for parameter in parameters_of(task) if parameter.default is Parameter.empty]
    return [parameter.name for parameter in required if parameter.kind in _KEYWORD_KINDS]
