"""System checks for sharded backends."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from django.core.checks import CheckMessage, Error, Warning
from django.core.exceptions import ImproperlyConfigured

from django_dhara import conf
from django_dhara.compat import is_callable, task_backends
from django_dhara.conf import shards
from django_dhara.tasks.routing import load_router

_HINT = "See docs/shards.md."


def check_sharded_backend(backend: Any) -> Iterator[CheckMessage]:
    try:
        options = shards.read(backend.alias)
    except ImproperlyConfigured as error:
        yield Error(str(error), hint=_HINT, id="dhara.E023")
        return
    if options.router:
        yield from _check_router(backend.alias, options.router)
    yield from _check_shards_agree(backend.alias, options.shards)


def _check_router(alias: str, path: str) -> Iterator[CheckMessage]:
    try:
        reason = "" if is_callable(load_router(path)) else "it is not a function"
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
