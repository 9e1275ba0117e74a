"""Converts a value to plain JSON and a type note in one pass, or refuses it. `notes.py` describes the notes.

msgspec and cattrs are not used, because they rely on annotations alone. They cannot restore an unannotated value,
distinguish the members of `date | datetime` or `UUID | str`, or preserve the name of a time zone.
"""

from __future__ import annotations

import json
from base64 import b64encode
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import MISSING, fields
from datetime import date, datetime, time, timezone
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from math import copysign, isfinite
from pathlib import Path
from typing import Any, ClassVar, NamedTuple, TypeAlias
from uuid import UUID

from django.db import DEFAULT_DB_ALIAS, router
from django.db.models import Model
from django.utils.duration import duration_iso_string
from django.utils.functional import LazyObject, Promise

from django_dhara.compat import TaskResult
from django_dhara.conf.shards import shard_databases
from django_dhara.encoding import classes, jsonb, notes, records
from django_dhara.encoding.annotations import ANY_CLASS, Annotation, UnresolvedAnnotation
from django_dhara.encoding.classes import classes_of_kind, field_adapter, kind_of, pydantic_fields
from django_dhara.encoding.jsonb import LEAVES, Refused, Walk, class_name, key_path, normalise_leaf
from django_dhara.encoding.notes import MARK, ONE_OF_SEVERAL, Note
from django_dhara.encoding.snapshots import snapshot
from django_dhara.errors import PayloadError, PayloadTypeError

#: A plain JSON value and its type note.
Converted: TypeAlias = tuple[Any, Note]


def convert(value: object, annotation: Annotation, root: str) -> Converted:
    """Convert a value of any size; see `Converter.convert()`."""
    return Converter(2**31).convert(value, annotation, root)


def to_plain(value: Any) -> Any:
    """Return the stored form of a value that has a type which JSON lacks. Return any other value itself."""
    if type(value) in (str, int):
        return value
    with suppress(PayloadError):
        converter = Converter(50_000_000, keeps_order=False, is_lenient=True)
        plain, _ = converter.convert(value, ANY_CLASS, "value")
        return plain if converter.is_typed else value
    return value


class _Place(NamedTuple):
    """The rules that depend on where in a value something is."""

    #: The annotation of the enclosing parameter or field.
    annotation: Annotation
    #: The annotation that decides how bytes are stored, or None for Base64; see `json_reader.py`.
    root: Annotation | None
    flattens: bool = False
    takes_inputs: bool = False
    #: Whether this is in a key or a set.
    is_hashed: bool = False

    def hashed(self) -> _Place:
        return _Place(self.annotation, self.root, is_hashed=True)


