"""Encodes arguments and results as JSON. Non-JSON types are stored as `{"__type__": kind, "__value__": text}`."""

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
from django_dhara.encoding import typed
from django_dhara.errors import PayloadError, PayloadTypeError

KIND, VALUE = "__type__", "__value__"
#: Marks the result of a task that was replaced. The value is the replacement's id, or nested lists of ids.
REPLACED = "replaced"

#: Maps each type tag to its class, encoder and decoder. `datetime` comes first because it is a subclass of `date`.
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


def encode(value: Any, path: str) -> Any:
    """Return a copy of the value that contains only JSON types.

    Raises:
        PayloadError: the value cannot be encoded. The message includes the path to the invalid item, prefixed with
            `path`.
    """
    if value is None or type(value) is bool or (type(value) is int and value.bit_length() < 64):
        return value
    try:
        return json.loads(json.dumps(_encode_value(value, path)))
    except RecursionError:
        raise PayloadError(f"{path} contains itself, or is nested too deeply.") from None


def _encode_value(value: Any, path: str) -> Any:
    if value is None or issubclass(type(value), (str, int, float)):
        return value
    if isinstance(value, (list, tuple)):
        return [_encode_value(item, f"{path}[{index}]") for index, item in enumerate(value)]
    if isinstance(value, dict):
        items = {_validate_key(key, path): _encode_value(item, f"{path}[{key!r}]") for key, item in value.items()}
        return items if get_kind(items) is None else tag_value("dict", [items[KIND], items[VALUE]])
    return _encode_object(value, path)


def escape_tags(value: Any) -> Any:
    """Protect the dicts that `decode` would mistake for tagged values, and leave everything else as it is."""
    if isinstance(value, dict):
        items = {key: escape_tags(item) for key, item in value.items()}
        return items if get_kind(items) is None else tag_value("dict", [items[KIND], items[VALUE]])
    return [*map(escape_tags, value)] if isinstance(value, list) else value


def _validate_key(key: object, path: str) -> object:
    if key is None or isinstance(key, (str, int, float)):
        return key
    raise PayloadTypeError(f"{path} has the key {key!r}, which cannot be stored as JSON. Use str(key).")


def _encode_object(value: Any, path: str) -> Any:
    if isinstance(value, Promise):
        return str(value)
    if hasattr(value, "__json__"):
        return _encode_value(value.__json__(), path)
    for kind, (cls, to_text, _) in _KINDS.items():
        if isinstance(value, cls):
            return tag_value(kind, to_text(value))
    raise PayloadTypeError(
        f"{path} is a {type(value).__name__}, which cannot be stored as JSON. {REMEDIES['serializer']}"
    )


def decode(stored: Any, load_replaced: Callable[[Any], Any] = lambda ids: ids) -> Any:
    """Convert a stored value back to the value that was passed to `encode`.

    Args:
        load_replaced: called with the ids of replacement tasks; returns their results.
    """
    kind = get_kind(stored)
    if kind in _KINDS:
        return _KINDS[kind][2](stored[VALUE])
    if kind == REPLACED:
        return load_replaced(stored[VALUE])
    if kind == "dict":
        return tag_value(*decode(stored[VALUE], load_replaced))
    if isinstance(stored, dict):
        return {key: decode(item, load_replaced) for key, item in stored.items()}
    return [decode(item, load_replaced) for item in stored] if isinstance(stored, list) else stored


def comparable(value: Any) -> tuple[Any, str]:
    """Return a form for comparisons that also tells 1 from True, and sees time zones and the order of keys."""
    return value, repr(typed.to_plain(value))
