"""Turns the filters of a request into a search, like those behind the admin's lists and bulk changes."""

from __future__ import annotations

from base64 import urlsafe_b64decode, urlsafe_b64encode
from collections.abc import Iterator, Sequence
from typing import NamedTuple
from uuid import UUID

from django_dhara import search
from django_dhara.api import decision, scope
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import Listing, Selection
from django_dhara.search import Search, Term, Value


class Page(NamedTuple):
    """A page of a list, and the cursor of the next page, which is None on the last page."""

    ids: Sequence[UUID]
    next: str | None


def build_search(query: Listing | Selection, status: str | None, backend: str, caller: Caller) -> Search | None:
    """Build the search for a request's filters, within the caller's queues. Returns None if nothing can match.

    Raises:
        Problem: the search is too long to store.
    """
    queues: tuple[str, ...] = caller.queues
    if query.queue is not None:
        if not decision.allows(caller, query.queue):
            return None
        queues = (query.queue,)
    asked = Search(tuple(_search_terms(query, status, backend, queues)))
    try:
        return search.parse(str(asked))
    except search.SearchError as error:
        raise Problem("invalid", f"These filters are too long for a search: {error}") from None


def _search_terms(
    query: Listing | Selection, status: str | None, backend: str, queues: tuple[str, ...]
) -> Iterator[Term]:
    yield _exact_term("backend", backend)
    if queues:
        yield _exact_term("queue", *queues)
    if query.type is not None:
        yield _exact_term("function", query.type)
    if query.retrying is not None:
        yield Term("is", (Value("retrying"),), negated=not query.retrying)
    if status is not None:
        yield Term("state", (Value(status.lower()),))
    if query.created_after is not None:
        yield _exact_term("after", query.created_after.isoformat())
    if query.created_before is not None:
        yield _exact_term("before", query.created_before.isoformat())


def _exact_term(field: str, *texts: str) -> Term:
    """A term that matches exactly these texts."""
    return Term(field, tuple(Value(text, exact=True) for text in texts))


def page(alias: str, asked: Search | None, *, limit: int, cursor: str | None, offset: int) -> Page:
    """A page of a list.

    Raises:
        Problem: the cursor is not valid for this list, or the offset exceeds what one call searches.
        TooSlow: the search takes too long.
    """
    if asked is None:
        return Page([], None)
    try:
        with scope.time_limited_transaction(alias):
            found = search.page(alias, asked, cursor=decode_cursor(cursor), size=offset + limit)
    except search.CursorError:
        raise Problem("invalid", "This cursor is not valid for this list.", field="cursor") from None
    if found.older and len(found.ids) < offset:
        raise Problem("invalid", "The offset is too large for one request. Follow `next` instead.", field="offset")
    return Page(found.ids[offset:], encode_cursor(found.older) if found.older else None)


def encode_cursor(cursor: str) -> str:
    """Encode a cursor so that it needs no escaping in a URL."""
    return urlsafe_b64encode(cursor.encode()).decode().rstrip("=")


def decode_cursor(cursor: str | None) -> str:
    """The text of a cursor; empty for the first page.

    Raises:
        CursorError: the cursor did not come from `encode_cursor`.
    """
    if cursor is None:
        return ""
    try:
        text = urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)).decode() or "-"
    except ValueError as error:
        raise search.CursorError(cursor) from error
    if "\0" in text:
        raise search.CursorError(cursor)
    return text
