"""Parses single values, such as a date, an enum member or a primary key, from JSON input.

Each `read` function takes the JSON value and an `exact` flag, and raises an exception if the value is invalid. With
`exact=True`, it accepts only the format in which Dhara stores such a value. This mode is used to choose between the
members of a union.
"""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, Flag
from functools import lru_cache, reduce
from math import isfinite
from operator import or_
from typing import Any, NamedTuple
from uuid import UUID

from django.db import router
from django.db.models import Model
from django.utils import dateparse

from django_dhara.encoding import user_text
from django_dhara.encoding.jsonb import MAX_DIGITS
from django_dhara.encoding.restore import deferred_instance
from django_dhara.encoding.typed import to_plain
from django_dhara.encoding.user_text import MAX_TEXT

_BOOLEANS = {"true": True, "false": False, "1": True, "0": False}


class Scalar(NamedTuple):
    """Describes how to parse the values of one class from JSON."""

    #: A description of the valid values. It follows the word "expected" in error messages.
    expected: str
    read: Callable[[Any, bool], Any]


def _require(condition: object) -> None:
    if not condition:
        raise ValueError("the value is invalid")


def _text(value: Any, exact: bool = False, stored_form: str = "") -> str:
    """Check that the value is a short string, and strip it. If `exact` is true, it must also match `stored_form`."""
    _require(type(value) is str and len(value) <= MAX_TEXT and (not exact or re.match(stored_form, value)))
    return str(value).strip()


def _read_none(value: Any, exact: bool) -> None:
    _require(value is None)


def _read_str(value: Any, exact: bool) -> Any:
    _require(type(value) is str)
    return value


def _read_bool(value: Any, exact: bool) -> bool:
    if type(value) is bool:
        return value
    _require(not exact and type(value) in (str, int))
    return _BOOLEANS[_text(str(value)).lower()]


def _read_int(value: Any, exact: bool) -> int:
    if type(value) is int:
        return value
    _require(not exact)
    return int(Decimal(repr(value)) if type(value) is float and value.is_integer() else _text(value))


def _read_float(value: Any, exact: bool) -> float:
    _require(type(value) is float or not exact)
    number = float(value if type(value) in (int, float) else _text(value))
    _require(isfinite(number))
    return number


def _read_decimal(value: Any, exact: bool) -> Decimal:
    _require(type(value) is str or (type(value) in (int, float) and not exact))
    number = Decimal(str(value))
    _require(number.is_finite() and abs(number.adjusted()) <= MAX_DIGITS)
    return number


def _read_bytes(value: Any, exact: bool) -> bytes:
    return b64decode(_read_str(value, exact), validate=True)


def _read_timedelta(value: Any, exact: bool) -> timedelta:
    if type(value) in (int, float) and not exact:
        return timedelta(seconds=value)
    return user_text.read_duration(_text(value, exact, "-?P"))


def _from_text(expected: str, stored_form: str, parse: Callable[[str], Any]) -> Scalar:
    """Return the parser for a class whose values are always text. `parse` may return None for invalid text."""

    def read(value: Any, exact: bool) -> Any:
        parsed = parse(_text(value, exact, stored_form))
        _require(parsed is not None)
        return parsed

    return Scalar(expected, read)


SCALARS: dict[type, Scalar] = {
    type(None): Scalar("null", _read_none),
    str: Scalar("a string", _read_str),
    bool: Scalar("true or false", _read_bool),
    int: Scalar("an integer", _read_int),
    float: Scalar("a number", _read_float),
    bytes: Scalar("bytes in Base64", _read_bytes),
    Decimal: Scalar('a decimal number such as "9.90"', _read_decimal),
    UUID: _from_text("a UUID", r"\w{8}-", UUID),
    date: _from_text('a date such as "2030-01-31"', r"\d{4}-\d\d-\d\d$", dateparse.parse_date),
    time: _from_text('a time such as "08:30"', r"\d\d:\d\d", user_text.read_time),
    datetime: _from_text(
        'a date and time such as "2030-01-31T08:30:00Z"', r"\d{4}-\d\d-\d\d.\d\d:", user_text.read_iso_datetime
    ),
    timedelta: Scalar('a number of seconds or a duration such as "1h30m"', _read_timedelta),
}
TEXT_AS_BYTES = Scalar("a string", lambda value, exact: _read_str(value, exact).encode())


def choice_of(options: tuple[Any, ...]) -> Scalar:
    """Return a parser for a fixed set of values, such as those of a `Literal`. Enum members may be given by name."""
    options_by_json = {_to_json(to_plain(option)): option for option in reversed(options)}
    options_by_lowercase = {text.lower(): option for text, option in options_by_json.items()}
    options_by_lowercase |= {
        option.name.lower(): option for option in options if isinstance(option, Enum) and option.name
    }

    def read(value: Any, exact: bool) -> Any:
        text = _to_json(value)
        if exact or text in options_by_json:
            return options_by_json[text]
        name_matches = [option for option in options if isinstance(option, Enum) and option.name == value]
        return name_matches[0] if name_matches else options_by_lowercase[_text(value).lower()]

    labels = [*reversed(options_by_json)]
    return Scalar(f"one of {', '.join(labels[:10])}{', …' * (len(labels) > 10)}", read)


def _to_json(value: Any) -> str:
    return json.dumps(value, sort_keys=True, ensure_ascii=False, default=repr)


@lru_cache(maxsize=1000)
def member_of(cls: type[Enum]) -> Scalar:
    """Return a parser for an enum. Combined flags may be given as a number or as text, such as "READ|WRITE"."""
    choice = choice_of(tuple(cls.__members__.values()))

    def read_flags(value: Any, exact: bool) -> Any:
        if type(value) is int:
            return cls(value)
        return reduce(or_, (choice.read(name, exact) for name in _text(value).split("|")))

    return Scalar(choice.expected, read_flags) if issubclass(cls, Flag) else choice


def instance_of(cls: type[Model]) -> Scalar:
    """Return a parser for a primary key. It builds a model instance with all other fields deferred, without a query."""
    meta = cls._meta
    is_composite = len(meta.pk_fields) > 1

    def read(value: Any, exact: bool) -> Model:
        _require(isinstance(value, list) == is_composite)
        parts = value if is_composite else [value]
        _require(all(type(part) is str or (type(part) is int and abs(part) < 2**63) for part in parts))
        instance = deferred_instance(cls, value, router.db_for_write(cls))
        for field, part in zip(meta.pk_fields, parts, strict=True):
            key = getattr(instance, field.attname)
            # Require a string for a UUID key, because Django would also accept an integer such as 7.
            _require(key is not None and (type(part) is str or not isinstance(key, UUID)))
            _require(not exact or (type(key) is int) == (type(part) is int))
        return instance

    expected_parts = f" as [{', '.join(field.name for field in meta.pk_fields)}]" if is_composite else ""
    return Scalar(f"a primary key of {meta.label}{expected_parts}", read)
