"""Rebuilds values from their plain JSON form and their type note. `notes.py` describes the notes."""

from __future__ import annotations

import builtins
import json
from base64 import b64decode
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import fields
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from functools import partial
from importlib import import_module
from itertools import repeat
from pathlib import Path
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

from django.apps import apps
from django.core.exceptions import SynchronousOnlyOperation
from django.db import DatabaseError, InterfaceError, router
from django.db.models import Model, QuerySet
from django.http import QueryDict
from django.utils.datastructures import MultiValueDict
from django.utils.dateparse import parse_duration

from django_dhara.encoding import records
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.classes import classes_of_kind, create_dataclass, create_pydantic, field_adapter
from django_dhara.encoding.notes import ONE_OF_SEVERAL, Note, in_order, note_at
from django_dhara.encoding.ordered import restore_set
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
        self._records: list[Any] = []
        #: The fields whose annotations have changed, by the position of their class's record.
        self._changed: dict[int, list[str]] = {}

    def restore(self, plain: Any, note: Note, annotation: Annotation) -> Any:
        if note is None:
            return plain
        kind, *details = [note] if isinstance(note, str) else note
        if kind == "dict":
            return self._restore_dict(plain, annotation, *details)
        if kind in _SCALARS:
            return _SCALARS[kind](plain, *details)
        if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](self._restore_items(plain, details, annotation))
        if kind in _WRAPPERS:
            return _WRAPPERS[kind](self.restore(plain, details[0], annotation), *details[1:])
        if kind not in _OTHER_KINDS:
            raise PayloadError(f"The type {kind!r} is unknown. You may need a newer version of django_dhara.")
        return getattr(self, f"_restore_{kind}")(plain, annotation, *details)

    def _restore_items(self, items: list[Any], notes: list[Note], annotation: Annotation) -> list[Any]:
        if len(notes) == 1 and isinstance(notes[0], list) and notes[0][0] == "model":
            return self._restore_models(items, annotation, *notes[0][1:])
        if len(notes) == 1 and isinstance(notes[0], list) and notes[0][0] == "mostly":
            notes = [note_at(notes[0], str(index)) for index in range(len(items))]
        pairs = zip(items, repeat(notes[0], len(items)) if len(notes) == 1 else notes, strict=True)
        return [self.restore(item, note, annotation) for item, note in pairs]

    def _restore_classes(self, plain: Any, annotation: Annotation, note: Note, class_records: list[Any]) -> Any:
        if class_records != self._records:  # each value of a collected list has its own records
            self._records, self._changed = class_records, {}
        return self.restore(plain, note, annotation)

    def _restore_schema(self, plain: Any, annotation: Annotation, note: Note, schema: str) -> Any:
        tenants = import_module("django_tenants.utils")
        if not tenants.schema_exists(schema):  # PostgreSQL would use the tables of the public schema instead
            raise InstanceMissing(f"The schema {schema!r}, which had the instances in this value, no longer exists.")
        with tenants.schema_context(schema):
            return self.restore(plain, note, annotation)

    def _restore_dict(
        self, plain: dict[str, Any], annotation: Annotation, values: Any, keys: Any, order: list[int] | None = None
    ) -> dict[Any, Any]:
        plain, restore = in_order(plain, order), self.restore
        if values is None and keys is None:
            return plain
        return {
            restore(key, note_at(keys, key), annotation): restore(item, note_at(values, key), annotation)
            for key, item in plain.items()
        }

    def _restore_json(self, text: str, annotation: Annotation, note: Note) -> Any:
        return self.restore(json.loads(text), note, annotation)

    def _restore_enum(
        self, plain: Any, annotation: Annotation, name: str, note: Note, record: int | None = None
    ) -> Any:
        value = self.restore(plain, note, annotation)
        no_record: Any = isinstance(value, str | int), {}
        equals_value, names = no_record if record is None else self._records[record]
        short_name = name.removeprefix(ONE_OF_SEVERAL).rpartition(".")[2]
        if equals_value and (annotation.expects_plain(value, short_name) or not classes_of_kind("enum", annotation)):
            # The annotation has no enum, so the function expects the plain value. `enqueue()` passes it the same way.
            return value
        member = _find_class("enum", name, annotation)(value)
        if (member_name := names.get(records.member_key(plain))) is not None:
            records.check_member(member, value, member_name)
        return member

    def _restore_member(self, plain: str, annotation: Annotation, name: str) -> Any:
        return _find_class("enum", name, annotation)[plain]

    def _restore_dataclass(
        self, plain: dict[str, Any], annotation: Annotation, name: str, notes: Any, record: int | None = None
    ) -> Any:
        cls = _find_class("dataclass", name, annotation)
        names = [field.name for field in fields(cls)]
        return create_dataclass(cls, self._restore_fields(cls, names, plain, notes, annotation, record))

    def _restore_namedtuple(
        self, plain: dict[str, Any], annotation: Annotation, name: str, notes: Any, record: int | None = None
    ) -> Any:
        cls = _find_class("namedtuple", name, annotation)
        return cls(**self._restore_fields(cls, cls._fields, plain, notes, annotation, record))

    def _restore_pydantic(
        self, plain: dict[str, Any], annotation: Annotation, name: str, notes: Any, unset: list[str], *more: Any
    ) -> Any:
        """Rebuild a pydantic model without running its validators, which already ran before the task was enqueued."""
        cls = _find_class("pydantic", name, annotation)
        record, extra = more or (None, plain)  # table formats 3 to 6 do not say which values were extra
        names = dict.fromkeys([*cls.model_fields, *(extra if cls.model_config.get("extra") == "allow" else ())])
        values = self._restore_fields(cls, names, plain, notes, annotation, record)
        return create_pydantic(cls, values, values.keys() - unset)

    def _restore_fields(
        self, cls: type, names: Collection[str], plain: Any, notes: Any, annotation: Annotation, record: int | None
    ) -> dict[str, Any]:
        """Restore the stored fields, and check that they still mean what they did."""
        values = {}
        for name in filter(plain.__contains__, names):
            match notes.get(name):
                case None:
                    values[name] = plain[name]
                case "validate" | ["validate", _] as note:
                    dumped = plain[name] if note == "validate" else self.restore(plain[name], note[1], annotation)
                    values[name] = field_adapter(cls, name).validate_json(json.dumps(dumped))
                case note:
                    values[name] = self.restore(plain[name], note, annotation.of_field(cls, name))
        if len(values) < len(plain):
            records.check_not_removed(cls, plain, names)
        for name in filter(values.__contains__, self._changed_fields(cls, record)):
            records.check_type(values[name], annotation.of_field(cls, name))
        return values

    def _changed_fields(self, cls: type, record: int | None) -> list[str]:
        if record is not None and record not in self._changed:
            self._changed[record] = records.changed_fields(cls, self._records[record])
        return [] if record is None else self._changed[record]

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
    with _uncached(rows) as rows:
        instances = {instance.pk: instance for batch in batches for instance in rows.filter(pk__in=batch)}
    for key in keys:
        if key not in instances:
            raise InstanceMissing(f"The {cls._meta.label} with the primary key {key} no longer exists.")
    return [instances[key] for key in keys]


