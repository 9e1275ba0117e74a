"""The options of a `ShardedBackend`, which passes each task on to one of several other backends."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import suppress
from functools import cache
from typing import Any, NamedTuple

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.core.signals import setting_changed
from django.dispatch import receiver
from django.utils.module_loading import import_string

from django_dhara.conf.options import OPTION_NAMES, read_with_fallbacks
from django_dhara.conf.problems import SettingProblem, unknown_key
from django_dhara.conf.project import SETTING_NAMES
from django_dhara.conf.values import short_repr


class ShardOptions(NamedTuple):
    """The OPTIONS of a sharded backend. Each key is the field's name in uppercase."""

    #: The aliases in TASKS of the backends that store the tasks.
    shards: tuple[str, ...]
    #: The dotted path of `router(subject, arguments)`.
    router: str = ""
    #: The shard for tasks that nothing else assigns to one.
    default_shard: str = ""


def read(alias: str) -> ShardOptions:
    """Read the options of the sharded backend `alias`.

    Raises:
        ImproperlyConfigured: an option is misspelled or invalid.
    """
    given: Any = settings.TASKS[alias].get("OPTIONS", {})
    where = f"TASKS[{alias!r}]['OPTIONS']"
    if not isinstance(given, Mapping):
        raise ImproperlyConfigured(f"{where} must be a dict, not {type(given).__name__}.")
    for problem in find_unknown_keys(alias):
        if problem.is_error:
            raise ImproperlyConfigured(
                f"{problem.where} {problem.message} It takes SHARDS, ROUTER and DEFAULT_SHARD. Set other options on "
                "each shard."
            )
    shards = _read_shards(given.get("SHARDS"), f"{where}['SHARDS']")
    router, default = given.get("ROUTER") or "", given.get("DEFAULT_SHARD") or ""
    if not isinstance(router, str):
        raise ImproperlyConfigured(f"{where}['ROUTER'] must be a dotted path, not {short_repr(router)}.")
    if default and default not in shards:
        raise ImproperlyConfigured(
            f"{where}['DEFAULT_SHARD'] must be one of {', '.join(map(repr, shards))}, not {short_repr(default)}."
        )
    return ShardOptions(shards, router, default)


def find_unknown_keys(alias: str) -> Iterator[SettingProblem]:
    names = tuple(map(str.upper, ShardOptions._fields))
    for key in settings.TASKS[alias].get("OPTIONS", {}):
        if key not in names:
            where = f"TASKS[{alias!r}]['OPTIONS'][{key!r}]"
            yield unknown_key(key, where, "an option of ShardedBackend", (*names, *OPTION_NAMES, *SETTING_NAMES))


def _read_shards(shards: object, where: str) -> tuple[str, ...]:
    if not isinstance(shards, list | tuple) or not shards or not all(isinstance(shard, str) for shard in shards):
        raise ImproperlyConfigured(f"{where} must be a list of aliases in TASKS, not {short_repr(shards)}.")
    for shard in shards:
        if shard not in settings.TASKS:
            raise ImproperlyConfigured(f"{where} names {shard!r}, which is not in TASKS. Add a DharaBackend for it.")
        if not _backend_has(shard, "add_parts"):
            raise ImproperlyConfigured(f"{where} names {shard!r}, but a shard must be a DharaBackend.")
    return tuple(dict.fromkeys(shards))


def _backend_has(alias: str, attribute: str) -> bool:
    """Look at the class of a backend without creating the backend. Django reports a class that cannot be imported."""
    try:
        return hasattr(import_string(str(settings.TASKS[alias]["BACKEND"])), attribute)
    except (ImportError, KeyError, TypeError):
        return False


@cache
def sharded_backends() -> Mapping[str, ShardOptions]:
    """Return the options of each sharded backend, by alias. A system check reports invalid ones, which are left out."""
    options = {}
    for alias in getattr(settings, "TASKS", {}):
        if _backend_has(alias, "shards"):
            with suppress(ImproperlyConfigured):
                options[alias] = read(alias)
    return options


@cache
def all_shards() -> frozenset[str]:
    """Return the aliases of the backends that are a shard of some sharded backend."""
    return frozenset(shard for options in sharded_backends().values() for shard in options.shards)


@cache
def shard_databases() -> frozenset[str]:
    """Return the aliases in DATABASES that the shards use."""
    entries: Mapping[str, Any] = settings.TASKS if all_shards() else {}
    return frozenset(read_with_fallbacks(shard, entries[shard].get("OPTIONS", {})).database for shard in all_shards())


@receiver(setting_changed)
def _clear_on_setting_change(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        sharded_backends.cache_clear()
        all_shards.cache_clear()
        shard_databases.cache_clear()
