"""Preserves two things that PostgreSQL's `jsonb` loses: the order of dict keys, and the type of large floats.

The stored value stays plain JSON, so that searches and limits can read it. The lost information is kept
in a separate list, called the "note". For each dict with more than one key, the note holds the positions of the keys.
For each large number, it holds 1 if the number was a float. An entry of 0 means that there is nothing to restore.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Any

#: Table format 3 has floats at or above this threshold in a form that is read back as an integer.
_LARGE_NUMBER = 1e16


def build_note(value: Any) -> list[Any]:
    """Return the data needed to restore a JSON value's key order and large floats, or [] if `jsonb` preserves both."""
    entries = list(_iter_note_entries(value))
    while entries and not entries[-1]:
        entries.pop()
    return entries


def may_need_note(stored: Any) -> bool:
    """Return whether `jsonb` may have changed the value, that is, if it contains a large number or a multi-key dict."""
    return next(_iter_note_entries(stored), None) is not None


def _iter_note_entries(value: Any) -> Iterator[Any]:
    if _has_json_keys(value):
        keys = _jsonb_key_order(value)
        if len(keys) > 1:
            positions = {key: index for index, key in enumerate(keys)}
            yield 0 if keys == list(value) else [positions[key] for key in value]
        value = [value[key] for key in keys]
    if isinstance(value, list):
        for item in value:
            yield from _iter_note_entries(item)
    elif _is_large(value):
        yield int(isinstance(value, float))


def apply_note(stored: Any, note: Any) -> Any:
    """Restore the key order and large floats of the value that was passed to `build_note`.

    Entries in the note that do not match the stored value are skipped, because the value may have been edited after the
    note was built.
    """
    return _apply_entries(stored, iter(note)) if note and isinstance(note, list) else stored


def _apply_entries(value: Any, entries: Iterator[Any]) -> Any:
    if _has_json_keys(value):
        keys = _jsonb_key_order(value)
        positions: Any = next(entries, 0) if len(keys) > 1 else 0
        items = {key: _apply_entries(value[key], entries) for key in keys}
        with suppress(TypeError):
            if positions and sorted(positions) == list(range(len(keys))):
                return {keys[index]: items[keys[index]] for index in positions}
        return {key: items[key] for key in value}
    if isinstance(value, list):
        return [_apply_entries(item, entries) for item in value]
    if _is_large(value) and next(entries, 0) == 1:
        with suppress(OverflowError):
            return float(value)
    return value


def in_jsonb_order(value: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a dict with its keys in the order that `jsonb` uses."""
    return {key: value[key] for key in _jsonb_key_order(value)}


def _jsonb_key_order(value: dict[str, Any]) -> list[str]:
    """Sort the keys as `jsonb` does: by length first, and then bytewise."""
    return sorted(value, key=lambda key: (len(str(key).encode(errors="replace")), str(key)))


def _has_json_keys(value: object) -> bool:
    """Return whether this is a dict with simple keys. An argument with a type note can have other keys, too."""
    return isinstance(value, dict) and all(isinstance(key, str | int) for key in value)


def _is_large(value: object) -> bool:
    return isinstance(value, (int, float)) and abs(value) >= _LARGE_NUMBER
