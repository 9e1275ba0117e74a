"""Converts plain JSON arguments to the types in a function's annotations.

This opt-in conversion is for callers that cannot pass Python objects, such as API requests and forms. The converted
values are then encoded like those of any other call.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from dataclasses import MISSING
from typing import Any

from django_dhara.encoding import notes, payload, typed
from django_dhara.encoding.annotations import Annotation, FunctionAnnotations, annotations_of
from django_dhara.encoding.json_reader import convert_value
from django_dhara.encoding.jsonb import key_path
from django_dhara.encoding.restore import restore
from django_dhara.errors import PayloadError


class InvalidArguments(PayloadError):
    """Several arguments cannot be converted. The message is that of the first error."""

    def __init__(self, errors: Sequence[PayloadError]) -> None:
        super().__init__(str(errors[0]))
        self.errors = errors


def from_json(
    task: Any,
    args: Sequence[Any],
    kwargs: Mapping[str, Any],
    *,
    max_bytes: int,
    previous: payload.Encoded | None = None,
) -> tuple[list[Any], dict[str, Any]]:
    """Convert the arguments to the types in the function's annotations. Arguments without one are left unchanged.

    Args:
        max_bytes: the maximum size of the arguments as JSON text.
        previous: the stored call of this function that the arguments replace, if someone is editing one. An argument
            that has not changed keeps its types, even those that the annotations do not determine.

    Raises:
        PayloadError: a value does not match its annotation. The message starts with its path, such as
            `kwargs.lines[2].price`. If several arguments do not match, the error is an `InvalidArguments`.
    """
    encoded_call, annotations = payload.encode(args, kwargs, max_bytes=max_bytes), annotations_of(task)
    values: dict[Any, Any] = dict([*enumerate(encoded_call.args), *encoded_call.kwargs.items()])
    errors = []
    for argument, value in values.items():
        try:
            values[argument] = _convert_argument(argument, value, annotations, previous)
        except PayloadError as error:
            errors.append(error)
    if errors:
        raise errors[0] if len(errors) == 1 else InvalidArguments(errors)
    return [values.pop(position) for position in range(len(encoded_call.args))], values


def _convert_argument(
    argument: int | str, value: Any, annotations: FunctionAnnotations, previous: payload.Encoded | None
) -> Any:
    if value is None and argument in annotations.optional:
        return None
    root = f"args[{argument}]" if isinstance(argument, int) else f"kwargs{key_path(argument)}"
    stored_value, note = _find_previous(argument, annotations, previous)
    if note:
        return convert_edited(value, stored_value, note, annotations[argument], root)
    if stored_value is not MISSING and _are_identical(value, stored_value):
        return value
    return convert_value(value, annotations[argument], root, is_stored=False)  # encoding the call checks that


def _find_previous(
    argument: int | str, annotations: FunctionAnnotations, previous: payload.Encoded | None
) -> typed.Converted:
    """Return a parameter's previously stored value and type note, whether it was passed by position or by name."""
    if previous is None or previous.types is None:
        return MISSING, None
    stored_values: dict[Any, Any] = {**dict(enumerate(previous.args)), **previous.kwargs}
    found: dict[Any, Any] = {**dict(enumerate(previous.types.args)), **previous.types.kwargs}
    alternative_keys = (
        key for key in found if type(key) is not type(argument) and annotations[key] is annotations[argument]
    )
    key = argument if argument in stored_values else next(alternative_keys, None)
    return stored_values.get(key, MISSING), found.get(key)


def convert_edited(
    value: Any, stored_value: Any, note: notes.Note, annotation: Annotation, root: str, *, is_hidden: bool = False
) -> Any:
    """Convert an edited argument. Raise PayloadError if the annotation is too vague to preserve the stored types.

    Args:
        is_hidden: the answer must not depend on whether the value equals the stored one, which would confirm a guess.
    """
    try:
        previous_value = restore(stored_value, note, annotation, load=False)
    except PayloadError:  # the function has changed since the call was stored, so use its current annotation
        return convert_value(value, annotation, root)
    if not is_hidden and _are_identical(value, stored_value):
        return previous_value
    try:
        converted_previous = convert_value(stored_value, annotation, root)
    except PayloadError:  # the stored value does not match the annotation
        return convert_value(value, annotation, root)
    _, new_note = typed.convert(converted_previous, annotation, root)
    # When comparing the old and new values, allow harmless differences: a list that becomes a tuple, or equal times
    # with different time zone names.
    is_equal = converted_previous == previous_value and _classes_in(new_note) >= _classes_in(note)
    if notes.outline(new_note) != notes.outline(note) and not is_equal:
        raise PayloadError(
            f"{root}: the current value has types that the annotation of {annotation.label} does not determine, so a "
            "new value would lose them; make the annotation more specific, or pass the new value from Python"
        )
    return convert_value(value, annotation, root)


def _classes_in(note: notes.Note) -> set[str]:
    """Comparing values is not enough, because a proxy's instance equals its model's, and a `QueryDict` a dict."""
    containers = {part for part in notes.parts_of(note) if part in notes.CONTAINERS}
    return containers | {label for label, _ in notes.models_in(note)}


def _are_identical(first: Any, second: Any) -> bool:
    """Compare two JSON values. Unlike `==`, this distinguishes 1 from true."""
    return json.dumps(first, sort_keys=True) == json.dumps(second, sort_keys=True)
