"""System checks for sharded backends."""

from __future__ import annotations

from collections.abc import Iterator
from inspect import isclass
from typing import Any

from django.conf import settings
from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured

from django_dhara import conf
from django_dhara.checks.settings import warn_of_unknown_key
from django_dhara.compat import is_callable, task_backends
from django_dhara.conf import shards
from django_dhara.tasks.routing import load_router

_HINT = "See docs/howto/shards.md."


def check_sharded_backend(backend: Any) -> Iterator[CheckMessage]:
    try:
        options = shards.read(backend.alias)
    except ImproperlyConfigured as error:
        yield Error(str(error), hint=_HINT, id="dhara.E023")
        return
    yield from map(warn_of_unknown_key, shards.find_unknown_keys(backend.alias))
    if options.router:
        yield from _check_router(backend.alias, options.router)
    yield from _check_shards_agree(backend.alias, options.shards)
    yield from _check_databases(options.shards)


def _check_router(alias: str, path: str) -> Iterator[CheckMessage]:
    try:
        router = load_router(path)
        reason = "" if is_callable(router) and not isclass(router) else "it is not a function"
    except ImportError as error:
        reason = str(error)
    if reason:
        message = f"TASKS[{alias!r}]['OPTIONS']['ROUTER'] is {path!r}, which cannot be used: {reason}."
        yield Error(message, hint=_HINT, id="dhara.E023")


def _check_shards_agree(alias: str, aliases: tuple[str, ...]) -> Iterator[CheckMessage]:
    """Check the settings that are read from the first shard before a task's own shard is known."""
    first, *others = aliases
    expected = _shared_settings(first)
    for shard in others:
        if names := [name for name, value in _shared_settings(shard).items() if value != expected[name]]:
            yield Warning(
                f"The shards {first!r} and {shard!r} of TASKS[{alias!r}] differ in {' and '.join(names)}.",
                hint=f"Give all shards the same values. Those of {first!r} apply to tasks that have no shard yet.",
                id="dhara.W022",
            )


def _shared_settings(shard: str) -> dict[str, object]:
    backend = task_backends[shard]
    options = conf.read_with_fallbacks(shard, backend.options)
    return {"QUEUES": backend.queues, "ROUTES": options.routes, "MAX_ATTEMPTS": options.max_attempts}


def _check_databases(aliases: tuple[str, ...]) -> Iterator[CheckMessage]:
    first_users: dict[str, str] = {}
    for shard in aliases:
        database = conf.read_with_fallbacks(shard, task_backends[shard].options).database
        if first_users.setdefault(database, shard) != shard:
            yield Warning(
                f"The shards {first_users[database]!r} and {shard!r} both use DATABASES[{database!r}].",
                hint="Set the option DATABASE of each shard to a database of its own.",
                id="dhara.W023",
            )
        elif database != "default" and settings.DATABASES.get(database, {}).get("ATOMIC_REQUESTS"):
            yield Warning(
                f"DATABASES[{database!r}] is a shard with ATOMIC_REQUESTS, so every request fails while it is down.",
                hint="Remove ATOMIC_REQUESTS, and use atomic(using=...) for the current tenant's database.",
                id="dhara.W023",
            )
