"""Converts non-JSON values, such as UUIDs, dates and dataclasses, to plain JSON plus a *type note*.

The plain value is stored like any other argument, so that it can be searched and redacted. The note records the
original type and is stored next to the value. `restore.py` uses it to rebuild the value. A note has one of these forms:

    null                                   the plain value needs no conversion
    "uuid"                                 also "date", "time", "datetime", "timedelta", "decimal", "bytes"
    "path"                                 a `pathlib.Path`
    ["datetime", "Europe/Berlin"]          also "time"; the name of the time zone
    ["list", note, note, ...]              also "tuple", "set", "frozenset"; a single note applies to all items
    ["dict", values, keys]                 each is an object with a note for each key, or one note for all keys
    ["mostly", note, {key: note}]          a single note of a list or dict, with exceptions by position or key
    ["json", note]                         a key that is not text, and is stored as JSON text
    "utf8"                                 a key of the type bytes that is stored as text
    ["enum", class, note]                  the plain value is the member's value
    ["member", class]                      the plain value is the name of an enum member whose value cannot be stored
    ["dataclass", class, {field: note}]    also "namedtuple"
    ["pydantic", class, {field: note}, [fields that were not set explicitly]]
    "validate"                             a pydantic field whose value pydantic converts itself, such as a URL
    ["model", label, database]             the plain value is the primary key; null is the default database

`class` is the name of a class in the annotation. Notes are stored in the database, so new forms may be added, but
existing ones must not change.

msgspec and cattrs are not used, because they rely on annotations alone. They cannot restore an unannotated value,
distinguish the members of `date | datetime` or `UUID | str`, or preserve the name of a time zone.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from itertools import islice
from pathlib import Path
from typing import Any, TypeAlias
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, router
from django.db.models import Model
from django.utils.duration import duration_iso_string
from django.utils.functional import LazyObject

from django_dhara.compat import DjangoTask, TaskResult
from django_dhara.conf.shards import shard_databases
from django_dhara.encoding.annotations import ANY_CLASS, Annotation, UnresolvedAnnotation, is_named_tuple
from django_dhara.encoding.jsonb import SCALARS, Refused, Walk, class_name, key_path, key_text, normalise_leaf
from django_dhara.errors import PayloadError, PayloadTypeError

Note: TypeAlias = Any
#: A plain JSON value and its type note.
Converted: TypeAlias = tuple[Any, Note]

#: A prefix for the class name in a note, added if the annotation allowed several classes of the same kind. Without the
#: prefix, there was only one candidate, so the value can be restored even if the class is later renamed.
ONE_OF_SEVERAL = "|"


def convert(value: object, annotation: Annotation, root: str, walk: Walk, *, always: bool = False) -> Converted | None:
    """Return a value as plain JSON with its type note, or None if it follows the rules for JSON values.

    The caller must still check the plain value against the rules in `jsonb.py`.

    Args:
        root: the name of the value, used as the start of the path in error messages.
        walk: the size limit, and whether to reject values that would change when stored.
        always: whether to keep tuples, keys and bytes, whatever the annotation is.

    Raises:
        PayloadError: the value cannot be stored.
    """
    converter = _Converter(walk)
    try:
        converted = converter.convert(value, annotation, 1)
    except Refused as refused:
        raise refused.under(root) from refused.__cause__
    except Exception as error:  # reading the attributes of an object can run user code
        raise PayloadError(f"{root}: could not be read: {type(error).__name__}") from error
    return converted if converter.is_typed or (converted[1] and (always or keeps_types(annotation, value))) else None


def key_note(value: Any) -> Note:
    """Return the note that restores the keys of a value that `jsonb.py` has accepted, or None if all are strings.

    Unlike `convert()`, this leaves the stored value as it is, so hashes do not depend on whether keys are kept.
    The note does not count toward the size limits.
    """
    cls = type(value)
    if cls in SCALARS or issubclass(cls, (str, bytes)):
        return None
    if issubclass(cls, Mapping):
        notes, key_notes = [*map(key_note, value.values())], [*map(_note_of_key, value)]
        if not (any(notes) or any(key_notes)):
            return None
        names = [*map(key_text, value)]
        by_name = [dict(zip(names, each, strict=True)) for each in (notes, key_notes)]
        return ["dict", *(_mostly(each) or _shortest(each) for each in by_name)]
    notes = [*map(key_note, value)] if issubclass(cls, Sequence) else []
    if not any(notes):
        return None
    single = notes[0] if _are_equal(notes) else _mostly({str(index): note for index, note in enumerate(notes)})
    return ["list", single] if single else ["list", *notes]


def _mostly(notes: dict[str, Note]) -> Note:
    """Return the most common note with its exceptions, or None if there are too few notes or no exceptions."""
    if len(notes) < 4 or _are_equal([*notes.values()]):
        return None
    common = json.loads(Counter(map(json.dumps, notes.values())).most_common(1)[0][0])
    return ["mostly", common, {key: note for key, note in notes.items() if note != common}]


def _note_of_key(key: object) -> Note:
    return None if isinstance(key, str) else "utf8" if isinstance(key, bytes) else ["json", None]


def to_plain(value: Any) -> Any:
    """Return the JSON form in which a value is stored, or the value itself if it cannot be stored."""
    if type(value) in (str, int):
        return value
    with suppress(PayloadError):
        if converted := convert(value, ANY_CLASS, "value", Walk(50_000_000)):
            return converted[0]
    return value


def kind_of(cls: type) -> str | None:
    """Return the kind of class, such as "enum" or "model", or None if the class does not need an annotation.

    The kind is the first item in the type note for an instance of the class.
    """
    if issubclass(cls, Enum):
        return "enum"
    if issubclass(cls, Model):
        return "model"
    if is_dataclass(cls):
        return None if issubclass(cls, (DjangoTask, TaskResult)) else "dataclass"  # type: ignore[misc]
    if is_named_tuple(cls):
        return "namedtuple"
    return "pydantic" if hasattr(cls, "model_construct") and hasattr(cls, "model_fields") else None


def needs_note(cls: type) -> bool:
    """Return whether instances of this class are non-JSON values that can be restored with a type note."""
    is_builtin = issubclass(cls, (UUID, date, time, timedelta, Decimal, set, frozenset))
    return is_builtin or kind_of(cls) not in (None, "namedtuple")


def keeps_types(annotation: Annotation, value: object) -> bool:
    """Return whether the value is a container that is annotated with a non-JSON type. It keeps its tuples and keys.

    Otherwise, the keys of a `dict[int, Decimal | None]` would become strings whenever all values are None.
    """
    return annotation.is_resolved and isinstance(value, _typed_containers(annotation))


@lru_cache(maxsize=1000)
def _typed_containers(annotation: Annotation) -> tuple[type, ...]:
    members = (member for member in annotation.members if has_typed_class(member))
    containers = (cls for member in members for cls in member.classes if _is_container(cls))
    return tuple(Mapping if issubclass(cls, Mapping) else cls for cls in containers)  # a TypedDict has no instances


def _is_container(cls: type) -> bool:
    return (cls in (Iterable, Collection) or issubclass(cls, Mapping | Sequence)) and not issubclass(cls, str | bytes)


def has_typed_class(annotation: Annotation, seen: tuple[type, ...] = ()) -> bool:
    """Return whether the annotation, or a field of one of its named tuples, includes a non-JSON type."""
    classes: tuple[Any, ...] = annotation.known_classes
    return any(map(needs_note, classes)) or any(
        has_typed_class(annotation.of_field(cls, name), (*seen, cls))
        for cls in classes
        if is_named_tuple(cls) and cls not in seen
        for name in cls._fields
    )


def classes_of_kind(kind: str, annotation: Annotation) -> list[Any]:
    """Return the annotation's classes of one kind. If there are none, an undefined name raises UnresolvedAnnotation."""
    known = [cls for cls in annotation.known_classes if kind_of(cls) == kind]
    return known or [cls for cls in annotation.classes if kind_of(cls) == kind]


