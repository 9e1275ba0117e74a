"""Copies the arguments of a call that is encoded later, so that its caller can go on changing them."""

from __future__ import annotations

from collections import UserDict, UserList, deque
from contextlib import suppress
from copy import copy
from dataclasses import fields
from typing import Any

from django.db.models import Model
from django.utils.datastructures import MultiValueDict

from django_dhara.encoding.annotations import is_named_tuple
from django_dhara.encoding.classes import kind_of
from django_dhara.encoding.jsonb import MAX_DEPTH, SCALARS


def snapshot(arguments: Any) -> Any:
    """Return `args` or `kwargs` with copies of its containers, dataclasses and pydantic models.

    `deepcopy()` would also copy model instances, which may still be saved, and the results of tasks.
    """
    for value in arguments.values() if type(arguments) is dict else arguments:
        if type(value) not in SCALARS and not issubclass(type(value), Model):
            return _copy(arguments, {}, MAX_DEPTH)
    return arguments


def _copy(value: Any, seen: dict[int, tuple[Any, Any]], depth: int) -> Any:
    """`seen` has each original and its copy. It keeps the original alive, so that its id is not used again."""
    if type(value) in SCALARS or not depth:
        return value
    if id(value) not in seen:
        seen[id(value)] = value, value
        with suppress(Exception):  # the value is read-only, or else unreadable, which enqueuing reports with its path
            seen[id(value)] = value, _copy_parts(value, seen, depth - 1)
    return seen[id(value)][1]


def _copy_parts(value: Any, seen: dict[int, tuple[Any, Any]], depth: int) -> Any:
    cls: Any = type(value)  # isinstance() would evaluate a lazy object
    if cls in (list, tuple) or is_named_tuple(cls):
        return getattr(cls, "_make", cls)([_copy(item, seen, depth) for item in value])
    if cls is dict:
        return {key: _copy(item, seen, depth) for key, item in value.items()}
    if (kind := kind_of(cls)) in ("dataclass", "pydantic"):
        names = cls.model_fields if kind == "pydantic" else [field.name for field in fields(cls)]
        parts, assign = [(name, getattr(value, name, None)) for name in names], object.__setattr__
    elif issubclass(cls, MultiValueDict):  # items() has only the last value of each key
        parts, assign = [*value.lists()], cls.setlist
    elif issubclass(cls, (dict, UserDict, list, UserList, deque)):
        parts, assign = [*(value.items() if hasattr(cls, "items") else enumerate(value))], cls.__setitem__
    else:
        return copy(value) if issubclass(cls, (set, bytearray)) else value
    result = copy(value)
    for key, item in parts:
        if (copied_item := _copy(item, seen, depth)) is not item:
            assign(result, key, copied_item)
    return result
