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

from django_dhara.admin.text import format_number, truncate, visible_lines, with_note

#: Limits on a tree: the total number of values, the items per list or object, the nesting depth, and the length of
#: strings and keys.
MAX_VALUES, MAX_ITEMS, MAX_DEPTH, MAX_STRING_LENGTH, MAX_KEY_LENGTH = 500, 100, 12, 300, 100
#: The first `OPEN_LEVELS` levels start out expanded, except for lists and objects with more than `OPEN_ITEMS` items.
OPEN_LEVELS, OPEN_ITEMS = 2, 20
#: The number of characters that are shown if the whole value is a string with line breaks, such as a command's output.
MAX_LINES_LENGTH = 20_000


class _Number(str):
    """A JSON number that is kept as a string, because Python might round the value or reject it as too long."""

    __slots__ = ()


def parse(text: str) -> Any:
    """Parse JSON, keeping numbers exactly as they were written.

    Raises:
        ValueError: the JSON is invalid, or is nested too deeply for Python.
    """
    try:
        return json.loads(text, parse_int=_Number, parse_float=_Number, parse_constant=_Number)
    except RecursionError as error:
        raise ValueError("The JSON is nested too deeply.") from error


def render_tree(value: Any) -> SafeString:
    """Render a value returned by `parse()` as HTML."""
    if _is_branch(value):
        return _render_children(value, 0, MAX_VALUES)
    if isinstance(value, str) and "\n" in value:
        shown = value if len(value) <= MAX_LINES_LENGTH else value[:MAX_LINES_LENGTH] + "…"
        lines = visible_lines(shown.replace("\r\n", "\n"))
        return format_html('<pre class="dhara-code dhara-lines" tabindex="0">{}</pre>', lines)
    return format_html('<ul class="dhara-json"><li>{}</li></ul>', _render_leaf(value))


def _is_branch(value: Any) -> bool:
    return isinstance(value, dict | list) and bool(value)


def _render_children(value: dict[str, Any] | list[Any], level: int, budget: int) -> SafeString:
    """Render the items of a list or object, showing at most `budget` values in total.

    Each direct child uses one unit of the budget. The rest of the budget is divided evenly among the nested lists and
    objects, so that one large child cannot crowd out the others.
    """
    pairs: Iterable[tuple[Any, Any]] = value.items() if isinstance(value, dict) else enumerate(value)
    items = list(islice(pairs, min(MAX_ITEMS, budget)))
    branches = sum(_is_branch(child) for _, child in items)
    child_budget = (budget - len(items)) // max(branches, 1)
    rows = [(_render_item(key, child, level, child_budget),) for key, child in items]
    if omitted_count := len(value) - len(rows):
        omitted_text = ngettext("%(count)s more", "%(count)s more", omitted_count) % {
            "count": format_number(omitted_count)
        }
        rows.append((format_html('<li class="dhara-quiet">… {}</li>', omitted_text),))
    return format_html('<ul class="dhara-json">{}</ul>', format_html_join("", "{}", rows))


def _render_item(key: Any, value: Any, level: int, budget: int) -> SafeString:
    key_html = format_html('<bdi class="dhara-key">{}</bdi>', truncate(str(key), MAX_KEY_LENGTH))
    if not _is_branch(value):
        return format_html("<li>{} {}</li>", key_html, _render_leaf(value))
    if level >= MAX_DEPTH or budget <= 0:
        return format_html('<li>{} <span class="dhara-quiet">{} …</span></li>', key_html, _describe_size(value))
    is_open = level < OPEN_LEVELS - 1 and len(value) <= OPEN_ITEMS
    return format_html(
        '<li><details{}><summary>{} <span class="dhara-quiet">{}</span></summary>{}</details></li>',
        mark_safe(" open") if is_open else "",
        key_html,
        _describe_size(value),
        _render_children(value, level + 1, budget),
    )


def _render_leaf(value: Any) -> SafeString:
    match value:
        case _Number():
            return format_html('<span class="dhara-number">{}</span>', truncate(value, MAX_STRING_LENGTH))
        case str():
            html = format_html('<bdi class="dhara-string">"{}"</bdi>', truncate(value, MAX_STRING_LENGTH))
            is_cut = len(value) > MAX_STRING_LENGTH
            return with_note(html, _("text of %s characters") % format_number(len(value))) if is_cut else html
        case dict() | list():
            return format_html('<span class="dhara-quiet">{}</span>', "{}" if isinstance(value, dict) else "[]")
        case _:
            return format_html('<span class="dhara-word">{}</span>', json.dumps(value))


def _describe_size(value: dict[str, Any] | list[Any]) -> str:
    count = len(value)
    if isinstance(value, dict):
        size = ngettext("object with %(count)s key", "object with %(count)s keys", count)
    else:
        size = ngettext("list of %(count)s item", "list of %(count)s items", count)
    return size % {"count": format_number(count)}
