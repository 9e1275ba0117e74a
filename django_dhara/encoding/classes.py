"""The kinds of classes that can be stored, and how their instances are rebuilt from their fields."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import MISSING, fields, is_dataclass
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import lru_cache
from typing import Any
from uuid import UUID

from django.db.models import Model

from django_dhara.compat import DjangoTask, TaskResult, signature
from django_dhara.encoding.annotations import Annotation, is_named_tuple
from django_dhara.errors import PayloadError


def _find_kind(cls: type) -> str | None:
    """Return the first item of the type note for instances of the class, or None if it needs no annotation."""
    if issubclass(cls, Enum):
        return "enum"
    if issubclass(cls, Model):
        return "model"
    if is_dataclass(cls):
        return None if issubclass(cls, (DjangoTask, TaskResult)) else "dataclass"  # type: ignore[misc]
    if is_named_tuple(cls):
        return "namedtuple"
    return "pydantic" if hasattr(cls, "model_construct") and hasattr(cls, "model_fields") else None


kind_of: Callable[[Any], str | None] = lru_cache(maxsize=1000)(_find_kind)


def needs_note(cls: type) -> bool:
    """Return whether instances of this class are non-JSON values that can be restored with a type note."""
    is_builtin = issubclass(cls, (UUID, date, time, timedelta, Decimal, set, frozenset))
    return is_builtin or kind_of(cls) not in (None, "namedtuple")


def has_typed_class(annotation: Annotation) -> bool:
    """Return whether the annotation, or a field of one of its named tuples, includes a non-JSON type."""
    return _has_typed_class(annotation, annotation.known_classes, ())


@lru_cache(maxsize=1000)
def _has_typed_class(annotation: Annotation, classes: tuple[Any, ...], seen: tuple[type, ...]) -> bool:
    return any(map(needs_note, classes)) or any(
        _has_typed_class(field, field.known_classes, (*seen, cls))
        for cls in classes
        if is_named_tuple(cls) and cls not in seen
        for field in (annotation.of_field(cls, name) for name in cls._fields)
    )


def classes_of_kind(kind: str, annotation: Annotation) -> list[Any]:
    """Return the annotation's classes of one kind. If there are none, an undefined name raises UnresolvedAnnotation."""
    known = [cls for cls in annotation.known_classes if kind_of(cls) == kind]
    return known or [cls for cls in annotation.classes if kind_of(cls) == kind]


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


def create_dataclass(cls: Any, values: dict[str, Any]) -> Any:
    if _is_created_from_fields(cls):
        names = [field.name for field in fields(cls) if field.init and field.name in values]
        instance = cls(**{field: _shallow_copy(values[field]) for field in names})
    else:
        instance, values = cls.__new__(cls), _with_defaults(cls, values)
    # Overwrite any changes made by `__post_init__`. It already ran on these values before the task was enqueued.
    for field, value in values.items():
        object.__setattr__(instance, field, value)
    return instance


def create_pydantic(cls: Any, values: dict[str, Any], fields_set: set[str]) -> Any:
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
    return value.copy() if getattr(type(value), "stands_for", type(value)) in (list, dict, set) else value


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


def _pydantic_default(info: Any, values: dict[str, Any]) -> Any:
    if getattr(info, "default_factory_takes_validated_data", False):  # new in pydantic 2.10
        return info.default_factory(values)
    return info.get_default(call_default_factory=True)


def _missing_field(cls: type, name: str) -> PayloadError:
    return PayloadError(f"{cls.__qualname__}.{name} is missing. Give new fields a default.")


def other_attributes(instance: Any, names: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes that an instance has beside the fields `names`. A `cached_property` is computed again."""
    attributes = getattr(instance, "__dict__", {})
    private = getattr(instance, "__pydantic_private__", None) or {}
    if attributes.keys() <= names.keys():
        return private
    others = (name for name in attributes.keys() - names.keys() if not name.startswith("__"))
    own = {name: attributes[name] for name in others if not hasattr(getattr(type(instance), name, None), "__get__")}
    return own | private
