"""Keeps the untouched parts of an argument as they are when someone edits it as JSON.

A form shows a dataclass or a pydantic model as it is after validation, and validates it again when it comes back. A
validator that turns euros into cents would then change a field that nobody has touched. The JSON also lacks the names
of time zones and the order of keys, and does not say which lists were tuples, or which fields of a pydantic model were
set.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import fields, is_dataclass
from datetime import datetime
from typing import Any, TypeAlias

from django.db.models import Model

from django_dhara.encoding import typed
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.classes import kind_of
from django_dhara.encoding.notes import jsonb_position
from django_dhara.encoding.typed import to_plain
from django_dhara.errors import PayloadError

#: The keys and indexes that lead to a scalar, and the scalar as JSON.
_Leaf: TypeAlias = tuple[tuple[str | int, ...], str]


def keep_details(new: Any, old: Any) -> Any:
    """Return the edited value `new` with the details of `old` that JSON cannot show. `new` may be changed in place."""
    if isinstance(new, datetime) and isinstance(old, datetime):
        return _keep_zone(new, old)
    if isinstance(new, Model) and type(new) is type(old):
        new._state.db = old._state.db  # noqa: SLF001 - another key means another row of the same database
    elif isinstance(new, dict) and isinstance(old, dict):
        return _keep_entries(new, old)
    elif isinstance(new, list | tuple | set | frozenset) and isinstance(old, list | tuple | set | frozenset):
        cls = tuple if type(old) is tuple and type(new) is list else type(new)
        return getattr(new, "_make", cls)(_keep_items([*new], [*old]))
    elif type(new) is type(old) and kind_of(type(new)) in ("dataclass", "pydantic"):
        names = [field.name for field in fields(new)] if is_dataclass(new) else type(new).model_fields
        for name in (name for name in names if hasattr(new, name) and hasattr(old, name)):
            object.__setattr__(new, name, keep_details(getattr(new, name), getattr(old, name)))
            if name not in getattr(old, "model_fields_set", names) and getattr(new, name) == getattr(old, name):
                new.model_fields_set.discard(name)
    return new


def _keep_zone(new: datetime, old: datetime) -> datetime:
    has_lost_zone = new.tzinfo is not None and hasattr(old.tzinfo, "key") and not hasattr(new.tzinfo, "key")
    with suppress(OverflowError):  # the year 9999 has no room for another offset
        if has_lost_zone and (in_zone := new.astimezone(old.tzinfo)).utcoffset() == new.utcoffset():
            return in_zone
    return new


def _keep_entries(new: dict[Any, Any], old: dict[Any, Any]) -> dict[Any, Any]:
    """Forms show keys in jsonb's order. Unless someone has changed that, the old order applies, and new keys follow."""
    common = [key for key in new if key in old]
    is_as_shown = common == sorted(common, key=lambda key: jsonb_position(str(to_plain(key))))
    keys = [*filter(new.__contains__, old), *(key for key in new if key not in old)] if is_as_shown else new
    return {key: keep_details(new[key], old[key]) if key in old else new[key] for key in keys}


def _keep_items(new: list[Any], old: list[Any]) -> list[Any]:
    """Return the new items with the details of the old ones, which may have moved.

    Items that look the same belong together. The others are paired in order, unless some were added or removed.
    """
    unpaired: dict[str, deque[int]] = defaultdict(deque)
    for index, item in enumerate(old):
        unpaired[json.dumps(to_plain(item), default=repr)].append(index)
    alike = (unpaired[json.dumps(to_plain(item), default=repr)] for item in new)
    partners = {index: indexes.popleft() for index, indexes in enumerate(alike) if indexes}
    if len(new) == len(old):
        rest = sorted(index for indexes in unpaired.values() for index in indexes)
        partners |= dict(zip([index for index in range(len(new)) if index not in partners], rest, strict=True))
    return [keep_details(item, old[partners[n]]) if n in partners else item for n, item in enumerate(new)]


def find_converted_twice(
    given: Any, converted: Any, stored: Any, shown: Any, convert: Callable[[Any], Any], annotation: Annotation
) -> list[str]:
    """Return the names of the fields that were given as they were shown, and that conversion has changed.

    A field that is computed from others does not count, because converting the stored value leaves it as it is.
    """
    results = dict(_leaves(typed.convert(converted, annotation, "value")[0]))
    changed = [(path, text) for path, text in _leaves(given) if results.get(path) != text]
    try:
        stable = {*_leaves(typed.convert(convert(stored), annotation, "value")[0])} if changed else set()
    except PayloadError:  # a converted value may be out of range
        stable = set()
    # Items may have moved, so indexes are left out. A path that the result lacks has an alias in it.
    unstable = {(_name(path), text) for path, text in {*_leaves(stored)} & {*_leaves(shown)} - stable}
    named = {(_name(path), text) for path, text in changed if path in results}
    aliased = {text for path, text in changed if path not in results}
    # If a field has only values that it had before, it was given as it was before its first conversion.
    before, after = (Counter((_name(path), text) for path, text in each) for each in (_leaves(stored), results.items()))
    differing = {name for name, _ in after - before}
    return sorted(differing & {name for name, text in unstable if (name, text) in named or text in aliased})


def _leaves(plain: Any, path: tuple[str | int, ...] = ()) -> Iterator[_Leaf]:
    if isinstance(plain, dict | list):
        for key, item in plain.items() if isinstance(plain, dict) else enumerate(plain):
            yield from _leaves(item, (*path, key))
    else:
        yield path, json.dumps(plain, default=repr)


def _name(path: tuple[str | int, ...]) -> str:
    return next((key for key in reversed(path) if isinstance(key, str)), "value")