class Converter(Walk):
    """Converts values that share a size limit. Their notes do not count toward it.

    Args:
        keeps_order: record the order of keys, which jsonb would lose.
        is_lenient: convert as Django's API documents it. Subclasses and unknown containers become their base types. So
            do tuples and UTF-8 bytes, unless the value or its annotation has a type that JSON lacks.
        takes_inputs: replace the results of tasks with placeholders, and list them in `inputs`.
    """

    def __init__(
        self, max_bytes: int, *, keeps_order: bool = True, is_lenient: bool = False, takes_inputs: bool = False
    ) -> None:
        super().__init__(max_bytes)
        self._keeps_order, self._is_lenient, self._takes_inputs = keeps_order, is_lenient, takes_inputs
        self.inputs: list[str] = []
        #: Whether the last value had a type that JSON lacks, other than a container or bytes.
        self.is_typed = self._has_flattened = False
        #: Notes are not shortened once they name a class, because unique keys and links to instances read them.
        self._may_shorten = True
        self._records: dict[type, tuple[int, Any]] = {}
        self._names: dict[tuple[type, Annotation], str] = {}

    def convert(self, value: object, annotation: Annotation, root: str, depth: int = 1) -> Converted:
        """Return a value as plain JSON, with its note.

        Args:
            root: the name of the value, used as the start of the path in error messages.

        Raises:
            PayloadError: the value would not come back as it is.
        """
        left, flattens = self.left, self._is_lenient and not classes.has_typed_class(annotation)
        place = _Place(annotation, annotation, flattens, self._takes_inputs)
        try:
            converted = self._convert_root(value, place, depth)
            if self.is_typed and self._has_flattened:
                self.left = left
                return self._convert_root(value, place._replace(flattens=False), depth)
        except Refused as refused:
            raise refused.under(root) from refused.__cause__
        except Exception as error:  # reading the attributes of an object can run user code
            raise PayloadError(f"{root}: could not be read: {type(error).__name__}") from error
        return converted

    def _convert_root(self, value: Any, place: _Place, depth: int) -> Converted:
        self.is_typed, self._has_flattened, self._may_shorten, self._records = False, False, True, {}
        plain, note = self._value(value, place, depth)
        return plain, ["classes", note, [record for _, record in self._records.values()]] if self._records else note

    def _value(self, value: Any, place: _Place, depth: int) -> Converted:
        return _rule_for(type(value))(self, value, place, depth)

    def _flattens(self, place: _Place) -> bool:
        self._has_flattened |= place.flattens
        return place.flattens

    # ------------------------------------------------------------------------------------------------------- scalars

    def _leaf(self, value: Any, place: _Place, depth: int) -> Converted:
        return normalise_leaf(value, self, depth), None

    def _typed(self, text: str, note: Note) -> Converted:
        self.is_typed = True
        return normalise_leaf(text, self, 0), note

    def _float(self, value: float, place: _Place, depth: int) -> Converted:
        if 0 < abs(value) < 1e16:
            return value, None
        if not isfinite(value):
            return self._typed(json.dumps(value), "float")
        return normalise_leaf(value, self, depth), "-0.0" if not value and copysign(1, value) < 0 else None

    def _bytes(self, value: bytes, place: _Place, depth: int) -> Converted:
        self.charge(len(value))
        if place.root and b"\0" not in value and not classes.has_typed_class(place.root):
            with suppress(UnicodeDecodeError):
                return bytes.decode(value), None if self._flattens(place) else "utf8"
        return b64encode(value).decode(), "bytes"

    def _bytearray(self, value: bytearray, place: _Place, depth: int) -> Converted:
        plain, note = self._bytes(bytes(value), place.hashed(), depth)
        return plain, ["bytearray", note]

    def _moment(self, value: Any, place: _Place, depth: int) -> Converted:
        """Convert a datetime or a time."""
        base: Any = datetime if isinstance(value, date) else time
        note: Note = "time" if base is time else "datetime"
        zone = value.tzinfo
        if isinstance(key := getattr(zone, "key", None) or getattr(zone, "zone", None), str):  # zoneinfo, or pytz
            note = [note, key]
        elif zone is not None:
            if (offset := zone.utcoffset(None)) is None:
                reason = f"the time zone {class_name(type(zone))} would arrive as a fixed offset; use a ZoneInfo"
                raise Refused(reason, PayloadTypeError)
            if (name := zone.tzname(None)) and name != timezone(offset).tzname(None):
                note = ["tzname", note, jsonb.storable(name)]
        return self._typed(base.isoformat(value), ["fold", note] if value.fold else note)

    def _path(self, value: Path, place: _Place, depth: int) -> Converted:
        if not _allows_path(place.annotation):
            raise jsonb.unsupported(value)
        return self._typed(str(value), "path")

    def _lazy_text(self, value: Promise, place: _Place, depth: int) -> Converted:
        if not hasattr(value, "casefold"):  # it is a lazy value of another type
            raise jsonb.unsupported(value)
        return self._leaf(str(value), place, depth)

    def _lazy_object(self, value: Any, place: _Place, depth: int) -> Converted:
        if not isinstance(value, Model):  # such as `request.user`
            raise jsonb.unsupported(value)
        return self._model(value, place, depth)

    def _input(self, value: Any, place: _Place, depth: int) -> Converted:
        if not place.takes_inputs:
            raise jsonb.unsupported(value)
        self.enter(depth, len(value.id))
        self.inputs.append(value.id)
        return {MARK: value.id}, None

    # ---------------------------------------------------------------------------------------------------- containers

    def _list(self, values: Any, place: _Place, depth: int, kind: str = "list") -> Converted:
        self.enter(depth, 2 * len(values))
        plain: list[Any] = []
        found = {}
        try:
            for value in values:
                if leaf := LEAVES.get(type(value)):
                    plain.append(leaf(value, self, depth))
                    continue
                item, note = _rule_for(type(value))(self, value, place, depth + 1)
                if note:
                    found[len(plain)] = note
                plain.append(item)
        except Refused as refused:
            refused.pieces.append(f"[{len(plain)}]")
            raise
        if kind in ("set", "frozenset"):
            plain, found = _sort(plain, found)
        return plain, notes.for_list(kind, found, len(plain), may_shorten=self._may_shorten)

    def _tuple(self, values: Any, place: _Place, depth: int) -> Converted:
        return self._list(values, place, depth, "list" if self._flattens(place) else "tuple")

    def _set(self, values: Any, place: _Place, depth: int) -> Converted:
        self.is_typed = True
        return self._list(values, place.hashed(), depth, "set" if isinstance(values, set) else "frozenset")

    def _deque(self, values: Any, place: _Place, depth: int) -> Converted:
        plain, note = self._list(values, place, depth)
        return plain, note if self._flattens(place) else ["deque", note, values.maxlen]

    def _dict(self, value: Any, place: _Place, depth: int) -> Converted:
        self.enter(depth, 5 * len(value))
        plain: dict[str, Any] = {}
        found: dict[str, Note] = {}
        key_notes: dict[str, Note] = {}
        key: Any = None
        try:
            for key, item in value.items():
                if type(key) is str and key.isascii() and "\0" not in key:
                    name = key
                    self.left -= len(key)
                else:
                    name = self._key(key, key_notes, place, depth)
                if name in plain:
                    raise Refused(f"another key is also stored as {name[:40]!r}; rename one of them")  # noqa: TRY301
                if leaf := LEAVES.get(type(item)):
                    plain[name] = leaf(item, self, depth)
                    continue
                plain[name], note = _rule_for(type(item))(self, item, place, depth + 1)
                if note:
                    found[name] = note
        except Refused as refused:
            refused.pieces.append(key_path(key))
            raise
        return plain, self._dict_note(plain, found, key_notes)

    def _dict_note(self, names: Collection[str], found: dict[str, Note], key_notes: dict[str, Note]) -> Note:
        order = notes.order_of(names) if self._keeps_order and len(names) > 1 else None
        if not (found or key_notes):
            return order and ["dict", None, None, order]
        note = ["dict", *(notes.for_keys(each, names, may_shorten=self._may_shorten) for each in (found, key_notes))]
        return [*note, order] if order else note

    def _key(self, key: Any, key_notes: dict[str, Note], place: _Place, depth: int) -> str:
        """Return the text under which a key is stored, and add its note."""
        left = self.left
        name, note = self._value(key, place.hashed(), depth + 1)
        if type(name) is not str:
            name, note = json.dumps(name, sort_keys=True, separators=(",", ":"), ensure_ascii=False), ["json", note]
        self.left = left  # as a value, 1e300 counts with 301 digits, but as a key it is "1e+300"
        self.charge(len(name))
        if note:
            key_notes[name] = note
        return str(name)

    def _special_dict(self, value: Any, place: _Place, depth: int) -> Converted:
        plain, note = self._dict(value, place, depth)
        return plain, note if self._flattens(place) else [type(value).__name__, note]

    def _multi_value_dict(self, value: Any, place: _Place, depth: int) -> Converted:
        self.is_typed = True
        plain, note = self._dict(dict(value.lists()), place, depth)
        return plain, [type(value).__name__, note]

    def _other(self, value: Any, place: _Place, depth: int) -> Converted:
        """Convert an instance of a subclass, or another mapping or sequence, to its base type, if that is allowed."""
        cls = type(value)
        if (base := _base_of(cls)) is None:
            raise jsonb.unsupported(value)
        is_lenient = self._is_lenient and not (place.is_hashed and base in (dict, list))
        if not (is_lenient or class_name(cls) in _BASE_VALUES):
            reason = f"{class_name(cls)} would arrive as a plain {base.__name__}; convert it to that type first"
            raise Refused(reason, PayloadTypeError)
        plain = jsonb.base_value(value, self) if base in (dict, list, str, int, float) else value
        plain = bytes(plain) if cls is memoryview else plain
        return self.BY_NAME[class_name(base)](self, plain, place, depth)

    # ------------------------------------------------------------------------------------------------------- classes

    def _name(self, kind: str, cls: type, place: _Place, alternative: str) -> str:
        """Return the name under which a class is stored. It must be in the annotation."""
        if (name := self._names.get((cls, place.annotation)) or _find_class(kind, cls, place.annotation)) is None:
            raise _not_annotated(cls, place.annotation, alternative)
        self._names[cls, place.annotation] = name
        self._may_shorten &= not name.startswith(ONE_OF_SEVERAL)
        return name

    def _record(self, cls: type, create: Callable[[], Any]) -> tuple[int, Any]:
        """Return the position and the content of a class's record."""
        if cls not in self._records:
            self._records[cls] = len(self._records), create()
        return self._records[cls]

    def _enum(self, value: Enum, place: _Place, depth: int) -> Converted:
        cls: Any = type(value)
        annotation, self.is_typed = place.annotation, True
        equals_value = isinstance(value, str | int)
        is_choice = equals_value and (self._is_lenient or str(value) == str(value.value))
        if is_choice and (annotation.expects_plain(value, cls.__name__) or not _find_class("enum", cls, annotation)):
            return self._leaf(jsonb.base_value(value, self), place, depth)
        name = self._name("enum", cls, place, "value.value")
        try:
            plain, note = self._value(value.value, _Place(_values_of(cls), None), depth + 1)
        except Refused as refused:
            if refused.error is not PayloadTypeError:
                raise
            return value.name, ["member", name]
        position, (_, names) = self._record(cls, lambda: [equals_value, {}])
        names[records.member_key(plain)] = records.member_name(value)
        return plain, ["enum", name, note, position]

    def _dataclass(self, value: Any, place: _Place, depth: int) -> Converted:
        cls: Any = type(value)
        self.is_typed = True
        name = self._name("dataclass", cls, place, "dataclasses.asdict(value)")
        values = {field: getattr(value, field) for field in _field_names(cls) if hasattr(value, field)}
        plain, found, position = self._fields(cls, values, _Place(place.annotation, None), depth)
        _check_attributes(value, values, partial(classes.create_dataclass, cls))
        return plain, ["dataclass", name, found, position]

    def _namedtuple(self, value: Any, place: _Place, depth: int) -> Converted:
        cls = type(value)
        if self._is_lenient and (place.flattens or cls not in place.annotation.known_classes):
            return self._tuple(value, place, depth)
        name = self._name("namedtuple", cls, place, "tuple(value)")
        plain, found, position = self._fields(cls, dict(zip(value._fields, value, strict=True)), place, depth)
        return plain, ["namedtuple", name, found, position]

    def _pydantic(self, value: Any, place: _Place, depth: int) -> Converted:
        cls, extra, self.is_typed = type(value), value.model_extra or {}, True
        name = self._name("pydantic", cls, place, 'value.model_dump(mode="json")')
        for field in cls.model_fields.keys() & extra.keys():
            raise Refused(f"this {cls.__qualname__} has both a field and an extra value called {field!r}; remove one")
        values = {field: getattr(value, field) for field in cls.model_fields} | extra
        plain, found, position = self._fields(cls, values, _Place(place.annotation, None), depth)
        _check_attributes(value, values, partial(classes.create_pydantic, cls, fields_set={*value.model_fields_set}))
        unset, extra_names = sorted(plain.keys() - value.model_fields_set), normalise_leaf([*extra], self, 0)
        return plain, ["pydantic", name, found, unset, position, extra_names]

    def _fields(
        self, cls: type, values: dict[str, Any], place: _Place, depth: int
    ) -> tuple[dict[str, Any], dict[str, Note], int]:
        """Return the plain values of the fields, their notes, and the position of the class's record."""
        self.enter(depth, 5 * len(values))
        plain, found = {}, {}
        for name, value in values.items():
            try:
                plain[name], note = self._field(cls, name, value, place, depth + 1)
            except Refused as refused:
                refused.pieces.append(key_path(name))
                raise
            if note:
                found[name] = note
        return plain, found, self._record(cls, lambda: records.describe_fields(cls, pydantic_fields(cls) or values))[0]

    def _field(self, cls: type, name: str, value: Any, place: _Place, depth: int) -> Converted:
        if leaf := LEAVES.get(type(value)):
            return leaf(value, self, depth), None
        place = _Place(place.annotation.of_field(cls, name), *place[1:])
        try:
            return _rule_for(type(value))(self, value, place, depth)
        except Refused as refused:
            is_pydantic = refused.error is PayloadTypeError and name in pydantic_fields(cls)
            if (dumped := _dump_with_pydantic(cls, name, value) if is_pydantic else MISSING) is MISSING:
                raise
        plain, note = self._value(dumped, place, depth)
        return plain, ["validate", note] if note else "validate"

    def _model(self, value: Model, place: _Place, depth: int) -> Converted:
        cls, meta, annotation = value.__class__, value._meta, place.annotation  # noqa: SLF001
        self.is_typed, self._may_shorten = True, False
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
        return normalise_leaf(keys if len(keys) > 1 else keys[0], self, depth), note

    #: The rules for classes that need no annotation. They are found by name, because freezegun replaces some classes.
    BY_NAME: ClassVar[dict[str, _Rule]] = {
        **dict.fromkeys(("str", "int", "bool", "NoneType"), _leaf),
        **dict.fromkeys(
            ("list", "django_dhara.enqueue.general.Enqueued", "django_dhara.tasks.after.EmptyStage"), _list
        ),
        "float": _float,
        "bytes": _bytes,
        "bytearray": _bytearray,
        "tuple": _tuple,
        "set": _set,
        "frozenset": _set,
        "dict": _dict,
        "frozendict": _special_dict,
        "collections.deque": _deque,
        "collections.OrderedDict": _special_dict,
        "collections.Counter": _special_dict,
        "django.utils.datastructures.MultiValueDict": _multi_value_dict,
        "django.http.request.QueryDict": _multi_value_dict,
        "datetime.datetime": _moment,
        "datetime.time": _moment,
        "datetime.date": lambda self, value, *_: self._typed(date.isoformat(value), "date"),
        "datetime.timedelta": lambda self, value, *_: self._typed(duration_iso_string(value), "timedelta"),
        "decimal.Decimal": lambda self, value, *_: self._typed(Decimal.__str__(value), "decimal"),
        "uuid.UUID": lambda self, value, *_: self._typed(UUID.__str__(value), "uuid"),
    }
    BY_BASE: ClassVar[dict[type, _Rule]] = {
        LazyObject: _lazy_object,
        Promise: _lazy_text,
        TaskResult: _input,
        Path: _path,
    }
    BY_KIND: ClassVar[dict[str | None, _Rule]] = {
        "enum": _enum,
        "dataclass": _dataclass,
        "namedtuple": _namedtuple,
        "pydantic": _pydantic,
        "model": _model,
        None: _other,
    }


