"""Tells whether a value has the type of an annotation."""

from __future__ import annotations

import re
from collections.abc import Iterable
from itertools import cycle
from types import UnionType
from typing import Any, Literal, Union, get_args, get_origin

from django_dhara.compat import get_annotations
from django_dhara.encoding.annotations import Annotation, UnresolvedAnnotation


def fits(value: Any, hint: Any, annotation: Annotation) -> bool:
    """Whether a value has the type of the hint, as far as that can be told. Your own classes are not looked into."""
    cls, hints = get_origin(hint) or hint, get_args(hint)
    if cls in (Union, UnionType):
        return any(fits(value, member, annotation) for member in hints)
    if cls is Literal:
        return value in hints
    try:
        return all(fits(*pair, annotation) for pair in _hinted_parts(value, cls, hints, annotation))
    except LookupError:
        return False
    except (TypeError, UnresolvedAnnotation):  # the hint does not support isinstance(), as with Any
        return True


def _hinted_parts(value: Any, cls: Any, hints: tuple[Any, ...], annotation: Annotation) -> Iterable[tuple[Any, Any]]:
    """Return the parts of a container, each with its hint. Raise LookupError if the value itself does not fit."""
    if hasattr(cls, "__required_keys__"):
        keys = required_keys(cls)
        if not isinstance(value, dict):
            raise LookupError
        return [(value[key], annotation.of_field(cls, key).value) for key in keys if keys[key] or key in value]
    is_sequence = hints and cls in (list, tuple)  # converting one into the other could lose the types of its items
    if not isinstance(value, (list, tuple) if is_sequence else (int, float) if cls is float else cls):
        raise LookupError
    if isinstance(value, dict):
        return (pair for item in value.items() for pair in zip(item, hints, strict=False))
    item_hints = hints if cls is tuple and ... not in hints else cycle(hints[:1])
    return zip(value, item_hints, strict=False) if isinstance(value, list | tuple | set | frozenset) else ()


def required_keys(cls: Any) -> dict[str, bool]:
    """Return for each key of a TypedDict whether it is required."""
    required = {}
    for name, source in get_annotations(cls).items():
        marker = re.search(r"\b(Not)?Required\[", str(source))  # `__required_keys__` ignores string annotations
        required[name] = not marker[1] if marker else name in cls.__required_keys__
    return required
