"""Converts one JSON value to the types of its annotation, for `from_json.py`."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import MISSING, fields
from inspect import get_annotations
from types import UnionType
from typing import Any, ForwardRef, Literal, LiteralString, NamedTuple, TypeVar, Union, get_args, get_origin

from django.apps import apps

from django_dhara.encoding import spellings, typed
from django_dhara.encoding.annotations import Annotation, UnresolvedAnnotation
from django_dhara.encoding.jsonb import Refused, Walk, key_path, normalised, storable
from django_dhara.errors import PayloadError, PayloadTooLarge

#: The limits for one argument: how many values are examined, and how deeply annotated values may be nested.
MAX_STEPS, MAX_DEPTH = 200_000, 50
#: How many items of a set, or keys of an object, may have the hash of another. Crafted collisions take quadratic time.
MAX_COLLISIONS = 1000
#: How many characters of a value an error message quotes.
MAX_QUOTED = 60


def convert_value(value: Any, annotation: Annotation, root: str) -> Any:
    """Convert one JSON value, or raise PayloadError. `root` is the start of the path in the message."""
    try:
        converted = _Reader(annotation).read(value, annotation.value, _Place(annotation))
    except _Misfit as misfit:
        refused = Refused(misfit.reason)
        refused.pieces = [*reversed(misfit.path)]
        raise refused.under(root) from None
    except Refused as refused:
        raise refused.under(root) from None
    except (UnresolvedAnnotation, RecursionError) as error:
        raise PayloadError(f"{root}: {error}") from error
    if converted is value or typed.convert(converted, annotation, root, Walk(2**31)):
        return converted
    return normalised(converted, root, Walk(2**31))  # it is stored as plain JSON, and STRICT_JSON would reject a tuple


class _Place(NamedTuple):
    """Where a value is, and how to read it."""

    #: The annotation of the enclosing parameter or field, in whose module names are looked up.
    annotation: Annotation
    path: tuple[str, ...] = ()
    #: Whether to accept only the stored form of each value.
    exact: bool = False

    def at(self, piece: str, annotation: Annotation | None = None) -> _Place:
        return _Place(annotation or self.annotation, (*self.path, piece), self.exact)


class _Misfit(Exception):
    """A value does not fit its annotation. A union then tries its next member."""

    def __init__(self, place: _Place, problem: str = "", *, expected: str = "", value: Any = None) -> None:
        self.path, self.expected, self._problem, self._value = place.path, expected, problem, value

    @property
    def reason(self) -> str:
        return storable(self._problem or f"expected {self.expected}, not {_quote(self._value)}")


def _quote(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_QUOTED else f"{text[:MAX_QUOTED]}…"


class _Reader:
    """Reads one argument. A *hint* is an evaluated annotation, or a part of one."""

    def __init__(self, annotation: Annotation) -> None:
        self._root, self._steps = annotation, 0
        self._definitions: dict[Any, Any] = {}
        self._scalars: dict[Any, spellings.Scalar | None] = {}
        #: What each union made of each list or object. Without it, nested unions would take exponential time.
        self._unions: dict[tuple[Any, ...], tuple[Any, Any]] = {}

    def read(self, value: Any, hint: Any, place: _Place) -> Any:
        self._steps += 1
        if self._steps > MAX_STEPS:
            raise Refused("there are too many values to convert; pass a reference to the data", PayloadTooLarge)
        if len(place.path) > MAX_DEPTH:
            raise Refused(f"the value is nested more than {MAX_DEPTH} levels deep; flatten it")
        hint = self._resolve(hint, place)
        if hint is Any or hint is object:
            return value
        if scalar := self._find_scalar(hint):
            try:
                return scalar.read(value, place.exact)
            except Exception:  # noqa: BLE001 - each parser and each model field has its own exceptions
                raise _Misfit(place, expected=scalar.expected, value=value) from None
        return self._find_method(hint, place)(value, hint, place)

    def _resolve(self, hint: Any, place: _Place) -> Any:
        """Return what an alias, a NewType, a type variable or a forward reference stands for."""
        if isinstance(hint, type):
            return hint
        key = (hint, place.annotation)
        if key not in self._definitions:
            source = _definition_of(hint)
            self._definitions[key] = (
                hint if source is MISSING else self._resolve(place.annotation.evaluate(source), place)
            )
        return self._definitions[key]

    def _find_scalar(self, hint: Any) -> spellings.Scalar | None:
        if hint not in self._scalars:
            # Bytes are stored in Base64 only beside a typed value. Otherwise they arrive as a string.
            is_text = hint is bytes and not any(map(typed.needs_note, self._root.classes))
            self._scalars[hint] = _scalar_for(str if is_text else hint)
        return self._scalars[hint]

    def _find_method(self, hint: Any, place: _Place) -> Callable[[Any, Any, _Place], Any]:
        cls = get_origin(hint) or hint
        if cls in (Union, UnionType):
            return self._read_union
        if isinstance(cls, type):
            kind = "typeddict" if hasattr(cls, "__required_keys__") else typed.kind_of(cls)
            kind = kind or next((name for base, name in _CONTAINERS if issubclass(cls, base)), None)
            if kind:
                method: Callable[[Any, Any, _Place], Any] = getattr(self, f"_read_{kind}")
                return method
        raise _Misfit(place, f"{getattr(cls, '__qualname__', cls)} cannot be given as JSON")

    # ---------------------------------------------------------------------------------------------------------- unions

    def _read_union(self, value: Any, hint: Any, place: _Place) -> Any:
        if not isinstance(value, (list, dict)):
            return self._choose_member(value, hint, place)
        key = (id(value), hint, place.exact)
        if key not in self._unions:  # the value is stored too, so that its id cannot be reused
            try:
                self._unions[key] = value, self._choose_member(value, hint, place)
            except _Misfit as misfit:
                self._unions[key] = value, misfit
        if isinstance(found := self._unions[key][1], _Misfit):
            raise found
        return found

    def _choose_member(self, value: Any, hint: Any, place: _Place) -> Any:
        """Prefer a member whose stored form the value has, and among those, a type that JSON does not have."""
        members = [self._resolve(member, place) for member in get_args(hint)]
        if value is None and type(None) in members:
            return None
        members = [member for member in members if member is not type(None)]
        if len(members) == 1:
            return self.read(value, members[0], place)
        for exact in dict.fromkeys((True, place.exact)):
            found, misfits = [], []
            for member in members:
                try:
                    found.append(self.read(value, member, _Place(place.annotation, place.path, exact)))
                except _Misfit as misfit:
                    misfits.append(misfit)
            if found:
                return _best_of(found, value, place)
        raise _most_helpful(misfits, value, place)

    # ------------------------------------------------------------------------------------------------------ containers

    def _read_list(self, value: Any, hint: Any, place: _Place) -> list[Any]:
        _check_type(value, list, "a list", place)
        item_hint = next(iter(get_args(hint)), Any)
        return [self.read(item, item_hint, place.at(f"[{index}]")) for index, item in enumerate(value)]

    def _read_set(self, value: Any, hint: Any, place: _Place) -> AbstractSet[Any]:
        items = _check_hashes(self._read_list(value, hint, place), place)
        return frozenset(items) if issubclass(get_origin(hint) or hint, frozenset) else set(items)

    def _read_tuple(self, value: Any, hint: Any, place: _Place) -> tuple[Any, ...]:
        hints = get_args(hint)
        if not hints or hints[-1] is ...:
            return tuple(self._read_list(value, hint, place))
        if not isinstance(value, list) or len(value) != len(hints):
            raise _Misfit(place, expected=f"a list of length {len(hints)}", value=value)
        return tuple(self.read(item, hints[index], place.at(f"[{index}]")) for index, item in enumerate(value))

    def _read_dict(self, value: Any, hint: Any, place: _Place) -> dict[Any, Any]:
        _check_type(value, dict, "an object", place)
        key_hint, item_hint = (*get_args(hint), Any, Any)[:2]
        keys = _check_hashes([self._read_key(key, key_hint, place.at(key_path(key))) for key in value], place)
        items = [self.read(item, item_hint, place.at(key_path(key))) for key, item in value.items()]
        if len(converted := dict(zip(keys, items, strict=True))) < len(value):
            raise _Misfit(place, "two keys stand for the same value; remove one of them")
        return converted

    def _read_key(self, key: str, hint: Any, place: _Place) -> Any:
        """Read a key of an object. A key that is not text is written as JSON text, such as "[1,2]"."""
        try:
            return self.read(key, hint, place)
        except _Misfit:
            with suppress(ValueError, _Misfit):
                return self.read(json.loads(key), hint, place)
            raise

    # --------------------------------------------------------------------------------------------------------- classes

    def _read_dataclass(self, value: Any, hint: Any, place: _Place) -> Any:
        cls = get_origin(hint) or hint
        required = {
            field.name: field.init and field.default is MISSING and field.default_factory is MISSING
            for field in fields(cls)
        }
        values = self._read_fields(value, hint, required, place)
        return _create(
            cls, {each.name: values[each.name] for each in fields(cls) if each.init and each.name in values}, place
        )

    def _read_namedtuple(self, value: Any, hint: Any, place: _Place) -> Any:
        cls = get_origin(hint) or hint
        if isinstance(value, list) and len(value) <= len(cls._fields):
            value = dict(zip(cls._fields, value, strict=False))
        required = {name: name not in cls._field_defaults for name in cls._fields}
        return cls(**self._read_fields(value, hint, required, place))

    def _read_typeddict(self, value: Any, hint: Any, place: _Place) -> dict[str, Any]:
        cls, required = get_origin(hint) or hint, {}
        for name, source in get_annotations(cls).items():
            marker = re.search(r"\b(Not)?Required\[", str(source))  # `__required_keys__` misses those in strings
            required[name] = not marker[1] if marker else name in cls.__required_keys__
        return self._read_fields(value, hint, required, place)

    def _read_fields(self, value: Any, hint: Any, required: dict[str, bool], place: _Place) -> dict[str, Any]:
        cls = get_origin(hint) or hint
        _check_type(value, dict, f"an object with the fields of {cls.__qualname__}", place)
        _check_known(value, cls, required, place)
        for name, is_required in required.items():
            if is_required and name not in value:
                raise _Misfit(place.at(key_path(name)), f"this field of {cls.__qualname__} is required")
        values = {}
        for name, item in value.items():
            field = self._root.of_field(cls, name)
            values[name] = self.read(item, _substitute(field.value, hint), place.at(key_path(name), field))
        return values

    def _read_pydantic(self, value: Any, cls: Any, place: _Place) -> Any:
        """Let pydantic validate the value. A field may be given by its name or by its alias."""
        is_root = getattr(cls, "__pydantic_root_model__", False)
        if is_root and not (isinstance(value, dict) and value.keys() == {"root"}):
            value = {"root": value}
        _check_type(value, dict, f"an object with the fields of {cls.__qualname__}", place)
        aliases = {name: _alias_of(cls, name) for name in cls.model_fields}
        names = {alias: name for name, alias in aliases.items()} | {name: name for name in aliases}
        if place.exact and cls.model_config.get("extra") != "allow":
            _check_known(value, cls, names, place)
        values = {key: item for key, item in value.items() if key not in names}
        for key in value.keys() & names.keys():
            field, item = self._root.of_field(cls, names[key]), value[key]
            if any(map(typed.kind_of, field.classes)):  # pydantic does not know model instances or the names of members
                with suppress(_Misfit):  # a validator may accept the value; if not, pydantic reports the error
                    item = self.read(item, field.value, place.at(key_path(key), field))
            values[aliases[names[key]]] = item
        return _validate(cls, values["root"] if is_root else values, place)

    def _read_model(self, value: Any, cls: type, place: _Place) -> Any:
        """A model that a primary key can stand for is a scalar, so this is an abstract one."""
        raise _Misfit(place, f"a primary key does not say which {cls.__qualname__} is meant; annotate a concrete model")


#: The suffixes of the `_read` methods for the containers. The first base class that matches applies.
_CONTAINERS: tuple[tuple[type, str], ...] = (
    (Mapping, "dict"),
    (tuple, "tuple"),
    (AbstractSet, "set"),
    (Iterable, "list"),
)


def _definition_of(hint: Any) -> Any:
    """Return the annotation that a hint stands for, or MISSING if it stands for itself."""
    alias = get_origin(hint) or hint
    if type(alias).__name__ == "TypeAliasType":
        return _substitute(alias.__value__, hint)
    if isinstance(hint, TypeVar):
        return hint.__bound__ or (Union[hint.__constraints__] if hint.__constraints__ else Any)  # noqa: UP007
    if isinstance(hint, ForwardRef):
        return hint.__forward_arg__
    if isinstance(hint, str) or hint is None:
        return hint
    return str if hint is LiteralString else getattr(hint, "__supertype__", MISSING)


def _substitute(hint: Any, generic: Any) -> Any:
    """Replace the type variables in `hint` with the arguments of `generic`, such as `Page[UUID]`."""
    given = dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))
    if isinstance(hint, TypeVar):
        return given.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if given and get_origin(hint) else ()
    return hint[tuple(given.get(each, each) for each in variables)] if variables else hint


def _scalar_for(hint: Any) -> spellings.Scalar | None:
    if get_origin(hint) is Literal:
        return spellings.choice_of(get_args(hint))
    if not isinstance(hint, type):
        return None
    cls: Any = hint
    kind = typed.kind_of(cls)
    if kind == "enum":
        return spellings.member_of(cls)
    if kind == "model":
        is_concrete = hasattr(cls, "_meta") and not cls._meta.abstract
        models = [cls] if is_concrete else [m for m in apps.get_models() if issubclass(m, cls) and not m._meta.proxy]  # noqa: SLF001
        return spellings.instance_of(models[0]) if len(models) == 1 else None
    return next((spellings.SCALARS[base] for base in cls.__mro__ if base in spellings.SCALARS), None)


def _best_of(found: list[Any], value: Any, place: _Place) -> Any:
    """Choose among the values that the members of a union have made of the same JSON value."""
    classes = {type(each) for each in found if typed.kind_of(type(each)) not in (None, "namedtuple")}
    if len(classes) > 1:
        names = " and ".join(sorted(cls.__qualname__ for cls in classes))
        raise _Misfit(place, f"{_quote(value)} is ambiguous, because it fits {names}")
    return max(found, key=lambda each: (type(each) in classes, typed.needs_note(type(each)), each != value))


def _most_helpful(misfits: list[_Misfit], value: Any, place: _Place) -> _Misfit:
    """Return the error for a value that fits no member of a union: that of the member which got furthest."""
    deepest = max(misfits, key=lambda misfit: (len(misfit.path), bool(misfit.expected)))
    if len(deepest.path) > len(place.path):
        return deepest
    expected = ", or ".join(dict.fromkeys(misfit.expected for misfit in misfits))
    return next((misfit for misfit in misfits if not misfit.expected), _Misfit(place, expected=expected, value=value))


def _check_type(value: Any, cls: type, expected: str, place: _Place) -> None:
    if not isinstance(value, cls):
        raise _Misfit(place, expected=expected, value=value)


def _check_known(value: dict[str, Any], cls: type, names: Mapping[str, Any], place: _Place) -> None:
    for name in value:
        if name not in names:
            raise _Misfit(place, f"{cls.__qualname__} has no field {_quote(name)}; it has {', '.join(names)}")


def _check_hashes(items: list[Any], place: _Place) -> list[Any]:
    try:
        collisions = len(items) - len(set(map(hash, items)))
    except TypeError as error:
        raise _Misfit(place, f"the items of a set and the keys of an object must be hashable ({error})") from None
    if collisions > MAX_COLLISIONS:
        raise _Misfit(place, f"more than {MAX_COLLISIONS:,} items are duplicates or have the same hash; remove them")
    return items


def _create(cls: Any, values: dict[str, Any], place: _Place) -> Any:
    try:
        return cls(**values)
    except Exception as error:  # noqa: BLE001 - `__post_init__` is user code
        raise _rejected(cls, error, place) from None


def _alias_of(cls: Any, name: str) -> str:
    """Return the key under which pydantic expects a field."""
    alias = cls.model_fields[name].validation_alias if cls.model_config.get("validate_by_alias", True) else None
    return next((each for each in getattr(alias, "choices", [alias]) if isinstance(each, str)), name)


def _validate(cls: Any, value: Any, place: _Place) -> Any:
    from pydantic import ValidationError  # an optional dependency, which is installed if there is such a model

    try:
        return cls.model_validate(value, strict=False)
    except ValidationError as error:
        first = error.errors()[0]
        for part in first["loc"]:
            place = place.at(f"[{part}]" if isinstance(part, int) else key_path(part))
        is_quotable = isinstance(first["input"], (str, int, float))
        raise _Misfit(place, first["msg"][:300] + (f" (got {_quote(first['input'])})" if is_quotable else "")) from None
    except Exception as error:  # noqa: BLE001 - validators are user code
        raise _rejected(cls, error, place) from None


def _rejected(cls: type, error: Exception, place: _Place) -> _Misfit:
    return _Misfit(place, f"{cls.__qualname__} rejects these fields: {type(error).__name__}: {error!s:.300}")