_Rule: TypeAlias = Callable[[Converter, Any, _Place, int], Converted]

#: Subclasses that may arrive as their equal base values. Libraries hand them out where a caller expects the base type.
_BASE_VALUES = frozenset(
    {
        "collections.defaultdict",
        "django.utils.safestring.SafeString",
        "django_dhara.encoding.ordered.SortedFrozenset",
        "django_dhara.encoding.ordered.SortedSet",
        "freezegun.api.FakeDate",
        "freezegun.api.FakeDatetime",
        "numpy.float64",
        "numpy.str_",
        "rest_framework.exceptions.ErrorDetail",
        "rest_framework.utils.serializer_helpers.ReturnDict",
        "rest_framework.utils.serializer_helpers.ReturnList",
        "uuid6.UUID",
    }
)


def _find_rule(cls: type) -> _Rule:
    by_base = (rule for base, rule in Converter.BY_BASE.items() if issubclass(cls, base))
    return Converter.BY_NAME.get(class_name(cls)) or next(by_base, None) or Converter.BY_KIND[kind_of(cls)]


_rule_for: Callable[[Any], _Rule] = lru_cache(maxsize=1000)(_find_rule)


def _base_of(cls: type) -> type | None:
    """Return the supported type that an instance of another class can be converted to."""
    if issubclass(cls, Mapping | memoryview):
        return bytes if cls is memoryview else dict
    bases = (base for base in cls.__mro__ if class_name(base) in Converter.BY_NAME and base.__module__ != "collections")
    return next(bases, list if issubclass(cls, Sequence) else None)