def ambiguous_classes(note: Note) -> list[str]:
    """Return the class names in a note that cannot be inferred from the plain value and the annotation alone."""
    if isinstance(note, dict):
        return [name for _, inner_note in sorted(note.items()) for name in ambiguous_classes(inner_note)]
    if isinstance(note, list):
        return [name for inner_note in note for name in ambiguous_classes(inner_note)]
    return [note] if isinstance(note, str) and note.startswith(ONE_OF_SEVERAL) else []


class _Converter:
    """Converts one value. After the conversion, `is_typed` is True if the value contained any non-JSON type."""

    def __init__(self, walk: Walk) -> None:
        self.is_typed = False
        self._walk = walk

    def convert(self, value: Any, annotation: Annotation, depth: int) -> Converted:
        cls = type(value)
        if cls in (str, int, float, bool) or value is None:
            self._walk.charge(len(value) if cls is str else 0)
            return value, None
        if cls is bytes:
            self._walk.charge(len(value))
            return b64encode(value).decode(), "bytes"
        if issubclass(cls, LazyObject) and isinstance(value, Model):  # such as `request.user`
            cls = value.__class__
        if issubclass(cls, Path) and _allows_path(annotation):
            self.is_typed = True
            return self.convert(str(value), annotation, depth)[0], "path"
        self.is_typed = self.is_typed or needs_note(cls)
        if kind := kind_of(cls):
            method: Callable[..., Converted] = getattr(self, f"_convert_{kind}")
            return method(value, annotation, depth)
        scalar = _convert_scalar(cls, value)
        self._walk.charge(len(scalar[0]) if scalar else 0)
        return scalar or self._convert_container(value, annotation, depth)

    def _convert_container(self, value: Any, annotation: Annotation, depth: int) -> Converted:
        cls = type(value)
        if issubclass(cls, (str, bytes)) or not issubclass(cls, (Mapping, Sequence, set, frozenset)):
            return normalise_leaf(value, self._walk, depth), None
        if getattr(cls, "stands_for", cls) not in (dict, list, tuple, set, frozenset):  # see `ordered.py`
            self._walk.converts(f"{class_name(cls)} would be stored as a plain JSON type")
        limit = max(self._walk.left, 0) + 1
        if issubclass(cls, Mapping):
            return self._convert_dict(dict(islice(value.items(), limit)), annotation, depth)
        kind = next((base.__name__ for base in (tuple, set, frozenset) if issubclass(cls, base)), "list")
        return self._convert_items(kind, list(islice(value, limit)), annotation, depth)

    def _convert_items(self, kind: str, values: list[Any], annotation: Annotation, depth: int) -> Converted:
        self._walk.enter(depth, 2 * len(values))
        items: list[Converted] = []
        try:
            for value in values:
                items.append(self.convert(value, annotation, depth + 1))
        except Refused as refused:
            refused.pieces.append(f"[{len(items)}]")
            raise
        # Sort the items, so that equal sets are stored identically. `Unique` and idempotency keys rely on this.
        if kind in ("set", "frozenset"):
            if any(issubclass(type(value), Mapping) for value in values):
                raise Refused("a mapping is restored as a dict, which a set cannot hold; use a list", PayloadTypeError)
            items.sort(key=lambda item: json.dumps(item, sort_keys=True))
        notes = [note for _, note in items]
        notes = notes[:1] if _are_equal(notes) else notes
        return [plain for plain, _ in items], [kind, *notes] if kind != "list" or any(notes) else None

    def _convert_dict(self, value: dict[Any, Any], annotation: Annotation, depth: int) -> Converted:
        self._walk.enter(depth, 5 * len(value))
        plain, notes, key_notes = {}, {}, {}
        for key, item in value.items():
            try:
                name, key_note = self._convert_key(key, annotation, depth)
                converted = self.convert(item, annotation, depth + 1)
            except Refused as refused:
                refused.pieces.append(key_path(key))
                raise
            if name in plain:
                raise Refused(f"two keys are both stored as {name[:40]!r}; rename one of them")
            (plain[name], notes[name]), key_notes[name] = converted, key_note
        has_notes = any(notes.values()) or any(key_notes.values())
        return plain, ["dict", _shortest(notes), _shortest(key_notes)] if has_notes else None

    def _convert_key(self, key: Any, annotation: Annotation, depth: int) -> tuple[str, Note]:
        plain, note = self.convert(key, annotation, depth + 1)
        if type(plain) is str:
            return plain, note
        return json.dumps(plain, sort_keys=True, separators=(",", ":"), ensure_ascii=False), ["json", note]

    def _convert_fields(
        self, value: Any, names: Iterable[str], annotation: Annotation, depth: int
    ) -> tuple[dict[str, Any], dict[str, Note]]:
        plain, notes = {}, {}
        for name in names:
            try:
                self._walk.enter(depth, 5)
                plain[name], notes[name] = self._convert_field(value, name, annotation, depth)
            except Refused as refused:
                refused.pieces.append(key_path(name))
                raise
        return plain, {name: note for name, note in notes.items() if note}

    def _convert_field(self, owner: Any, name: str, annotation: Annotation, depth: int) -> Converted:
        cls: Any = type(owner)
        extra = getattr(owner, "__pydantic_extra__", None) or {}
        value = extra[name] if name in extra else getattr(owner, name)
        try:
            return self.convert(value, annotation.of_field(cls, name), depth + 1)
        except Refused as refused:
            if refused.error is PayloadTypeError and name in pydantic_fields(cls):
                # Fall back to pydantic's own serialization. If that fails too, raise the original error.
                with suppress(Exception):
                    plain = field_adapter(cls, name).dump_python(value, mode="json", warnings=False)
                    # Check that the value survives a round trip. A secret does not, because pydantic masks it.
                    if field_adapter(cls, name).validate_json(json.dumps(plain)) == value:
                        return plain, "validate"
            raise

    def _convert_enum(self, value: Enum, annotation: Annotation, depth: int) -> Converted:
        is_plain = annotation.expects_plain(value, type(value).__name__)
        name = None if is_plain else _find_class("enum", type(value), annotation)
        # An enum member based on str or int, such as a Django choice, equals its value. If the enum is not in the
        # annotation, pass the plain value.
        if name is None and isinstance(value, (str, int)):
            self._walk.converts(f"{class_name(type(value))} is not annotated, and would arrive as its value")
            return (str.__str__(value) if isinstance(value, str) else int(value)), None
        if name is None:
            raise _not_annotated(type(value), annotation, "value.value")
        try:
            plain, note = self.convert(value.value, Annotation(f"the values of {type(value).__qualname__}"), depth + 1)
        except Refused as refused:
            if refused.error is not PayloadTypeError:
                raise
            return value.name, ["member", name]
        return plain, ["enum", name, note]

    def _convert_dataclass(self, value: Any, annotation: Annotation, depth: int) -> Converted:
        cls = type(value)
        name = _find_class("dataclass", cls, annotation)
        if name is None:
            raise _not_annotated(cls, annotation, "dataclasses.asdict(value)")
        for field in cls.__dataclass_fields__.values():
            if "INITVAR" in repr(field._field_type) and field.default is MISSING:  # noqa: SLF001 - not exposed otherwise
                reason = f"{class_name(cls)} cannot be rebuilt without its InitVar {field.name!r}; make that a field"
                raise Refused(reason, PayloadTypeError)
        names = [field.name for field in fields(cls) if hasattr(value, field.name)]
        plain, notes = self._convert_fields(value, names, annotation, depth)
        return plain, ["dataclass", name, notes]

    def _convert_namedtuple(self, value: Any, annotation: Annotation, depth: int) -> Converted:
        name = None
        if annotation.is_resolved:  # without a usable annotation, a named tuple is stored as a plain sequence
            with suppress(Refused):
                name = _find_class("namedtuple", type(value), annotation)
        if name is None:
            return self._convert_container(value, annotation, depth)
        plain, notes = self._convert_fields(value, value._fields, annotation, depth)
        return plain, ["namedtuple", name, notes]

    def _convert_pydantic(self, value: Any, annotation: Annotation, depth: int) -> Converted:
        cls = type(value)
        name = _find_class("pydantic", cls, annotation)
        if name is None:
            raise _not_annotated(cls, annotation, 'value.model_dump(mode="json")')
        for field in cls.model_fields.keys() & (value.model_extra or {}).keys():
            raise Refused(f"this {cls.__qualname__} has both a field and an extra value called {field!r}; remove one")
        plain, notes = self._convert_fields(value, [*cls.model_fields, *(value.model_extra or ())], annotation, depth)
        return plain, ["pydantic", name, notes, sorted(plain.keys() - value.model_fields_set)]

    def _convert_model(self, value: Model, annotation: Annotation, depth: int) -> Converted:
        cls, meta = value.__class__, value._meta  # noqa: SLF001
        allowed = [Model] if annotation is ANY_CLASS else _classes_of_kind("model", annotation)
        if not issubclass(cls, tuple(allowed)):
            raise _not_annotated(cls, annotation, "value.pk")
        keys = [plain_key(value, field) for field in meta.pk_fields]
        if None in keys or value._state.adding:  # noqa: SLF001
            raise Refused(f"this {meta.label} is not in the database, so the task could not load it; save it first")
        database = instance_database(value)
        label = meta.label_lower if allowed == [cls] else ONE_OF_SEVERAL + meta.label_lower
        # A router's answer may depend on the current tenant, which the worker does not know.
        note = ["model", label, database if router.routers or database != DEFAULT_DB_ALIAS else None]
        return (keys if len(keys) > 1 else keys[0]), note


