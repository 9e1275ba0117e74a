"""Takes a stored list apart into its values, and joins values into a list. Their types are kept without any class."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute
from django_dhara.encoding import notes
from django_dhara.encoding.annotations import Annotation
from django_dhara.encoding.notes import Note
from django_dhara.encoding.restore import restore
from django_dhara.encoding.stored_options import LEFT_OUT, with_option_sql
from django_dhara.errors import InstanceMissing


class Value(NamedTuple):
    """An item of a list as plain JSON, with a type note that needs nothing from the list's own."""

    plain: Any
    note: Note


def comparable(plain: Any, note: Note) -> list[Any]:
    """Return JSON that is equal for equal values of the same types, whatever the order of their keys."""
    return [plain, notes.outline(note), "tuple" in notes.parts_of(note)]  # an outline treats a tuple as a list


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


_RECORD_LEFT_OUT = f"""/* dhara:left_out */
UPDATE dhara_task SET metadata = {with_option_sql("metadata", LEFT_OUT, "%(number)s::int")}
WHERE id = %(id)s AND lease = %(lease)s AND state = 'RUNNING'"""


def record_left_out(execute: Execute, task: UUID, lease: int, number: int) -> None:
    """Store how many values are missing, so that a later run can tell whether its list is the same."""
    execute(_RECORD_LEFT_OUT, {"id": task, "lease": lease, "number": number})
