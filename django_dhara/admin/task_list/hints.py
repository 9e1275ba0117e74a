"""Suggests an alternative when a search has no results, by fixing misspelled names and adding missing field names.

The suggestion is shown as a link. The suggested search does not run unless the user clicks the link.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from difflib import get_close_matches

from django_dhara.admin.task_list.filters import FilterNames
from django_dhara.search import FIELDS, TEXT, Search, SearchError, Term, Value, parse
from django_dhara.search.language import PAYLOAD
from django_dhara.search.state_words import suggest_term
from django_dhara.tasks import parameters

#: The minimum similarity, from 0 to 1, for a name to be suggested.
MIN_SIMILARITY = 0.7
#: The search fields whose values can be corrected using the names in `FilterNames`.
_NAME_FIELDS = ("function", "error", "queue", "worker")


def suggest_search(asked: Search, known: FilterNames) -> Search | None:
    """Return a corrected version of the search, or None if there is nothing to suggest."""
    suggestion = _suggest_argument(asked) or Search(tuple(_suggest_term(term, known) for term in asked.terms))
    return suggestion if suggestion != asked else None


def _suggest_argument(asked: Search) -> Search | None:
    """Suggest `payload.order_id:26` for "order 26", if some function has such a parameter."""
    words = asked.of(TEXT)
    if len(words) != 2 or not asked.reads_arguments:
        return None
    name, value = words[0].values[0].text.lower(), words[1].values[0].text
    names = sorted((each for each in parameters.all_names() if name in (each, *each.split("_"))), key=len)
    if not names:
        return None
    # If several parameters fit, such as `order` and `order_id`, the bare value finds the tasks of all of them.
    return asked.replaced(TEXT).replaced(TEXT if names[1:] else PAYLOAD + names[0], Value.of(value))


def _suggest_term(term: Term, existing_names: FilterNames) -> Term:
    if term.field == TEXT:
        return _suggest_for_word(term, existing_names)
    if term.field.startswith(PAYLOAD) and (name := term.field.removeprefix(PAYLOAD)) in FIELDS:
        # `state=dead` means an argument if some function has a parameter of that name.
        with suppress(SearchError):
            return parse(str(replace(term, field=name))).terms[0]
    if term.field not in _NAME_FIELDS:
        return term
    names = _candidate_names(term.field, existing_names)
    return replace(term, values=tuple(_closest_value(value, names) for value in term.values))


def _suggest_for_word(term: Term, existing_names: FilterNames) -> Term:
    """Suggest a replacement for a search word that has no field name.

    For example, suggest `state:dead` for `dead` or `state=dead`. Otherwise, suggest a similar function name.
    """
    [value] = term.values
    field, separator, field_value = value.text.partition("=")
    text = suggest_term(value.text) or (f"{field}:{field_value}" if separator and field in FIELDS else "")
    if text and not value.exact:
        try:
            [parsed_term] = parse(text).terms
        except (SearchError, ValueError):
            return term
        return replace(parsed_term, negated=term.negated)
    return replace(term, values=(_closest_value(value, _candidate_names("function", existing_names)),))


def _candidate_names(field: str, known: FilterNames) -> list[str]:
    """Return the existing names. Users can also search for just the last part of a dotted path."""
    names: list[str] = getattr(known, field)
    return names + [name.rpartition(".")[2] for name in names if field in ("function", "error") and "." in name]


def _closest_value(value: Value, names: list[str]) -> Value:
    if value.exact or "*" in value.text or any(value.text in name for name in names):
        return value
    matches = get_close_matches(value.text, names, 1, MIN_SIMILARITY)
    return Value.of(matches[0]) if matches else value
