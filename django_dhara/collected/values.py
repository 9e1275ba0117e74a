"""Takes a stored list apart into its values, and joins values into a list. Their types are kept without any class."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from django_dhara.encoding import notes
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.notes import Note
from django_dhara.encoding.restore import restore
from django_dhara.errors import InstanceMissing


class Value(NamedTuple):
    """An item of a list as plain JSON, with a type note that needs nothing from the list's own."""

    plain: Any
    note: Note


def split_list(plain: list[Any], note: Note) -> list[Value]:
    match note:
        case ["classes", inner, records]:
            return [Value(item, own and ["classes", own, records]) for item, own in split_list(plain, inner)]
        case [_, shared]:
            return [Value(item, notes.note_at(shared, str(index))) for index, item in enumerate(plain)]
        case [_, *each]:
            return [*map(Value, plain, each)]
    return [Value(item, None) for item in plain]


def join_values(values: Sequence[Value]) -> tuple[list[Any], Note]:
    found = {index: value.note for index, value in enumerate(values) if value.note}
    return [value.plain for value in values], notes.for_list("list", found, len(values), may_shorten=False)


def restore_existing(values: Sequence[Value], annotation: Annotation) -> list[Any]:
    """Restore the values, except those that contain a deleted model instance."""
    try:
        return list(restore(*join_values(values), annotation, load=True))
    except InstanceMissing:
        if len(values) == 1:
            return []
    middle = len(values) // 2
    return restore_existing(values[:middle], annotation) + restore_existing(values[middle:], annotation)
