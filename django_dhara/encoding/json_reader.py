"""Converts one JSON value to the types of its annotation, for `from_json.py`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping
from collections.abc import Set as AbstractSet
from contextlib import suppress
from dataclasses import MISSING, fields
from functools import lru_cache
from types import UnionType
from typing import Any, ForwardRef, Literal, LiteralString, NamedTuple, Self, TypeVar, Union, get_args, get_origin

from django.apps import apps

from django_dhara.encoding import spellings, typed
from django_dhara.encoding.annotations import Annotation, UnresolvedAnnotation, underlying_types
from django_dhara.encoding.classes import has_typed_class, kind_of, needs_note, pydantic_fields
from django_dhara.encoding.hints import required_keys
from django_dhara.encoding.jsonb import Refused, key_path, storable
from django_dhara.encoding.user_text import UnclearText
from django_dhara.errors import PayloadError, PayloadTooLarge

#: The limits for one argument: the maximum number of values to examine, and the maximum nesting depth of annotated
#: values.
MAX_STEPS, MAX_DEPTH = 200_000, 50
#: The maximum number of hash collisions among the items of a set or the keys of an object. Without a limit, crafted
#: collisions would take quadratic time.
MAX_COLLISIONS = 1000
#: The maximum number of characters of a value to quote in an error message.
MAX_QUOTED = 60
_NOT_JSON = "cannot be given as JSON"


def convert_value(value: Any, annotation: Annotation, root: str, *, is_stored: bool = True) -> Any:
    """Convert one JSON value, or raise PayloadError. `root` names the value in error messages."""
    try:
        converted = _Reader(annotation).read(value, annotation.value, _Location(annotation))
    except _Mismatch as mismatch:
        refusal = Refused(mismatch.reason)
        refusal.pieces = [*reversed(mismatch.path)]
        raise refusal.under(root) from None
    except Refused as refusal:
        raise refusal.under(root) from None
    except (UnresolvedAnnotation, RecursionError) as error:
        raise PayloadError(f"{root}: {error}") from error
    if converted is not value and is_stored:
        typed.convert(converted, annotation, root)  # raises an error if the value could not be stored
    return converted


class _Location(NamedTuple):
    """The position of a value within an argument, and the settings for converting that value."""

    #: The annotation of the enclosing parameter or field. Forward references are resolved in its module.
    annotation: Annotation
    path: tuple[str, ...] = ()
    #: If True, a value is accepted only in the exact format in which Dhara would store it.
    exact: bool = False

    def at(self, segment: str, annotation: Annotation | None = None) -> _Location:
        return _Location(annotation or self.annotation, (*self.path, segment), self.exact)


class _Mismatch(Exception):
    """Raised when a value does not match its annotation. For a union, the next member is then tried."""

    def __init__(self, location: _Location, problem: str = "", *, expected: str = "", value: Any = None) -> None:
        self.path, self.expected, self._problem, self._value = location.path, expected, problem, value

    @property
    def reason(self) -> str:
        return storable(self._problem or f"expected {self.expected}, not {_quote(self._value)}")


def _quote(value: Any) -> str:
    text = json.dumps(value, ensure_ascii=False)
    return text if len(text) <= MAX_QUOTED else f"{text[:MAX_QUOTED]}…"


class _Reader:
    """Converts one argument. In this class, `hint` is an evaluated annotation or a part of one."""

    def __init__(self, annotation: Annotation) -> None:
        self._root, self._steps = annotation, 0
        self._definitions: dict[Any, Any] = {}
        self._scalars: dict[Any, spellings.Scalar | None] = {}
        #: Caches the result of converting each list or object to each union. Without this cache, nested unions would
        #: take exponential time.
        self._unions: dict[tuple[Any, ...], tuple[Any, Any]] = {}

    def read(self, value: Any, hint: Any, location: _Location) -> Any:
        self._steps += 1
        if self._steps > MAX_STEPS:
            raise Refused("there are too many values to convert; pass a reference to the data", PayloadTooLarge)
        if len(location.path) > MAX_DEPTH:
            raise Refused(f"the value is nested more than {MAX_DEPTH} levels deep; flatten it")
        hint = self._resolve(hint, location)
        if hint is Any or hint is object:
            return value
        if scalar := self._find_scalar(hint):
            try:
                return scalar.read(value, location.exact)
            except UnclearText as error:
                raise _Mismatch(location, str(error)) from None
            except Exception:  # noqa: BLE001 - each parser and each model field has its own exceptions
                raise _Mismatch(location, expected=scalar.expected, value=value) from None
        return self._find_method(hint, location)(value, hint, location)

    def _resolve(self, hint: Any, location: _Location) -> Any:
        """Resolve an alias, a NewType, a type variable or a forward reference to its underlying type."""
        if isinstance(hint, type):
            return hint
        if hint is Self and location.annotation.owner:
            return location.annotation.owner
        key = (hint, location.annotation)
        if key not in self._definitions:
            source = _definition_of(hint, location.annotation.label)
            self._definitions[key] = (
                hint if source is MISSING else self._resolve(location.annotation.evaluate(source), location)
            )
        return self._definitions[key]

    def _find_scalar(self, hint: Any) -> spellings.Scalar | None:
        if hint not in self._scalars:
            # Bytes are stored as Base64 only if the annotation also has a type that JSON lacks.
            is_text = hint is bytes and not has_typed_class(self._root)
            self._scalars[hint] = spellings.TEXT_AS_BYTES if is_text else _scalar_for(hint)
        return self._scalars[hint]

    def _find_method(self, hint: Any, location: _Location) -> Callable[[Any, Any, _Location], Any]:
        cls = get_origin(hint) or hint
        if cls in (Union, UnionType):
            return self._read_union
        if isinstance(cls, type):
            kind = "typeddict" if hasattr(cls, "__required_keys__") else kind_of(cls)
            kind = kind or next((name for base, name in _CONTAINERS if issubclass(cls, base)), None)
            if kind:
                method: Callable[[Any, Any, _Location], Any] = getattr(self, f"_read_{kind}")
                return method
        raise _Mismatch(location, f"{getattr(cls, '__qualname__', cls)} {_NOT_JSON}")

    # ---------------------------------------------------------------------------------------------------------- unions

    def _read_union(self, value: Any, hint: Any, location: _Location) -> Any:
        if not isinstance(value, (list, dict)):
            return self._choose_member(value, hint, location)
        key = (id(value), hint, location.exact)
        # The cache is keyed by `id(value)`. It keeps a reference to the value, so that Python cannot reuse the id.
        if key not in self._unions:
            try:
                self._unions[key] = value, self._choose_member(value, hint, location)
            except _Mismatch as mismatch:
                self._unions[key] = value, mismatch
        if isinstance(result := self._unions[key][1], _Mismatch):
            raise result
        return result

    def _choose_member(self, value: Any, hint: Any, location: _Location) -> Any:
        """Convert a value to a member of a union. Prefer exact matches and, among those, non-JSON types."""
        members = [self._resolve(member, location) for member in get_args(hint)]
        if value is None and type(None) in members:
            return None
        members = [member for member in members if member is not type(None)]
        if len(members) == 1:
            return self.read(value, members[0], location)
        for exact in dict.fromkeys((True, location.exact)):
            candidates, mismatches = [], []
            for member in members:
                try:
                    candidates.append(self.read(value, member, _Location(location.annotation, location.path, exact)))
                except _Mismatch as mismatch:
                    mismatches.append(mismatch)
            if candidates:
                return _best_of(candidates, value, location)
        raise _most_helpful_error(mismatches, value, location)

    # ------------------------------------------------------------------------------------------------------ containers

    def _read_list(self, value: Any, hint: Any, location: _Location) -> list[Any]:
        _check_type(value, list, "a list", location)
        item_hint = next(iter(get_args(hint)), Any)
        return [self.read(item, item_hint, location.at(f"[{index}]")) for index, item in enumerate(value)]

    def _read_set(self, value: Any, hint: Any, location: _Location) -> AbstractSet[Any]:
        items = _check_hashes(self._read_list(value, hint, location), location)
        return frozenset(items) if issubclass(get_origin(hint) or hint, frozenset) else set(items)

    def _read_tuple(self, value: Any, hint: Any, location: _Location) -> tuple[Any, ...]:
        hints = get_args(hint)
        if not hints or hints[-1] is ...:
            return tuple(self._read_list(value, hint, location))
        if not isinstance(value, list) or len(value) != len(hints):
            raise _Mismatch(location, expected=f"a list of length {len(hints)}", value=value)
        return tuple(self.read(item, hints[index], location.at(f"[{index}]")) for index, item in enumerate(value))

    def _read_dict(self, value: Any, hint: Any, location: _Location) -> dict[Any, Any]:
        _check_type(value, dict, "an object", location)
        key_hint, item_hint = (*get_args(hint), Any, Any)[:2]
        keys = _check_hashes([self._read_key(key, key_hint, location.at(key_path(key))) for key in value], location)
        items = [self.read(item, item_hint, location.at(key_path(key))) for key, item in value.items()]
        if len(converted := dict(zip(keys, items, strict=True))) < len(value):
            raise _Mismatch(location, "two keys convert to the same value; remove one of them")
        return converted

    def _read_key(self, key: str, hint: Any, location: _Location) -> Any:
        """Convert a key of a JSON object. Keys that are not strings are given as JSON text, such as "[1,2]"."""
        try:
            return self.read(key, hint, location)
        except _Mismatch:
            with suppress(ValueError, _Mismatch):
                return self.read(json.loads(key), hint, location)
            raise

    # --------------------------------------------------------------------------------------------------------- classes

    def _read_dataclass(self, value: Any, hint: Any, location: _Location) -> Any:
        cls = get_origin(hint) or hint
        required, initialized = _dataclass_fields(cls)
        values = self._read_fields(value, hint, required, location)
        arguments = {name: values[name] for name in initialized if name in values}
        try:
            return cls(**arguments)
        except Exception as error:  # noqa: BLE001 - `__post_init__` is user code
            raise _rejection_error(cls, error, location) from None

    def _read_namedtuple(self, value: Any, hint: Any, location: _Location) -> Any:
        cls = get_origin(hint) or hint
        if isinstance(value, list) and len(value) <= len(cls._fields):
            value = dict(zip(cls._fields, value, strict=False))
        required = {name: name not in cls._field_defaults for name in cls._fields}
        return cls(**self._read_fields(value, hint, required, location))

    def _read_typeddict(self, value: Any, hint: Any, location: _Location) -> dict[str, Any]:
        return self._read_fields(value, hint, required_keys(get_origin(hint) or hint), location)

    def _read_fields(self, value: Any, hint: Any, required: dict[str, bool], location: _Location) -> dict[str, Any]:
        cls = get_origin(hint) or hint
        _check_type(value, dict, f"an object with the fields of {cls.__qualname__}", location)
        _check_known(value, cls, required, location)
        for name, is_required in required.items():
            if is_required and name not in value:
                raise _Mismatch(location.at(key_path(name)), f"this field of {cls.__qualname__} is required")
        values = {}
        for name, item in value.items():
            field = self._root.of_field(cls, name)
            field_hint = field.value if hint is cls else _substitute(field.value, hint)
            try:
                values[name] = self.read(item, field_hint, location.at(key_path(name), field))
            except _Mismatch as mismatch:
                if not (pydantic_fields(cls) and mismatch.reason.endswith(_NOT_JSON)):
                    raise
                values[name] = item  # pydantic converts its own types, such as URLs
        return values

    def _read_pydantic(self, value: Any, cls: Any, location: _Location) -> Any:
        """Let pydantic validate the value. A field may be given by its name or by its alias."""
        is_root = getattr(cls, "__pydantic_root_model__", False)
        if is_root and not (isinstance(value, dict) and value.keys() == {"root"}):
            value = {"root": value}
        _check_type(value, dict, f"an object with the fields of {cls.__qualname__}", location)
        aliases = {name: _alias_of(cls, name) for name in cls.model_fields}
        names = {alias: name for name, alias in aliases.items()} | {name: name for name in aliases}
        if location.exact and cls.model_config.get("extra") != "allow":
            _check_known(value, cls, names, location)
        values = {key: item for key, item in value.items() if key not in names}
        for key in value.keys() & names.keys():
            field, item = self._root.of_field(cls, names[key]), value[key]
            if any(map(kind_of, field.classes)):  # pydantic cannot convert primary keys or enum member names
                with suppress(_Mismatch):  # a validator may accept the value; if not, pydantic reports the error
                    item = self.read(item, field.value, location.at(key_path(key), field))
            values[aliases[names[key]]] = item
        return _validate(cls, values["root"] if is_root else values, location)

    def _read_model(self, value: Any, cls: type, location: _Location) -> Any:
        """Reject an abstract model. Concrete models are parsed as primary keys and never reach this method."""
        raise _Mismatch(location, f"{cls.__qualname__} is abstract; annotate a concrete model instead")


#: Maps each container base class to the suffix of its `_read_*` method. The first matching class is used.
_CONTAINERS: tuple[tuple[type, str], ...] = (
    (Mapping, "dict"),
    (tuple, "tuple"),
    (AbstractSet, "set"),
    (Iterable, "list"),
)


@lru_cache(maxsize=1000)
def _dataclass_fields(cls: Any) -> tuple[dict[str, bool], list[str]]:
    """Return whether each field is required, and the names that `__init__()` takes."""
    required = {each.name: each.init and each.default is each.default_factory is MISSING for each in fields(cls)}
    return required, [each.name for each in fields(cls) if each.init]


def _definition_of(hint: Any, label: str) -> Any:
    """Return the annotation that a hint refers to, or MISSING if the hint is already fully resolved."""
    alias = get_origin(hint) or hint
    if type(alias).__name__ == "TypeAliasType":
        return _substitute(underlying_types(alias, label)[0], hint)
    if isinstance(hint, TypeVar):
        return Union[underlying_types(hint, label) or Any]  # noqa: UP007
    if isinstance(hint, ForwardRef):
        return hint.__forward_arg__
    if isinstance(hint, str) or hint is None:
        return hint
    return str if hint is LiteralString else getattr(hint, "__supertype__", MISSING)


def _substitute(hint: Any, generic: Any) -> Any:
    """Replace the type variables in `hint` with the arguments of `generic`, such as `Page[UUID]`."""
    type_arguments = dict(zip(getattr(get_origin(generic), "__parameters__", ()), get_args(generic), strict=False))
    if isinstance(hint, TypeVar):
        return type_arguments.get(hint, hint)
    variables = getattr(hint, "__parameters__", ()) if type_arguments and get_origin(hint) else ()
    return hint[tuple(type_arguments.get(variable, variable) for variable in variables)] if variables else hint


def _scalar_for(hint: Any) -> spellings.Scalar | None:
    if get_origin(hint) is Literal:
        return spellings.choice_of(get_args(hint))
    if not isinstance(hint, type):
        return None
    cls: Any = hint
    kind = kind_of(cls)
    if kind == "enum":
        return spellings.member_of(cls)
    if kind == "model":
        is_concrete = hasattr(cls, "_meta") and not cls._meta.abstract
        models = [cls] if is_concrete else [m for m in apps.get_models() if issubclass(m, cls) and not m._meta.proxy]  # noqa: SLF001
        return spellings.instance_of(models[0]) if len(models) == 1 else None
    return next((spellings.SCALARS[base] for base in cls.__mro__ if base in spellings.SCALARS), None)


def _best_of(candidates: list[Any], value: Any, location: _Location) -> Any:
    """Choose the best result when one JSON value can be converted to several members of a union."""
    classes = {type(candidate) for candidate in candidates if kind_of(type(candidate)) not in (None, "namedtuple")}
    if len(classes) > 1:
        names = " and ".join(sorted(cls.__qualname__ for cls in classes))
        raise _Mismatch(location, f"{_quote(value)} is ambiguous, because it matches {names}")
    return max(
        candidates,
        key=lambda candidate: (type(candidate) in classes, needs_note(type(candidate)), candidate != value),
    )


def _most_helpful_error(mismatches: list[_Mismatch], value: Any, location: _Location) -> _Mismatch:
    """Return the error for a value that matches no member of a union. The most deeply nested error is preferred."""
    deepest = max(mismatches, key=lambda mismatch: (len(mismatch.path), bool(mismatch.expected)))
    if len(deepest.path) > len(location.path):
        return deepest
    expected = ", or ".join(dict.fromkeys(mismatch.expected for mismatch in mismatches))
    return next(
        (mismatch for mismatch in mismatches if not mismatch.expected),
        _Mismatch(location, expected=expected, value=value),
    )


def _check_type(value: Any, cls: type, expected: str, location: _Location) -> None:
    if not isinstance(value, cls):
        raise _Mismatch(location, expected=expected, value=value)


def _check_known(value: dict[str, Any], cls: type, names: Mapping[str, Any], location: _Location) -> None:
    for name in value:
        if name not in names:
            raise _Mismatch(
                location, f"{cls.__qualname__} has no field {_quote(name)}; its fields are {', '.join(names)}"
            )


def _check_hashes(items: list[Any], location: _Location) -> list[Any]:
    try:
        collisions = len(items) - len(set(map(hash, items)))
    except TypeError as error:
        raise _Mismatch(location, f"the items of a set and the keys of an object must be hashable ({error})") from None
    if collisions > MAX_COLLISIONS:
        raise _Mismatch(
            location, f"more than {MAX_COLLISIONS:,} items are duplicates or have the same hash; remove them"
        )
    return items


def _alias_of(cls: Any, name: str) -> str:
    """Return the key under which pydantic expects a field."""
    alias = cls.model_fields[name].validation_alias if cls.model_config.get("validate_by_alias", True) else None
    return next((choice for choice in getattr(alias, "choices", [alias]) if isinstance(choice, str)), name)


def _validate(cls: Any, value: Any, location: _Location) -> Any:
    # pydantic is optional, but it must be installed if a pydantic model exists.
    from pydantic import ValidationError

    try:
        return cls.model_validate(value, strict=False)
    except ValidationError as error:
        first_error = error.errors()[0]
        for part in first_error["loc"]:
            location = location.at(f"[{part}]" if isinstance(part, int) else key_path(part))
        is_quotable = isinstance(first_error["input"], (str, int, float))
        raise _Mismatch(
            location, first_error["msg"][:300] + (f" (got {_quote(first_error['input'])})" if is_quotable else "")
        ) from None
    except Exception as error:  # noqa: BLE001 - validators are user code
        raise _rejection_error(cls, error, location) from None


def _rejection_error(cls: type, error: Exception, location: _Location) -> _Mismatch:
    return _Mismatch(location, f"{cls.__qualname__} rejects these fields: {type(error).__name__}: {error!s:.300}")
