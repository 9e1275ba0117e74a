"""Encodes arguments and results as JSON. Other types are stored as `{"__type__": kind, "__value__": text}`."""

from __future__ import annotations

import json
from base64 import b64decode, b64encode
from collections.abc import Callable
from datetime import date, datetime, time
from decimal import Decimal
from typing import Any
from uuid import UUID

from django.utils.functional import Promise

from django_dhara.contrib.celery._unmapped import REMEDIES
from django_dhara.errors import PayloadError, PayloadTypeError

KIND, VALUE = "__type__", "__value__"
#: Marks the result of a task that was replaced. The value is the replacement's id, or nested lists of ids.
REPLACED = "replaced"

#: The class of each kind, and how to write and read it. A datetime is also a date, so it comes first.
_KINDS: dict[str, tuple[type, Callable[[Any], str], Callable[[str], Any]]] = {
    "datetime": (datetime, datetime.isoformat, datetime.fromisoformat),
    "date": (date, date.isoformat, date.fromisoformat),
    "time": (time, time.isoformat, time.fromisoformat),
    "decimal": (Decimal, str, Decimal),
    "uuid": (UUID, str, UUID),
    "base64": (bytes, lambda value: b64encode(value).decode(), b64decode),
}


def tag_value(kind: str, value: Any) -> dict[str, Any]:
    return {KIND: kind, VALUE: value}


def get_kind(stored: Any) -> str | None:
    return str(stored[KIND]) if isinstance(stored, dict) and stored.keys() == {KIND, VALUE} else None


def encode(value: Any, place: str) -> Any:
    """A copy of the value that has only JSON's types.

    Raises:
        PayloadError: the value cannot be encoded. The message gives the path to the invalid part, starting at `place`.
    """
    try:
        return json.loads(json.dumps(_encode_value(value, place)))
    except RecursionError:
        raise PayloadError(f"{place} contains itself, or is nested too deeply.") from None


def _encode_value(value: Any, place: str) -> Any:
    if value is None or issubclass(type(value), (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        return [_encode_value(each, f"{place}[{index}]") for index, each in enumerate(value)]
    if isinstance(value, dict):
        items = {_validate_key(key, place): _encode_value(each, f"{place}[{key!r}]") for key, each in value.items()}
        return items if get_kind(items) is None else tag_value("dict", [items[KIND], items[VALUE]])
    return _encode_object(value, place)


def _validate_key(key: object, place: str) -> object:
    if key is None or isinstance(key, (str, int, float)):
        return key
    raise PayloadTypeError(f"{place} has the key {key!r}, which JSON cannot hold. Use str(key).")


def _encode_object(value: Any, place: str) -> Any:
    if isinstance(value, Promise):
        return str(value)
    if hasattr(value, "__json__"):
        return _encode_value(value.__json__(), place)
    for kind, (cls, write, _) in _KINDS.items():
        if isinstance(value, cls):
            return tag_value(kind, write(value))
    raise PayloadTypeError(f"{place} is a {type(value).__name__}, which JSON cannot hold. {REMEDIES['serializer']}")


def decode(stored: Any, replaced: Callable[[Any], Any] = lambda ids: ids) -> Any:
    """The value that `encode` was given.

    Args:
        replaced: called with the ids of replacement tasks; returns their results.
    """
    kind = get_kind(stored)
    if kind in _KINDS:
        return _KINDS[kind][2](stored[VALUE])
    if kind == REPLACED:
        return replaced(stored[VALUE])
    if kind == "dict":
        return tag_value(*decode(stored[VALUE], replaced))
    if isinstance(stored, dict):
        return {key: decode(each, replaced) for key, each in stored.items()}
    return [decode(each, replaced) for each in stored] if isinstance(stored, list) else stored
