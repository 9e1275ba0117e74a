"""Notices that a deploy has changed a class, so that a stored value would now mean something else.

A value's type note has one *record* for each of its classes:

    an enum            [whether members equal their values, {value as JSON: member's name}]
    another class      {field: its annotation as text}
"""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from enum import Enum, Flag
from inspect import formatannotation
from typing import Any

from django.db.models import Choices

from django_dhara.encoding.annotations import Annotation, UnresolvedAnnotation
from django_dhara.encoding.hints import fits
from django_dhara.errors import PayloadError

#: The class attribute that lists the fields whose stored values may be ignored.
DROPPED_FIELDS = "dhara_dropped_fields"
_NO_CONTEXT = Annotation("a class")


def member_key(plain: Any) -> str:
    return json.dumps(plain, sort_keys=True)


def member_name(member: Enum) -> str:
    """Return the name of a member. That of a combination of flags does not depend on whether it has its own name."""
    return "|".join(sorted(str(flag.name) for flag in member)) if isinstance(member, Flag) else member.name


def check_member(member: Enum, value: object, name: str) -> None:
    """Check that the member which has the stored value now is the one that was called `name`."""
    cls = type(member)
    # Rows of the project's own tables refer to a choice by its value, so that is what it means.
    is_renamed_choice = isinstance(member, Choices) and name not in cls.__members__ and member.value == value
    if not (member_name(member) == name or cls.__members__.get(name) is member or is_renamed_choice):
        raise PayloadError(
            f"It was {cls.__qualname__}.{name}, but its value now stands for {member_name(member)}. Give each member "
            "its old value again. If you have renamed one, keep the old name as an alias."
        )


def describe_fields(cls: type, names: Collection[str]) -> dict[str, str]:
    return {name: _describe_field(cls, name) for name in names}


def _describe_field(cls: type, name: str) -> str:
    annotation = _NO_CONTEXT.of_field(cls, name)
    with suppress(UnresolvedAnnotation):
        return formatannotation(annotation.value)
    return " ".join([each.__name__ for each in annotation.known_classes])


def check_not_removed(cls: type, stored: Collection[str], names: Collection[str]) -> None:
    """Check that the class still has each stored field, or declares that it has dropped it."""
    for name in stored:
        if name not in names and name not in _dropped_fields(cls):
            raise PayloadError(
                f"{cls.__qualname__} no longer has the field {name!r}. If you have renamed it, keep the old field "
                f"until its tasks have run. If its value is not needed, add `{DROPPED_FIELDS}: ClassVar = [{name!r}]` "
                "to the class."
            )


def _dropped_fields(cls: type) -> Collection[str]:
    names = getattr(cls, DROPPED_FIELDS, ())
    return [names] if isinstance(names, str) else names


def changed_fields(cls: type, record: Mapping[str, str]) -> list[str]:
    """Return the fields whose annotations differ from the recorded ones."""
    return [name for name, classes in record.items() if _describe_field(cls, name) != classes]


def check_type(value: Any, annotation: Annotation) -> None:
    """Check a field whose annotation has changed. A wider type, such as `int | None` for `int`, still fits."""
    with suppress(UnresolvedAnnotation):
        if not fits(value, annotation.value, annotation):
            raise PayloadError(
                f"The type of {annotation.label} has changed, and no longer allows its {type(value).__name__}. Keep "
                "the old type in the annotation until its tasks have run."
            )
