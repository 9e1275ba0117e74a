"""Renders JSON as a collapsible tree. Large values are truncated and shown with their size."""

from __future__ import annotations

import json
from collections.abc import Iterable
from itertools import islice
from typing import Any

from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString, mark_safe
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.text import grouped, visible

#: The maximum number of values in a tree, items in a list or object, levels, and characters in a string and a key.
MAX_VALUES, MAX_ITEMS, MAX_DEPTH, MAX_STRING_LENGTH, MAX_KEY_LENGTH = 500, 100, 12, 300, 100
#: How many levels start expanded, provided that they have at most this many items.
OPEN_LEVELS, OPEN_ITEMS = 2, 20


class _Number(str):
    """A number in its original notation. Python would round it, or refuse it if it is too long."""

    __slots__ = ()


def parse(text: str) -> Any:
    """Parse JSON, but keep the notation of numbers.

    Raises:
        ValueError: it is invalid, or nested too deeply for Python.
    """
    try:
        return json.loads(text, parse_int=_Number, parse_float=_Number, parse_constant=_Number)
    except RecursionError as error:
        raise ValueError("too deep") from error


def render_tree(value: Any) -> SafeString:
    """Render a value returned by `parse()` as HTML."""
    if _is_branch(value):
        return _render_children(value, 0, MAX_VALUES)
    return format_html('<ul class="dhara-json"><li>{}</li></ul>', _render_leaf(value))


def _is_branch(value: Any) -> bool:
    return isinstance(value, dict | list) and bool(value)


def _render_children(value: dict[str, Any] | list[Any], level: int, room: int) -> SafeString:
    """The content of a list or an object, with at most `room` values.

    The budget left after its direct items is divided evenly among nested lists and objects, so that a long one does not
    hide the others.
    """
    pairs: Iterable[tuple[Any, Any]] = value.items() if isinstance(value, dict) else enumerate(value)
    shown = list(islice(pairs, min(MAX_ITEMS, room)))
    branches = sum(_is_branch(inner) for _, inner in shown)
    share = (room - len(shown)) // max(branches, 1)
    rows = [(_render_item(key, inner, level, share),) for key, inner in shown]
    if rest := len(value) - len(rows):
        more = ngettext("%(count)s more", "%(count)s more", rest) % {"count": grouped(rest)}
        rows.append((format_html('<li class="dhara-quiet">… {}</li>', more),))
    return format_html('<ul class="dhara-json">{}</ul>', format_html_join("", "{}", rows))


def _render_item(key: Any, value: Any, level: int, room: int) -> SafeString:
    shown = format_html('<bdi class="dhara-key">{}</bdi>', _truncate(str(key), MAX_KEY_LENGTH))
    if not _is_branch(value):
        return format_html("<li>{} {}</li>", shown, _render_leaf(value))
    if level >= MAX_DEPTH or room <= 0:
        return format_html('<li>{} <span class="dhara-quiet">{} …</span></li>', shown, _describe_size(value))
    is_open = level < OPEN_LEVELS - 1 and len(value) <= OPEN_ITEMS
    return format_html(
        '<li><details{}><summary>{} <span class="dhara-quiet">{}</span></summary>{}</details></li>',
        mark_safe(" open") if is_open else "",
        shown,
        _describe_size(value),
        _render_children(value, level + 1, room),
    )


def _render_leaf(value: Any) -> SafeString:
    match value:
        case _Number():
            return format_html('<span class="dhara-number">{}</span>', _truncate(value, MAX_STRING_LENGTH))
        case str():
            return _render_string(value)
        case dict() | list():
            return format_html('<span class="dhara-quiet">{}</span>', "{}" if isinstance(value, dict) else "[]")
        case _:
            return format_html('<span class="dhara-word">{}</span>', json.dumps(value))


def _render_string(value: str) -> SafeString:
    shown = format_html('<bdi class="dhara-string">"{}"</bdi>', _truncate(value, MAX_STRING_LENGTH))
    if len(value) <= MAX_STRING_LENGTH:
        return shown
    size = _("text of %s characters") % grouped(len(value))
    return format_html('{} <span class="dhara-quiet">{}</span>', shown, size)


def _describe_size(value: dict[str, Any] | list[Any]) -> str:
    count = len(value)
    if isinstance(value, dict):
        size = ngettext("object with %(count)s key", "object with %(count)s keys", count)
    else:
        size = ngettext("list of %(count)s item", "list of %(count)s items", count)
    return size % {"count": grouped(count)}


def _truncate(text: str, length: int) -> str:
    return visible(text if len(text) <= length else text[:length] + "…")