@contextmanager
def _uncached(rows: QuerySet[Any]) -> Iterator[QuerySet[Any]]:
    """Bypass django-cacheops and django-cachalot. They clear their caches after a commit, which is too late."""
    rows = rows.nocache() if hasattr(rows, "nocache") else rows
    if not apps.is_installed("cachalot"):
        yield rows
        return
    (disabled := import_module("cachalot.api").cachalot_disabled()).__enter__()
    try:
        yield rows
    finally:
        disabled.__exit__(None, None, None)  # after an exception, it would leave the cache disabled


def _find_class(kind: str, name: str, annotation: Annotation) -> Any:
    qualname = name.removeprefix(ONE_OF_SEVERAL)
    matches = [cls for cls in classes_of_kind(kind, annotation) if cls.__qualname__ == qualname]
    if len(matches) != 1:
        _ = annotation.classes  # raises a better error if the class may be an undefined name
        raise _not_in_annotation(name)
    return matches[0]


def _find_model(label: str, annotation: Annotation) -> type[Model]:
    try:
        cls: type[Model] = apps.get_model(label.removeprefix(ONE_OF_SEVERAL))
    except LookupError:
        raise _not_in_annotation(label) from None
    if not issubclass(cls, tuple(classes_of_kind("model", annotation))):
        raise _not_in_annotation(label)
    return cls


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


def _create_query_dict(lists: dict[str, list[Any]]) -> QueryDict:
    query = QueryDict(mutable=True)
    for key, values in lists.items():
        query.setlist(key, values)
    return query


_SCALARS: dict[str, Callable[..., Any]] = {
    "uuid": UUID,
    "date": date.fromisoformat,
    "time": _parse_time,
    "datetime": _parse_datetime,
    "timedelta": _parse_timedelta,
    "decimal": Decimal,
    "float": float,  # table formats 3 to 6 also have this note for large floats
    "-0.0": lambda zero: -0.0,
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
_WRAPPERS: dict[str, Callable[..., Any]] = {
    "OrderedDict": OrderedDict,
    "Counter": Counter,
    "frozendict": getattr(builtins, "frozendict", dict),  # new in Python 3.15
    "MultiValueDict": MultiValueDict,
    "QueryDict": _create_query_dict,
    "bytearray": bytearray,
    "deque": deque,
    "fold": lambda value: value.replace(fold=1),
    "tzname": lambda value, name: value.replace(tzinfo=timezone(value.utcoffset(), name)),
}
_OTHER_KINDS = ("classes", "schema", "json", "enum", "member", "dataclass", "namedtuple", "pydantic", "model")
