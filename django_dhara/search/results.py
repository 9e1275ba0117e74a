"""Runs a search to return a page of tasks, a count, or the next batch of a full scan.

Each query reads at most one *window*, which is a fixed number of consecutive rows. Pages start at a cursor rather than
at an OFFSET, which would get slower with each page. If the window has too few matches to fill the page, the page is
marked as incomplete, and the next page starts where the window ended. As a result, every task can be reached without
reading the whole table at once.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

from django.core.exceptions import EmptyResultSet
from django.db import connections
from django.db.models import Count, Q, Window
from django.utils import timezone

from django_dhara.database.times import to_utc
from django_dhara.database.tuning import TooSlow, time_limit
from django_dhara.models import Task, TaskQuerySet
from django_dhara.search.conditions import conditions
from django_dhara.search.language import Search
from django_dhara.search.sources import (
    MAX_SMALL_SOURCE_ROWS,
    USE_INDEXES,
    Source,
    choose_source,
    remaining_terms,
    resolve_ids,
    time_from_id,
)
from django_dhara.search.state_words import Pending
from django_dhara.search.times import parse_iso_time

#: The window sizes: the maximum number of rows to read for a page. If a query times out because of large payloads, the
#: query is retried with the next smaller size.
WINDOWS = (20_000, 2_000, 200)
#: The time limit, in seconds, for each window size that is tried.
TIMEOUT_SECONDS = 1.0
#: Counting stops at this number of matches.
MAX_COUNTED = 10_000

_Key = tuple[Any, ...]
_Result = TypeVar("_Result")


class CursorError(ValueError):
    """Raised when a pagination cursor is not valid for this search."""


class ScanExtent(NamedTuple):
    """How much of the table a search has read."""

    #: Whether every row that could match was read.
    complete: bool
    #: The upper limit on the number of rows read.
    rows: int
    #: The oldest enqueue time that the scan reached (or finish time, if the list is sorted by it). None if unknown.
    until: datetime | None


@dataclass(frozen=True, slots=True)
class Page:
    """A page of matching tasks, newest first. A search for a single final state is sorted by finish time."""

    ids: Sequence[UUID]
    #: The cursors of the next page (`older`) and the previous page (`newer`). Empty if there is no such page.
    older: str
    newer: str
    #: How much of the table was scanned for this page.
    looked: ScanExtent
    #: The number of all matches, if finding the page has counted them anyway.
    total: int | None = None


class MatchCount(NamedTuple):
    """The number of tasks that match."""

    number: int
    #: Whether counting stopped early, in which case there may be more than `number` matches.
    more: bool
    #: The query planner's estimate of the total, or None if no reliable estimate is available or needed.
    estimate: int | None
    #: How much of the table was scanned for this count.
    looked: ScanExtent


class _Cursor(NamedTuple):
    """A position in the list, and the direction in which to read. An empty position is the start of the list."""

    position: _Key = ()
    is_newer: bool = False

    def __str__(self) -> str:
        parts = [to_utc(value).isoformat() if isinstance(value, datetime) else str(value) for value in self.position]
        return "~".join(["newer" if self.is_newer else "older", *parts])


def page(alias: str, search: Search, *, cursor: str = "", size: int = 100, now: datetime | None = None) -> Page:
    """Return a page of at most `size` matching tasks.

    Args:
        cursor: `older` or `newer` from another page of the same search; empty for the first page.
        now: the reference point for relative times such as "2h". Defaults to the current time.

    Raises:
        CursorError: the cursor does not belong to this search.
        TooSlow: the search timed out, even with the smallest window that was tried.
    """
    now, search = now or timezone.now(), resolve_ids(search, alias)
    source = choose_source(search, alias, now)
    start = _parse_cursor(cursor, source) if cursor else _Cursor()
    condition = conditions(remaining_terms(search, source), alias, now)
    if source.gathered and source.key == "id" and search.reads_arguments and not cursor:
        return _run_with_time_limit(alias, search, lambda window: _read_counted_page(alias, source, condition, size))
    return _run_with_time_limit(alias, search, lambda window: _read_page(alias, source, condition, start, size, window))


def _run_with_time_limit(alias: str, search: Search, query: Callable[[int], _Result]) -> _Result:
    """Call `query` with a window size, under a statement timeout.

    If a search that reads arguments times out, it is retried with smaller windows. Other searches are not retried.
    """
    windows = WINDOWS if search.reads_arguments else WINDOWS[:1]
    for window in windows[:-1]:
        with suppress(TooSlow), time_limit(alias, TIMEOUT_SECONDS, **USE_INDEXES):
            return query(window)
    with time_limit(alias, 2 * TIMEOUT_SECONDS, **USE_INDEXES):
        return query(windows[-1])


def _read_page(alias: str, source: Source, condition: Q, start: _Cursor, size: int, window: int) -> Page:
    keys = _matching_keys(alias, source, condition, start, size + 1, window)
    end = None if len(keys) > size else _window_end(source, start, window)
    is_full = len(keys) > size
    keys = keys[:size]
    if start.is_newer:
        if end is None and not is_full:
            return _read_page(alias, source, condition, _Cursor(), size, window)
        return _newer_page(keys[::-1], start, end, window)
    older = keys[-1] if is_full else end
    newer_position = keys[0] if keys else _adjacent_position(start.position, -1)
    return Page(
        ids=[key[-1] for key in keys],
        older=str(_Cursor(older)) if older else "",
        newer=str(_Cursor(newer_position, is_newer=True)) if start.position else "",
        looked=_scan_extent(source, end, window, is_full=is_full),
    )


def _read_counted_page(alias: str, source: Source, condition: Q, size: int) -> Page:
    """Read the first page of a small source together with its count, so that each payload is compared only once."""
    tasks = Task.objects.using(alias).filter(condition).order_by("-id").values_list("id", Window(Count("*")))
    rows = _query_subset(alias, tasks[:size], _window_querysets(source, _Cursor(), 0))
    total = rows[0][1] if rows else 0
    return Page(
        ids=[row[0] for row in rows],
        older=str(_Cursor(rows[-1][:1])) if total > size else "",
        newer="",
        looked=_scan_extent(source, None, 0, is_full=total > size),
        total=None if source.is_partial else total,
    )


def _newer_page(keys: Sequence[_Key], start: _Cursor, end: _Key | None, window: int) -> Page:
    """Build the next page of newer tasks.

    If the search window ran out before the page was full, the `newer` cursor points to the end of the window.
    """
    newer_position = end or keys[0]
    return Page(
        ids=[key[-1] for key in keys],
        older=str(_Cursor(keys[-1] if keys else _adjacent_position(start.position, 1))),
        newer=str(_Cursor(newer_position, is_newer=True)),
        looked=ScanExtent(complete=False, rows=window, until=None),
    )


def _adjacent_position(position: _Key, step: int) -> _Key:
    """Return the position immediately before or after `position`.

    A page never includes the row that its cursor points to. Shifting the cursor lets a page in the opposite direction
    include the row at `position`.
    """
    return (*position[:-1], UUID(int=min(max(position[-1].int + step, 0), 2**128 - 1))) if position else ()


def _scan_extent(source: Source, end: _Key | None, window: int, *, is_full: bool) -> ScanExtent:
    if source.gathered:
        return ScanExtent(complete=not (is_full or source.is_partial), rows=MAX_SMALL_SOURCE_ROWS, until=None)
    if end is None:
        return ScanExtent(complete=not is_full, rows=window, until=None)
    return ScanExtent(complete=False, rows=window, until=time_from_id(end[0]) if source.key == "id" else end[0])


def _parse_cursor(text: str, source: Source) -> _Cursor:
    direction, *parts = text.split("~")
    try:
        position = (*(map(parse_iso_time, parts[:-1])), UUID(parts[-1]))
    except (ValueError, IndexError) as error:
        raise CursorError(text) from error
    if direction not in ("older", "newer") or len(position) != len(_sort_columns(source)):
        raise CursorError(text)
    return _Cursor(position, direction == "newer")


def count(
    alias: str,
    search: Search,
    *,
    most: int = MAX_COUNTED,
    below: UUID | None = None,
    until: datetime | None = None,
) -> MatchCount:
    """Count the matching tasks, stopping at the limit `most`. The count is exact only if all rows fit in one window.

    Args:
        below, until: count only the tasks that `walk()` would return for the same arguments.

    Raises:
        TooSlow: the search timed out, even with the smallest window that was tried.
    """
    now, search = timezone.now(), resolve_ids(search, alias)
    source = choose_source(search, alias, now, by_id=below is not None)
    condition = conditions(remaining_terms(search, source), alias, now) & _enqueued_until(until)
    start = _Cursor((below,)) if below else _Cursor()

    def count_window(window: int) -> MatchCount:
        number = _count_in_window(alias, source, condition, start, most + 1, window)
        end = None if number > most else _window_end(source, start, window)
        more = number > most or end is not None or source.is_partial
        extent = _scan_extent(source, end, window, is_full=number > most)
        return MatchCount(min(number, most), more, _estimate(alias, search, now) if number > most else None, extent)

    return _run_with_time_limit(alias, search, count_window)


def _estimate(alias: str, search: Search, now: datetime) -> int | None:
    """Return the query planner's row estimate, or None if it would be unreliable.

    The estimate is only used if the search is empty or has a single state or queue term.
    """
    if len(search.terms) > 1 or not {term.field for term in search.terms} <= {"state", "queue"}:
        return None
    if any(text.upper() in Pending.values for term in search.terms if term.field == "state" for text in term.texts):
        return None  # the planner has no statistics about these
    tasks = Task.objects.using(alias).filter(conditions(search, alias, now))
    [plan] = json.loads(tasks.order_by().values("id").explain(format="json"))
    return int(plan["Plan"]["Plan Rows"])


class ScanBatch(NamedTuple):
    """One batch of a scan through all matching tasks."""

    ids: Sequence[UUID]
    #: The id to continue from, or None if the scan is complete.
    last: UUID | None


def walk(alias: str, search: Search, *, below: UUID, size: int, until: datetime | None = None) -> ScanBatch:
    """Return the next batch of matching tasks whose ids are less than `below`, in descending order.

    A batch can be empty even though the scan is not complete. Successive calls never return the same task twice, even
    if tasks change in the meantime.

    Args:
        until: the latest enqueue time to include. It is also the reference point for relative times in the search.

    Raises:
        TooSlow: the search timed out, even with the smallest window that was tried.
    """
    now, search = until or timezone.now(), resolve_ids(search, alias)
    source = choose_source(search, alias, now, by_id=True)
    condition = conditions(remaining_terms(search, source), alias, now) & _enqueued_until(until)
    start = _Cursor((below,))

    def scan_window(window: int) -> ScanBatch:
        keys = _matching_keys(alias, source, condition, start, size, window)
        end = keys[-1] if len(keys) == size else _window_end(source, start, window)
        return ScanBatch([id_ for [id_] in keys], end[0] if end else None)

    return _run_with_time_limit(alias, search, scan_window)


def _enqueued_until(until: datetime | None) -> Q:
    return Q(enqueued_at__lte=until) if until else Q()


# Building and running the queries


def _sort_columns(source: Source) -> tuple[str, ...]:
    return ("id",) if source.key == "id" else (source.key, "id")


def _ordering(source: Source, start: _Cursor) -> list[str]:
    return [name if start.is_newer else f"-{name}" for name in _sort_columns(source)]


def _cursor_filter(source: Source, start: _Cursor) -> Q:
    """Return a filter for the rows after the cursor. It bounds the first sort column so that the index can be used."""
    if not start.position:
        return Q()
    lookup = "gt" if start.is_newer else "lt"
    if source.key == "id":
        return Q((f"id__{lookup}", start.position[0]))
    time, id_ = start.position
    return Q((f"{source.key}__{lookup}e", time)) & (Q((f"{source.key}__{lookup}", time)) | Q((f"id__{lookup}", id_)))


def _window_querysets(source: Source, start: _Cursor, window: int) -> list[TaskQuerySet]:
    if source.gathered:
        # `choose_source` found at most MAX_SMALL_SOURCE_ROWS rows, but a few may have been added since.
        return [part[: 2 * MAX_SMALL_SOURCE_ROWS] for part in source.parts]
    [rows] = source.parts
    return [rows.filter(_cursor_filter(source, start)).order_by(*_ordering(source, start))[:window]]


def _window_end(source: Source, start: _Cursor, window: int) -> _Key | None:
    """Return the position of the last row in the window, or None if there are too few rows to fill the window."""
    if source.gathered:
        return None
    [rows] = source.parts
    ordered_rows = rows.filter(_cursor_filter(source, start)).order_by(*_ordering(source, start))
    return ordered_rows.values_list(*_sort_columns(source))[window - 1 : window].first()


def _matching_keys(alias: str, source: Source, condition: Q, start: _Cursor, limit: int, window: int) -> list[_Key]:
    """Return the sort keys of the first `limit` matching rows in the window."""
    tasks = Task.objects.using(alias).filter(condition)
    tasks = tasks.filter(_cursor_filter(source, start)) if source.gathered else tasks
    queryset = tasks.order_by(*_ordering(source, start)).values_list(*_sort_columns(source))[:limit]
    return _query_subset(alias, queryset, _window_querysets(source, start, window))


def _count_in_window(alias: str, source: Source, condition: Q, start: _Cursor, limit: int, window: int) -> int:
    tasks = Task.objects.using(alias).filter(condition)
    tasks = tasks.filter(_cursor_filter(source, start)) if source.gathered else tasks
    queryset = tasks.order_by().values_list("id")[:limit]
    [[number]] = _query_subset(
        alias, queryset, _window_querysets(source, start, window), wrapper_sql="SELECT count(*) FROM ({}) AS found"
    ) or [(0,)]
    return int(number)


_TABLE = ' FROM "dhara_task"'


def _query_subset(alias: str, queryset: Any, parts: Sequence[TaskQuerySet], wrapper_sql: str = "{}") -> list[_Key]:
    """Run `queryset` against the rows that `parts` select, instead of against the whole table.

    The table name in the SQL is replaced with a union of these subqueries. Each subquery has a LIMIT, which stops
    PostgreSQL from pushing the outer conditions into it. This guarantees that only those rows are read, regardless of
    the table statistics.
    """
    try:
        subqueries = [part.query.get_compiler(alias).as_sql() for part in parts]
        statement, parameters = queryset.query.get_compiler(alias).as_sql()
    except EmptyResultSet:
        return []
    head, table, tail = statement.partition(_TABLE)
    assert table
    rows = " UNION ALL ".join(f"({text})" for text, _ in subqueries)
    values = [value for _, part_parameters in subqueries for value in part_parameters]
    with connections[alias].cursor() as cursor:
        cursor.execute(
            "/* dhara:search */ " + wrapper_sql.format(f'{head} FROM ({rows}) AS "dhara_task"{tail}'),
            [*values, *parameters],
        )
        return list(cursor.fetchall())
