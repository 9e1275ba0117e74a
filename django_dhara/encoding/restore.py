"""Rebuilds values from their plain JSON form and their type note. `typed.py` describes the notes."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import lru_cache, partial
from itertools import repeat
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DatabaseError, InterfaceError, router
from django.db.models import Model
from django.utils.dateparse import parse_duration

from django_dhara.compat import signature
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.ordered import SortedSet, restore_set
from django_dhara.encoding.typed import ONE_OF_SEVERAL, Note, classes_of_kind, field_adapter
from django_dhara.errors import (
    InstanceMissing,
    LeaseLost,
    NoFreeConnection,
    PayloadError,
    SoftTimeout,
    TaskCanceled,
    TaskTimeout,
)

#: The maximum number of model instances to load in one query.
BATCH = 1000
#: The model, the database and the primary key of a row.
RowKey = tuple[type[Model], str, Any]
#: The errors with which a query fails, or is refused because its run must stop. They say nothing about the value.
_QUERY_ERRORS = (DatabaseError, InterfaceError, NoFreeConnection, LeaseLost, SoftTimeout, TaskCanceled, TaskTimeout)


def restore(plain: Any, note: Note, annotation: Annotation, *, load: bool, rows: list[RowKey] | None = None) -> Any:
    """Rebuild a value.

    Args:
        load: whether to load model instances from the database. If not, they have only their primary key, and their
            other fields are deferred.
        rows: a list to which the row of each model instance is added.

    Raises:
        InstanceMissing: a model instance no longer exists.
        PayloadError: the value does not match the annotation, because the code has changed since it was stored.
    """
    try:
        return _Restorer(load, rows).restore(plain, note, annotation)
    except (InstanceMissing, *_QUERY_ERRORS):
        raise
    except Exception as error:  # constructors run user code, and the row may have been written by another program
        if load and isinstance(error, SynchronousOnlyOperation):
            raise
        cause = error if isinstance(error, PayloadError) else f"{type(error).__name__}: {error}"
        raise PayloadError(f"The stored value does not fit {annotation.label}. {cause}") from error


class _Restorer:
    def __init__(self, load: bool, rows: list[RowKey] | None) -> None:
        self._load, self._rows = load, rows

    def restore(self, plain: Any, note: Note, annotation: Annotation) -> Any:
        if note is None:
            return plain
        kind, *details = [note] if isinstance(note, str) else note
        if kind in _SCALARS:
            return _SCALARS[kind](plain, *details)
        if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](self._restore_items(plain, details, annotation))
        if kind not in _OTHER_KINDS:
            raise PayloadError(f"The type {kind!r} is unknown. You may need a newer version of django_dhara.")
        return getattr(self, f"_restore_{kind}")(plain, annotation, *details)

    def _restore_items(self, items: list[Any], notes: list[Note], annotation: Annotation) -> list[Any]:
        if len(notes) == 1 and isinstance(notes[0], list) and notes[0][0] == "model":
            return self._restore_models(items, annotation, *notes[0][1:])
        if len(notes) == 1 and isinstance(notes[0], list) and notes[0][0] == "mostly":
            notes = [_note_at(notes[0], str(index)) for index in range(len(items))]
        pairs = zip(items, repeat(notes[0], len(items)) if len(notes) == 1 else notes, strict=True)
        return [self.restore(item, note, annotation) for item, note in pairs]

    def _restore_dict(self, plain: dict[str, Any], annotation: Annotation, values: Any, keys: Any) -> dict[Any, Any]:
        def restore_entry(stored: Any, notes: Any, key: str) -> Any:
            return self.restore(stored, _note_at(notes, key), annotation)

        return {restore_entry(key, keys, key): restore_entry(item, values, key) for key, item in plain.items()}

    def _restore_json(self, text: str, annotation: Annotation, note: Note) -> Any:
        return self.restore(json.loads(text), note, annotation)

    def _restore_enum(self, plain: Any, annotation: Annotation, name: str, note: Note) -> Any:
        value = self.restore(plain, note, annotation)
        is_plain = annotation.expects_plain(value, name.removeprefix(ONE_OF_SEVERAL).rpartition(".")[2])
        if is_plain or (isinstance(value, (str, int)) and not classes_of_kind("enum", annotation)):
            # The annotation has no enum, so the function expects the plain value. `enqueue()` passes it the same way.
            return value
        return _find_class("enum", name, annotation)(value)

    def _restore_member(self, plain: str, annotation: Annotation, name: str) -> Any:
        return _find_class("enum", name, annotation)[plain]

    def _restore_dataclass(self, plain: dict[str, Any], annotation: Annotation, name: str, notes: Any) -> Any:
        cls = _find_class("dataclass", name, annotation)
        values = self._restore_fields(cls, [field.name for field in fields(cls)], plain, notes, annotation)
        if _is_created_from_fields(cls):
            names = [field.name for field in fields(cls) if field.init and field.name in values]
            instance = cls(**{field: _shallow_copy(values[field]) for field in names})
        else:
            instance, values = cls.__new__(cls), _with_defaults(cls, values)
        # Overwrite any changes made by `__post_init__`. It already ran on these values before the task was enqueued.
        for field, value in values.items():
            object.__setattr__(instance, field, value)
        return instance

    def _restore_namedtuple(self, plain: dict[str, Any], annotation: Annotation, name: str, notes: Any) -> Any:
        cls = _find_class("namedtuple", name, annotation)
        return cls(**self._restore_fields(cls, cls._fields, plain, notes, annotation))

    def _restore_pydantic(
        self, plain: dict[str, Any], annotation: Annotation, name: str, notes: Any, unset: list[str]
    ) -> Any:
        """Rebuild a pydantic model without running its validators, which already ran before the task was enqueued."""
        cls = _find_class("pydantic", name, annotation)
        names = list(plain) if cls.model_config.get("extra") == "allow" else list(cls.model_fields)
        values = self._restore_fields(cls, names, plain, notes, annotation)
        return _create_pydantic(cls, values, values.keys() - unset)

    def _restore_fields(
        self, cls: type, names: Sequence[str], plain: dict[str, Any], notes: dict[str, Note], annotation: Annotation
    ) -> dict[str, Any]:
        """Restore the stored fields, skipping any that have since been removed from the class."""
        return {
            name: field_adapter(cls, name).validate_json(json.dumps(plain[name]))
            if notes.get(name) == "validate"
            else self.restore(plain[name], notes.get(name), annotation.of_field(cls, name))
            for name in names
            if name in plain
        }

    def _restore_model(self, key: Any, annotation: Annotation, label: str, database: str | None) -> Model:
        return self._restore_models([key], annotation, label, database)[0]

    def _restore_models(self, keys: list[Any], annotation: Annotation, label: str, database: str | None) -> list[Model]:
        cls = _find_model(label, annotation)
        database = database or router.db_for_write(cls)  # a replica may not have the row yet
        if self._rows is not None:
            self._rows += [(cls, database, _primary_key(cls, key)) for key in keys]
        # Do not build deferred instances first: they would run extra queries if the model's `__init__` reads a field.
        if self._load:
            return _load(cls, [_primary_key(cls, key) for key in keys], database)
        return [deferred_instance(cls, key, database) for key in keys]


def _note_at(notes: Any, key: str) -> Note:
    if isinstance(notes, list) and notes[0] == "mostly":
        return notes[2].get(key, notes[1])
    return notes.get(key) if isinstance(notes, dict) else notes


@lru_cache(maxsize=1000)
def _is_created_from_fields(cls: Any) -> bool:
    """Return whether a dataclass can be rebuilt by passing its fields to its constructor.

    This is False for a pydantic dataclass, because its constructor would validate the values again.
    """
    try:
        signature(cls).bind(**{field.name: None for field in fields(cls) if field.init})
    except TypeError:
        return False
    return not hasattr(cls, "__pydantic_validator__")


def _shallow_copy(value: Any) -> Any:
    """Copy a list, dict or set, so that a constructor cannot modify the original in place."""
    return value.copy() if type(value) in (list, dict, set, SortedSet) else value


def _with_defaults(cls: Any, values: dict[str, Any]) -> dict[str, Any]:
    """Fill in default values for fields that were added to the dataclass after the value was stored."""
    defaults = {}
    for field in fields(cls):
        if field.name in values:
            continue
        default = field.default if field.default_factory is MISSING else field.default_factory()
        if default is not MISSING and not hasattr(default, "get_default"):
            defaults[field.name] = default
        elif default is not MISSING and not default.is_required():  # pydantic's `Field()`
            defaults[field.name] = _pydantic_default(default, values)
        elif field.init:
            raise _missing_field(cls, field.name)
    return values | defaults


def _create_pydantic(cls: Any, values: dict[str, Any], fields_set: set[str]) -> Any:
    """Create a pydantic model the way unpickling does.

    `model_construct()` is not used, because it can mistake the name of one field for the alias of another.
    """
    known: dict[str, Any] = {}
    for name, info in cls.model_fields.items():
        if name not in values and info.is_required():
            raise _missing_field(cls, name)
        known[name] = values[name] if name in values else _pydantic_default(info, known)
    extra = {name: value for name, value in values.items() if name not in known}
    instance = cls.__new__(cls)
    instance.__setstate__(
        {
            "__dict__": {name: _shallow_copy(value) for name, value in known.items()},
            "__pydantic_extra__": extra if cls.model_config.get("extra") == "allow" else None,
            "__pydantic_fields_set__": fields_set,
            "__pydantic_private__": None,
        }
    )
    instance.model_post_init(None)  # initializes the private attributes
    # Overwrite any changes made by `model_post_init()`. It already ran on these values before the task was enqueued.
    vars(instance).update(known)
    return instance


def _pydantic_default(info: Any, values: dict[str, Any]) -> Any:
    if getattr(info, "default_factory_takes_validated_data", False):  # new in pydantic 2.10
        return info.default_factory(values)
    return info.get_default(call_default_factory=True)


def _missing_field(cls: type, name: str) -> PayloadError:
    return PayloadError(f"{cls.__qualname__}.{name} is missing. Give new fields a default.")


def deferred_instance(cls: type[Model], key: Any, database: str) -> Model:
    """Return a model instance with only its primary key set, without a query. `key` is the primary key as JSON."""
    values = _key_values(cls, key)
    names = [field.attname for field in cls._meta.concrete_fields if field.attname in values]
    return cls.from_db(database, names, [values[name] for name in names])


def _primary_key(cls: type[Model], key: Any) -> Any:
    values = tuple(_key_values(cls, key).values())
    return values if len(values) > 1 else values[0]


def _key_values(cls: type[Model], key: Any) -> dict[str, Any]:
    """Convert a primary key from its JSON form to a mapping of field names to values."""
    key_fields = cls._meta.pk_fields
    parts = zip(key_fields, key if len(key_fields) > 1 else [key], strict=True)
    return {field.attname: field.to_python(part) for field, part in parts}


def _load(cls: type[Model], keys: list[Any], database: str) -> list[Model]:
    rows = cls._base_manager.using(database)  # the default manager may hide rows
    batches = (keys[start : start + BATCH] for start in range(0, len(keys), BATCH))
    instances = {instance.pk: instance for batch in batches for instance in rows.filter(pk__in=batch)}
    for key in keys:
        if key not in instances:
            raise InstanceMissing(f"The {cls._meta.label} with the primary key {key} no longer exists.")
    return [instances[key] for key in keys]


def _find_class(kind: str, name: str, annotation: Annotation) -> Any:
    allowed = classes_of_kind(kind, annotation)
    matches = [cls for cls in allowed if cls.__qualname__ == name.removeprefix(ONE_OF_SEVERAL)]
    if not matches and not name.startswith(ONE_OF_SEVERAL):
        # The annotation had only one class of this kind when the value was stored, so assume that it was renamed.
        matches = [cls for cls in annotation.classes if cls in allowed]  # raises if it may be an undefined name
    if len(matches) != 1:
        raise _not_in_annotation(name)
    return matches[0]


def _find_model(label: str, annotation: Annotation) -> type[Model]:
    allowed: list[type[Model]] = classes_of_kind("model", annotation)
    with suppress(LookupError):
        cls: type[Model] = apps.get_model(label.removeprefix(ONE_OF_SEVERAL))
        if not issubclass(cls, tuple(allowed)):
            raise _not_in_annotation(label)
        return cls
    if len(allowed) != 1 or label.startswith(ONE_OF_SEVERAL):
        raise _not_in_annotation(label)
    return allowed[0]  # assume that the only model in the annotation was renamed


def _not_in_annotation(name: str) -> PayloadError:
    return PayloadError(
        f"It is an instance of {name.removeprefix(ONE_OF_SEVERAL)}, which the annotation does not mention. Keep a "
        "class in the annotation until its tasks have run."
    )


def _parse_datetime(text: str, zone: str | None = None) -> datetime:
    value = datetime.fromisoformat(text)
    if zone is None:
        return value
    # When the clocks go back, the same local time occurs twice. Use the stored UTC offset to pick the right one.
    candidates = (value.replace(tzinfo=ZoneInfo(zone), fold=fold) for fold in (0, 1))
    same = next((candidate for candidate in candidates if candidate.utcoffset() == value.utcoffset()), None)
    # If neither offset matches, the time zone's rules have changed. Keep the same moment in time.
    return same or value.astimezone(ZoneInfo(zone))


def _parse_time(text: str, zone: str | None = None) -> time:
    value = time.fromisoformat(text)
    return value if zone is None else value.replace(tzinfo=ZoneInfo(zone))


def _parse_timedelta(text: str) -> timedelta:
    value = parse_duration(text)
    if value is None:
        raise ValueError(f"{text[:40]!r} is not a duration")
    return value


_SCALARS: dict[str, Callable[..., Any]] = {
    "uuid": UUID,
    "date": date.fromisoformat,
    "time": _parse_time,
    "datetime": _parse_datetime,
    "timedelta": _parse_timedelta,
    "decimal": Decimal,
    "float": float,  # table formats 3 to 6 have this note for large floats
    "bytes": b64decode,
    "utf8": str.encode,
    "path": Path,
}
_COLLECTIONS: dict[str, Callable[[list[Any]], Any]] = {
    "list": list,
    "tuple": tuple,
    "set": partial(restore_set, set),
    "frozenset": partial(restore_set, frozenset),
}
_OTHER_KINDS = ("dict", "json", "enum", "member", "dataclass", "namedtuple", "pydantic", "model")