def _allows_path(annotation: Annotation) -> bool:
    """Return whether to store a path with the note "path". The field of a pydantic class is left to pydantic."""
    is_pydantic = annotation.owner is not None and pydantic_fields(annotation.owner)
    return annotation is ANY_CLASS or (Path in annotation.known_classes and not is_pydantic)


def instance_database(instance: Model) -> str:
    """Return the database to load an instance from: the one for writing it, which is never another shard's."""
    source = instance._state.db  # noqa: SLF001
    return source if source in shard_databases() else router.db_for_write(instance.__class__, instance=instance)


def plain_key(instance: Any, field: Any) -> Any:
    value = getattr(instance, field.attname)
    return value if value is None or type(value) in (int, str) else field.value_to_string(instance)


def _convert_scalar(cls: type, value: Any) -> Converted | None:
    if issubclass(cls, (datetime, time)):
        base: Any = datetime if issubclass(cls, datetime) else time
        zone = getattr(value.tzinfo, "key", None) or getattr(value.tzinfo, "zone", None)  # zoneinfo, or pytz
        return base.isoformat(value), [base.__name__, zone] if isinstance(zone, str) else base.__name__
    for base, kind, to_text in _SCALARS:
        if issubclass(cls, base):
            return to_text(value), kind
    return None