def _sort(items: list[Any], found: dict[int, Note]) -> tuple[list[Any], dict[int, Note]]:
    """Sort the items of a set, so that equal sets are stored alike. `Unique` and idempotency keys rely on this."""
    order = sorted(range(len(items)), key=lambda index: json.dumps((items[index], found.get(index)), sort_keys=True))
    return [items[index] for index in order], {new: found[old] for new, old in enumerate(order) if old in found}


@lru_cache(maxsize=1000)
def _values_of(cls: Any) -> Annotation:
    return Annotation(f"the values of {cls.__qualname__}")


@lru_cache(maxsize=1000)
def _field_names(cls: Any) -> list[str]:
    for field in cls.__dataclass_fields__.values():
        if "INITVAR" in repr(field._field_type) and field.default is MISSING:  # noqa: SLF001 - not exposed otherwise
            reason = f"{class_name(cls)} cannot be rebuilt without its InitVar {field.name!r}; make that a field"
            raise Refused(reason, PayloadTypeError)
    return [field.name for field in fields(cls)]


def _check_attributes(instance: Any, values: dict[str, Any], create: Callable[[dict[str, Any]], Any]) -> None:
    """Refuse an instance if a copy that is built from its fields would differ in any other attribute."""
    if not (attributes := classes.other_attributes(instance, values)):
        return
    rebuilt = classes.other_attributes(create(snapshot(values)), values)
    for name, value in sorted(attributes.items()):
        is_comparable = any("__eq__" in vars(base) for base in type(value).__mro__[:-1])  # unlike a lock
        if name not in rebuilt or (is_comparable and (rebuilt[name] == value) is False):
            raise Refused(f"this {type(instance).__qualname__} would lose its attribute {name!r}; make that a field")


