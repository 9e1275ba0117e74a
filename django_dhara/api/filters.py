"""Converts the filters of a request to a `Search`. The admin uses the same class for its lists and bulk changes."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Iterator, Sequence
from uuid import UUID

from django_dhara import search
from django_dhara.api import decision, scope
from django_dhara.api.access import Caller
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import Selection, TaskListQuery
from django_dhara.search import Search, Term, Value
from django_dhara.tasks import registry


def build_search(query: TaskListQuery | Selection, status: str | None, backend: str, caller: Caller) -> Search | None:
    """Build a search from a request's filters, restricted to the caller's queues. Return None if nothing can match.

    Raises:
        Problem: the search is too long to store.
    """
    queues: tuple[str, ...] = caller.queues
    if query.queue is not None:
        queues = tuple(queue for queue in split_names(query.queue, "queue") if decision.allows(caller, queue))
        if not queues:
            return None
    task_search = Search(tuple(_search_terms(query, status, backend, queues)))
    try:
        return search.parse(str(task_search))
    except search.SearchError as error:
        raise Problem("invalid", f"The filters are too long: {error}") from None


def split_names(text: str, field: str) -> list[str]:
    """Return the queues or functions of a filter, or raise `Problem` if there are none."""
    if field == "type" and "," in text and registry.find(text):
        return [text]
    if names := [name.strip() for name in text.split(",") if name.strip()]:
        return names
    raise Problem("invalid", f"{field} must have at least one name, not {text!r}.", field=field)


def _search_terms(
    query: TaskListQuery | Selection, status: str | None, backend: str, queues: tuple[str, ...]
) -> Iterator[Term]:
    yield _exact_term("backend", backend)
    if queues:
        yield _exact_term("queue", *queues)
    if query.type is not None:
        yield _exact_term("function", *split_names(query.type, "type"))
    if query.retrying is not None:
        yield Term("is", (Value("retrying"),), negated=not query.retrying)
    if query.has_warnings is not None:
        yield Term("warning", (Value("any"),), negated=not query.has_warnings)
    if status is not None:
        yield Term("state", tuple(map(Value, status.lower().split(","))))
    if query.created_after is not None:
        yield _exact_term("after", query.created_after.isoformat())
    if query.created_before is not None:
        yield _exact_term("before", query.created_before.isoformat())


def _exact_term(field: str, *texts: str) -> Term:
    return Term(field, tuple(Value(text, exact=True) for text in texts))


def page(alias: str, asked: Search | None, query: TaskListQuery) -> tuple[Sequence[UUID], str | None]:
    """Return the ids on one page of a search, and the cursor of the next page. Without a search, the page is empty.

    Raises:
        CursorError: the cursor is not valid for this list.
        Problem: the offset is too large for a single request.
        TooSlow: the search takes too long.
    """
    if asked is None:
        return [], None
    with scope.time_limited_transaction(alias):
        result = search.page(alias, asked, cursor=decode_cursor(query.cursor), size=query.offset + query.limit)
    if result.older and len(result.ids) < query.offset:
        raise Problem(
            "invalid", "The offset is too large for one request. Use the `next` cursor instead.", field="offset"
        )
    return result.ids[query.offset :], encode_cursor(result.older) if result.older else None


def encode_cursor(cursor: str) -> str:
    """Encode a cursor so that it needs no escaping in a URL."""
    return urlsafe_b64encode(cursor.encode()).decode().rstrip("=")


def decode_cursor(cursor: str | None) -> str:
    """Decode a cursor. Return an empty string for the first page, which has no cursor.

    Raises:
        CursorError: the cursor was not created by `encode_cursor`.
    """
    if cursor is None:
        return ""
    try:
        text = b64decode(cursor + "=" * (-len(cursor) % 4), b"-_", validate=True).decode() or "-"
    except ValueError as error:
        raise search.CursorError(cursor) from error
    if "\0" in text:
        raise search.CursorError(cursor)
    return text
