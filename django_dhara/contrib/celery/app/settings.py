"""Implements `app.conf`.

The configuration source is read again on every access. As a result, `app.conf` can be created while Django's settings
are still loading, and it reflects `override_settings`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, MutableMapping
from datetime import timedelta
from pkgutil import resolve_name
from typing import Any

from django.conf import settings as django_settings

from django_dhara.contrib.celery import _state
from django_dhara.contrib.celery._missing import ATTRIBUTE_HINTS, SETTING_HINTS
from django_dhara.contrib.celery._unmapped import format_advice

#: The supported settings. Each maps to its default value and its name before Celery 4.
SUPPORTED_SETTINGS: dict[str, tuple[Any, str]] = {
    "beat_schedule": (None, "CELERYBEAT_SCHEDULE"),
    "broker_read_url": (None, "BROKER_READ_URL"),
    "broker_transport": (None, "BROKER_TRANSPORT"),
    "broker_url": (None, "BROKER_URL"),
    "broker_write_url": (None, "BROKER_WRITE_URL"),
    "dhara_backend": ("default", "CELERY_DHARA_BACKEND"),
    "dhara_low_priority_first": (None, "CELERY_DHARA_LOW_PRIORITY_FIRST"),
    "imports": ((), "CELERY_IMPORTS"),
    "include": ((), "CELERY_INCLUDE"),
    "task_acks_late": (False, "CELERY_ACKS_LATE"),
    "task_allow_error_cb_on_chord_header": (False, "CELERY_ALLOW_ERROR_CB_ON_CHORD_HEADER"),
    "task_always_eager": (False, "CELERY_ALWAYS_EAGER"),
    "task_default_priority": (None, "CELERY_DEFAULT_PRIORITY"),
    "task_default_queue": ("celery", "CELERY_DEFAULT_QUEUE"),
    "task_default_rate_limit": (None, "CELERY_DEFAULT_RATE_LIMIT"),
    "task_eager_propagates": (False, "CELERY_EAGER_PROPAGATES_EXCEPTIONS"),
    "task_reject_on_worker_lost": (False, "CELERY_REJECT_ON_WORKER_LOST"),
    "task_routes": (None, "CELERY_ROUTES"),
    "task_serializer": ("json", "CELERY_TASK_SERIALIZER"),
    "task_soft_time_limit": (None, "CELERYD_TASK_SOFT_TIME_LIMIT"),
    "task_time_limit": (None, "CELERYD_TASK_TIME_LIMIT"),
    "task_track_started": (False, "CELERY_TRACK_STARTED"),
    "timezone": (None, "CELERY_TIMEZONE"),
}
_OLD_NAMES = {name: old for name, (_, old) in SUPPORTED_SETTINGS.items()}
_NEW_NAMES = {old: name for name, old in _OLD_NAMES.items()}
#: The name prefixes of the remaining Celery settings. These settings default to None.
_CELERY_PREFIXES = ("accept_", "beat_", "broker_", "enable_", "result_", "task_", "worker_")
#: The setting prefixes used by django-celery-email, celery-once, celery-singleton and tenant-schemas-celery.
LIBRARY_PREFIXES = ("email_", "once", "singleton_", "task_tenant_")
_MISSING = object()


class Settings(MutableMapping[str, Any]):
    """The settings of an app, accessible both as items and as attributes."""

    _source: Any
    _prefix: str
    _changes: dict[str, Any]
    #: The keys that have been set on this object, as they were spelled.
    _set_keys: set[str]
    _defaults: dict[str, Any]

    def __init__(self) -> None:
        defaults = {name: default for name, (default, _) in SUPPORTED_SETTINGS.items()}
        defaults |= {"beat_schedule": {}, "broker_transport_options": {}}  # projects modify these dicts in place
        defaults |= {"task_protocol": 2}  # libraries check this to detect support for headers
        defaults |= {"enable_utc": True, "result_expires": timedelta(days=1)}  # for projects that read them
        vars(self).update(_source={}, _prefix="", _changes={}, _set_keys=set(), _defaults=defaults)

    def read_from(self, source: Any, namespace: str | None) -> None:
        """Read settings from a mapping, an object or a dotted path. `namespace` is the prefix of the setting names."""
        vars(self).update(_source=source, _prefix=f"{namespace.rstrip('_')}_" if namespace else self._prefix)
        _state.declared.changes += 1

    def __getitem__(self, key: str) -> Any:
        if (cache := _state.read_settings.get()) is None:
            return self._read(key)
        if (entry := (id(self), key, _state.declared.changes)) not in cache:
            cache[entry] = self._read(key)
        return cache[entry]

    def _read(self, key: str) -> Any:
        name = self._normalize_name(key)
        if name in self._changes:
            return self._changes[name]
        prefixed_names = (self._prefix + name.upper(), self._prefix + name) if self._prefix else ()
        for spelling in (*prefixed_names, name, _OLD_NAMES.get(name, key)):
            if (value := self._read_source(spelling)) is not _MISSING:
                return value
        if name not in self._defaults:
            raise KeyError(
                f"{key} is not set, and has no default in django_dhara. Set it, or use conf.get({key!r}, default)."
            )
        return self._defaults[name]

    def __setitem__(self, key: str, value: Any) -> None:
        self._changes[self._normalize_name(key)] = value
        self._set_keys.add(key)
        _state.declared.changes += 1

    def __delitem__(self, key: str) -> None:
        del self._changes[self._normalize_name(key)]
        _state.declared.changes += 1

    def __iter__(self) -> Iterator[str]:
        return iter(self._defaults | self.given())

    def __len__(self) -> int:
        return len(self._defaults | self.given())

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        is_celery_setting = name.startswith(_CELERY_PREFIXES) and not name.startswith(LIBRARY_PREFIXES)
        value = self.get(name, None if is_celery_setting else _MISSING)
        if value is _MISSING:
            remedy = ATTRIBUTE_HINTS["Settings"].get(name) or SETTING_HINTS.get(name.partition("_")[0])
            raise AttributeError(
                f"There is no setting {name!r}.{format_advice(name, remedy, SUPPORTED_SETTINGS)}", name=name
            )
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        self[name] = value

    __delattr__ = __delitem__

    @property
    def timezone(self) -> Any:
        """As in Celery, only the attribute falls back to Django's setting."""
        return self["timezone"] or self.get("TIME_ZONE")

    def given(self) -> dict[str, str]:
        """Return the settings that the project defines, as {standard name: name as written in the project}."""
        prefixes = (self._prefix or "CELERY", *_CELERY_PREFIXES)
        spellings = {self._normalize_name(key): key for key in self._source_keys() if key.startswith(prefixes)}
        return spellings | {name: name for name in self._changes}

    def outdated(self) -> dict[str, str]:
        """Map the old-style (before Celery 4) setting names that the project uses to their new names.

        This applies only if the app has a namespace.
        """
        keys = {*self._source_keys(), *self._set_keys} if self._prefix else set()
        new_names = {old: self._prefix + name.upper() for old, name in sorted(_NEW_NAMES.items())}
        return {old: new for old, new in new_names.items() if old in keys and new not in keys}

    def overridden(self) -> dict[str, str]:
        """Map each supported setting that was set on this object to the prefixed setting whose value it hides."""
        spellings = {name: self._prefix + name.upper() for name in SUPPORTED_SETTINGS if name in self._changes}
        return {
            name: spelling
            for name, spelling in spellings.items()
            if self._prefix
            and spelling not in self._set_keys
            and self._read_source(spelling) not in (_MISSING, self._changes[name])
        }

    def _read_source(self, key: str) -> Any:
        source = self._load_source()
        # Each call of a task reads many settings, and isinstance() is slow on Django's lazy settings.
        is_mapping = source is not django_settings and isinstance(source, Mapping)
        return source.get(key, _MISSING) if is_mapping else getattr(source, key, _MISSING)

    def _source_keys(self) -> Iterable[str]:
        source = self._load_source()
        return source if isinstance(source, Mapping) else dir(source)

    def _load_source(self) -> Any:
        if self._source is not django_settings and isinstance(self._source, str):
            vars(self)["_source"] = resolve_name(self._source)
        return self._source

    def _normalize_name(self, key: str) -> str:
        has_prefix = self._prefix and key.startswith(self._prefix)
        return _NEW_NAMES.get(key) or (key.removeprefix(self._prefix).lower() if has_prefix else key)
