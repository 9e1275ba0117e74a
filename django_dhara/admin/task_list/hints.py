"""Suggestions for a search that has found nothing: similar names, and field names for plain words.

A suggestion is only a link. Its search does not run unless the user follows it.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from difflib import get_close_matches

from django_dhara.admin.task_list.filters import FilterNames
from django_dhara.search import FIELDS, TEXT, Search, SearchError, Term, Value, parse, suggest_term

#: How similar two names must be, from 0 to 1.
MIN_SIMILARITY = 0.7
#: `_NAMED` lists the fields in `FilterNames`. For fields in `_DOTTED`, the part after the last dot also matches.
_DOTTED, _NAMED = ("function", "error"), ("function", "error", "queue", "worker")


def suggest_search(asked: Search, known: FilterNames) -> Search | None:
    """Return a similar search that uses existing names, or None if there is nothing to suggest."""
    near = Search(tuple(_suggest_term(term, known) for term in asked.terms))
    return near if near != asked else None


def _suggest_term(term: Term, known: FilterNames) -> Term:
    if term.field == TEXT:
        return _suggest_for_word(term, known)
    if term.field not in _NAMED:
        return term
    names = [*_candidate_names(term.field, getattr(known, term.field))]
    return replace(term, values=tuple(_closest_value(value, names) for value in term.values))


def _suggest_for_word(term: Term, known: FilterNames) -> Term:
    """A term for a plain word: `state:dead` for `dead` or `state=dead`, or a similar function name."""
    [value] = term.values
    field, sign, given = value.text.partition("=")
    text = suggest_term(value.text) or (f"{field}:{given}" if sign and field in FIELDS else "")
    if text and not value.exact:
        try:
            [found] = parse(text).terms
        except (SearchError, ValueError):
            return term
        return replace(found, negated=term.negated)
    return replace(term, values=(_closest_value(value, [*_candidate_names("function", known.function)]),))


def _candidate_names(field: str, known: Iterable[str]) -> Iterator[str]:
    for name in known:
        yield name
        if field in _DOTTED and "." in name:
            yield name.rpartition(".")[2]


def _closest_value(value: Value, names: list[str]) -> Value:
    if value.exact or "*" in value.text or any(value.text in name for name in names):
        return value
    found = get_close_matches(value.text, names, 1, MIN_SIMILARITY)
    return Value.of(found[0]) if found else value