def _dump_with_pydantic(cls: type, name: str, value: Any) -> Any:
    """Return pydantic's own JSON form of a field, or MISSING if it does not come back from that, as a secret does."""
    with suppress(Exception):  # the caller raises the original error
        plain = field_adapter(cls, name).dump_python(value, mode="json", warnings=False)
        if field_adapter(cls, name).validate_json(json.dumps(plain)) == value:
            return plain
    return MISSING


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


def _classes_of_kind(kind: str, annotation: Annotation) -> list[type]:
    try:
        return classes_of_kind(kind, annotation)
    except UnresolvedAnnotation as error:
        raise Refused(str(error), PayloadTypeError) from error


def _require_defined_names(annotation: Annotation) -> None:
    try:
        _ = annotation.classes
    except UnresolvedAnnotation as error:
        raise Refused(str(error), PayloadTypeError) from error


def _find_class(kind: str, cls: type, annotation: Annotation) -> str | None:
    """Return the name to store in the type note for this class, or None if the class is not in the annotation."""
    if annotation is ANY_CLASS:
        return ONE_OF_SEVERAL + cls.__qualname__
    allowed = _classes_of_kind(kind, annotation)
    if cls not in allowed:
        _require_defined_names(annotation)  # an undefined name may stand for this class
        return None
    if sum(other.__qualname__ == cls.__qualname__ for other in allowed) > 1:
        reason = f"the annotation of {annotation.label} has two classes called {cls.__qualname__}; rename one of them"
        raise Refused(reason, PayloadTypeError)
    return cls.__qualname__ if len(allowed) == 1 else ONE_OF_SEVERAL + cls.__qualname__


def _not_annotated(cls: type, annotation: Annotation, alternative: str) -> Refused:
    _require_defined_names(annotation)
    others = [other for other in annotation.classes if kind_of(other) and other is not Model]
    if expected := " or ".join(map(class_name, others)):
        remedy = f"pass the expected type, add {cls.__qualname__} to the annotation, or use {alternative}"
        return Refused(f"expected {expected} for {annotation.label}, not {class_name(cls)}; {remedy}", PayloadTypeError)
    reason = f"{class_name(cls)} is not a JSON type; annotate {annotation.label} with it, or use {alternative} instead"
    return Refused(reason, PayloadTypeError)
