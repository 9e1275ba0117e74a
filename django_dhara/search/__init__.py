"""Searches for tasks while limiting the number of rows that each request reads.

    language.py    parses and formats the search language, and reports errors in a search
    state_words.py the values of `state:` and `is:`, and their synonyms
    times.py       parses the times in a search: 2h, 2026-11-30, 14:00
    conditions.py  converts search terms to query filters
    sources.py     chooses the index to read
    results.py     paginates, counts and iterates over the matching tasks

This package is used by the admin and the API. It imports the modules that declare tasks, to learn the names of
their parameters, but it still works if one of them cannot be imported.
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.search.language import FIELDS, TEXT, Search, SearchError, Term, Value, parse, redact
    from django_dhara.search.results import MAX_COUNTED, CursorError, MatchCount, Page, ScanExtent, count, page, walk

__all__ = [
    "FIELDS",
    "MAX_COUNTED",
    "TEXT",
    "CursorError",
    "MatchCount",
    "Page",
    "ScanExtent",
    "Search",
    "SearchError",
    "Term",
    "Value",
    "count",
    "page",
    "parse",
    "redact",
    "walk",
]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(
        __name__,
        {
            "language": "FIELDS TEXT Search SearchError Term Value parse redact",
            "results": "MAX_COUNTED CursorError MatchCount Page ScanExtent count page walk",
        },
    )