_SCALARS: tuple[tuple[type, str, Callable[[Any], str]], ...] = (
    (UUID, "uuid", UUID.__str__),
    (date, "date", date.isoformat),
    (Decimal, "decimal", Decimal.__str__),
    (timedelta, "timedelta", duration_iso_string),
)


def _classes_of_kind(kind: str, annotation: Annotation) -> list[type]:
    with _refusing_undefined_names():
        return classes_of_kind(kind, annotation)


@contextmanager
def _refusing_undefined_names() -> Iterator[None]:
    try:
        yield
    except UnresolvedAnnotation as error:
        raise Refused(str(error), PayloadTypeError) from error


def _find_class(kind: str, cls: type, annotation: Annotation) -> str | None:
    """Return the name to store in the type note for this class, or None if the class is not in the annotation."""
    if annotation is ANY_CLASS:
        return ONE_OF_SEVERAL + cls.__qualname__
    allowed = _classes_of_kind(kind, annotation)
    if cls not in allowed:
        with _refusing_undefined_names():  # one of them may be this class
            _ = annotation.classes
        return None
    if sum(other.__qualname__ == cls.__qualname__ for other in allowed) > 1:
        reason = f"the annotation of {annotation.label} has two classes called {cls.__qualname__}; rename one of them"
        raise Refused(reason, PayloadTypeError)
    return cls.__qualname__ if len(allowed) == 1 else ONE_OF_SEVERAL + cls.__qualname__


