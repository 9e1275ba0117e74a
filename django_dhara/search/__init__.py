"""Search for tasks, with a limited number of rows read per request.

    language.py    parses and formats the search language, and reports errors in a search
    times.py       parses the times in a search: 2h, 2026-11-30, 14:00
    conditions.py  converts search terms to query filters
    sources.py     chooses the index to read
    results.py     pages, counts and scans of all matches

The admin and the API use this package. It never imports task functions.
"""

from django_dhara.search.language import (
    FIELDS,
    TEXT,
    Field,
    Problem,
    Search,
    SearchError,
    Term,
    Value,
    parse,
    suggest_term,
)
from django_dhara.search.results import MAX_COUNTED, CursorError, MatchCount, Page, ScanExtent, count, page, walk
from django_dhara.search.times import parse_duration_seconds, parse_iso_time

__all__ = [
    "FIELDS",
    "MAX_COUNTED",
    "TEXT",
    "CursorError",
    "Field",
    "MatchCount",
    "Page",
    "Problem",
    "ScanExtent",
    "Search",
    "SearchError",
    "Term",
    "Value",
    "count",
    "page",
    "parse",
    "parse_duration_seconds",
    "parse_iso_time",
    "suggest_term",
    "walk",
]
