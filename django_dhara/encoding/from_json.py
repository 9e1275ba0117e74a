"""Converts plain JSON arguments to the types that a function's annotations ask for.

This is for callers that cannot pass Python objects and have opted in, such as a request or a form. The values that it
returns are then encoded like those of any other call.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import MISSING
from typing import Any

from django_dhara.encoding import payload, typed
from django_dhara.encoding.annotations import Annotation, FunctionAnnotations, annotations_of
from django_dhara.encoding.json_reader import convert_value
from django_dhara.encoding.jsonb import Walk, key_path
from django_dhara.encoding.restore import restore
from django_dhara.errors import PayloadError


def from_json(
    task: Any,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    max_bytes: int,
    previous: payload.Encoded | None = None,
) -> tuple[list[Any], dict[str, Any]]:
    """Return the arguments with the types of the function's annotations. A value without an annotation is unchanged.

    Args:
        max_bytes: the largest size of the arguments as JSON text.
        previous: the stored call of this function that the arguments replace, if someone is editing one. An argument
            that has not changed keeps its types, even those that the annotations do not determine.

    Raises:
        PayloadError: a value does not fit. The message starts with its path, such as `kwargs.lines[2].price`.
    """
    given, annotations = payload.encode(args, kwargs, max_bytes=max_bytes), annotations_of(task)

    def convert(argument: int | str, value: Any) -> Any:
        root = f"args[{argument}]" if isinstance(argument, int) else f"kwargs{key_path(argument)}"
        stored, note = _find_previous(argument, annotations, previous)
        if note:
            return _convert_edited(value, stored, note, annotations[argument], root)
        if stored is not MISSING and _are_identical(value, stored):
            return value
        return convert_value(value, annotations[argument], root)

    converted_args = [convert(position, value) for position, value in enumerate(given.args)]
    return converted_args, {name: convert(name, value) for name, value in given.kwargs.items()}


def _find_previous(
    argument: int | str, annotations: FunctionAnnotations, previous: payload.Encoded | None
) -> typed.Converted:
    """Return the stored value and the note of the same parameter, whether that was passed by position or by name."""
    if previous is None or previous.types is None:
        return MISSING, None
    stored: dict[Any, Any] = {**dict(enumerate(previous.args)), **previous.kwargs}
    notes: dict[Any, Any] = {**dict(enumerate(previous.types.args)), **previous.types.kwargs}
    moved = (key for key in notes if type(key) is not type(argument) and annotations[key] is annotations[argument])
    key = argument if argument in stored else next(moved, None)
    return stored.get(key, MISSING), notes.get(key)


def _convert_edited(value: Any, stored: Any, note: typed.Note, annotation: Annotation, root: str) -> Any:
    """Convert a value that replaces a typed one. It must not lose its types because the annotation omits them."""
    try:
        before = restore(stored, note, annotation, load=False)
    except PayloadError:  # the function has changed, so only its annotation counts
        return convert_value(value, annotation, root)
    if _are_identical(value, stored):
        return before
    try:
        by_annotation = convert_value(stored, annotation, root)
    except PayloadError:  # the annotation asks for other types than the stored value has
        return convert_value(value, annotation, root)
    _, new_note = typed.convert(by_annotation, annotation, root, Walk(2**31)) or (None, None)
    # A list may become a tuple, and equal values can differ in the name of a time zone.
    if _with_lists(new_note) != _with_lists(note) and by_annotation != before:
        raise PayloadError(
            f"{root}: the current value has types that the annotation of {annotation.label} does not determine, so a "
            "new value would lose them; make the annotation more specific, or turn off the conversion"
        )
    return convert_value(value, annotation, root)


def _with_lists(note: typed.Note) -> str:
    return json.dumps(note, sort_keys=True).replace('["tuple"', '["list"')


def _are_identical(first: Any, second: Any) -> bool:
    """Compare two JSON values. Unlike `==`, this tells 1 from true."""
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)