def _not_annotated(cls: type, annotation: Annotation, alternative: str) -> Refused:
    with _refusing_undefined_names():
        others = [other for other in annotation.classes if kind_of(other) and other is not Model]
    if expected := " or ".join(map(class_name, others)):
        remedy = f"pass the expected type, or add {cls.__qualname__} to the annotation"
        return Refused(f"expected {expected} for {annotation.label}, not {class_name(cls)}; {remedy}", PayloadTypeError)
    reason = f"{class_name(cls)} is not a JSON type; annotate {annotation.label} with it, or use {alternative} instead"
    return Refused(reason, PayloadTypeError)


def _are_equal(notes: list[Note]) -> bool:
    return all(note == notes[0] for note in notes)


def _shortest(notes: dict[str, Note]) -> Any:
    """Return a single note if all keys have the same one. Otherwise, return the non-empty notes by key."""
    values = list(notes.values())
    return values[0] if _are_equal(values) else {key: note for key, note in notes.items() if note}


def pydantic_fields(cls: Any) -> Mapping[str, Any]:
    """Return the fields of a pydantic model or a pydantic dataclass. Any other class has none."""
    return cls.model_fields if kind_of(cls) == "pydantic" else getattr(cls, "__pydantic_fields__", {})


@lru_cache(maxsize=1000)
def field_adapter(cls: Any, name: str) -> Any:
    """Return pydantic's converter for one field of a pydantic model or dataclass."""
    # pydantic is optional, but it must be installed if a pydantic model exists.
    from pydantic import TypeAdapter

    if kind_of(cls) == "pydantic":
        cls.model_rebuild()  # resolves forward references, if this process has not used the model yet
    return TypeAdapter(pydantic_fields(cls)[name].annotation)
