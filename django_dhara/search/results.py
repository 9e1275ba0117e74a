"""Results of a search: a page, a count, or the next batch of a full scan. Each reads a limited number of rows.

There is no OFFSET, which would become slower with each page. A page starts at a cursor and reads at most one window of
rows (a fixed number of consecutive rows). If the window ends before the page is full, the page reports that, and the
next page starts where the window ended. This way, every task can be reached without reading all rows at once.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import datetime
from typing import Any, NamedTuple, TypeVar
from uuid import UUID

from django.core.exceptions import EmptyResultSet
from django.db import connections
from django.db.models import Q
from django.utils import timezone

from django_dhara.database.sql import TooSlow, time_limit
from django_dhara.database.times import to_utc
from django_dhara.models import Task, TaskQuerySet
from django_dhara.search.conditions import conditions
from django_dhara.search.language import PAYLOAD, Search
from django_dhara.search.sources import GATHER, Source, choose_source, remaining_terms, time_from_id
from django_dhara.search.times import parse_iso_time

#: The window sizes: the maximum number of rows to read for a page. If large payloads make a query time out, it is
#: retried with the next smaller size.
WINDOWS = (20_000, 2_000, 200)
#: The time limit, in seconds, for each window size that is tried.
TIMEOUT_SECONDS = 1.0
#: Counting stops at this number of matches.
MAX_COUNTED = 10_000

_Key = tuple[Any, ...]
_Result = TypeVar("_Result")


class CursorError(ValueError):
    """The cursor does not belong to this search."""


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
    """A page of matching tasks, the newest first. A search for a single final state is sorted by finish time."""

    ids: Sequence[UUID]
    #: The cursors of the next page (`older`) and the previous page (`newer`). Empty if there is no such page.
    older: str
    newer: str
    #: How much of the table was scanned for this page.
    looked: ScanExtent


class MatchCount(NamedTuple):
    """The number of tasks that match."""

    number: int
    #: Whether counting stopped at `number`, so that there may be more.
    more: bool
    #: The planner's estimate of the total, if it is useful.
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
        now: the time that relative times refer to; the current time by default.

    Raises:
        CursorError: the cursor does not belong to this search.
        TooSlow: the search takes too long even for a few rows.
    """
    now = now or timezone.now()
    source = choose_source(search, alias, now)
    start = _parse_cursor(cursor, source) if cursor else _Cursor()
    matching = conditions(remaining_terms(search, source), alias, now)
    return _run_with_time_limit(alias, search, lambda window: _read_page(alias, source, matching, start, size, window))


#: The index already returns the rows in order. Without this setting, missing or stale statistics can make the planner
#: expect only a few rows beyond the cursor, or thousands of tasks with the same finish time. It would then read and
#: sort all rows.
_DISABLE_SORT = {"enable_sort": "off"}


def _run_with_time_limit(alias: str, search: Search, query: Callable[[int], _Result]) -> _Result:
    """Call `query` with the largest window that does not time out. Only payload searches try smaller windows."""
    windows = WINDOWS if any(term.field.startswith(PAYLOAD) for term in search.terms) else WINDOWS[:1]
    for window in windows[:-1]:
        try:
            with time_limit(alias, TIMEOUT_SECONDS, **_DISABLE_SORT):
                return query(window)
        except TooSlow:
            continue
    with time_limit(alias, 2 * TIMEOUT_SECONDS, **_DISABLE_SORT):
        return query(windows[-1])


def _read_page(alias: str, source: Source, matching: Q, start: _Cursor, size: int, window: int) -> Page:
    keys = _matching_keys(alias, source, matching, start, size + 1, window)
    end = None if len(keys) > size else _window_end(source, start, window)
    is_full = len(keys) > size
    keys = keys[:size]
    if start.is_newer:
        if end is None and not is_full:
            return _read_page(alias, source, matching, _Cursor(), size, window)
        return _newer_page(keys[::-1], start, end, window)
    older = keys[-1] if is_full else end
    newer = keys[0] if keys else _adjacent_position(start.position, -1)
    return Page(
        ids=[key[-1] for key in keys],
        older=str(_Cursor(older)) if older else "",
        newer=str(_Cursor(newer, is_newer=True)) if start.position else "",
        looked=_scan_extent(source, end, window, is_full=is_full),
    )


def _newer_page(keys: Sequence[_Key], start: _Cursor, end: _Key | None, window: int) -> Page:
    """Build a page for paging toward newer tasks. If the window ended before the page was full, continue from there."""
    first = end or keys[0]
    return Page(
        ids=[key[-1] for key in keys],
        older=str(_Cursor(keys[-1] if keys else _adjacent_position(start.position, 1))),
        newer=str(_Cursor(first, is_newer=True)),
        looked=ScanExtent(complete=False, rows=window, until=None),
    )


def _adjacent_position(position: _Key, step: int) -> _Key:
    """Return the position next to `position`, so that a page in the opposite direction includes the row there."""
    return (*position[:-1], UUID(int=min(max(position[-1].int + step, 0), 2**128 - 1))) if position else ()


def _scan_extent(source: Source, end: _Key | None, window: int, *, is_full: bool) -> ScanExtent:
    if source.gathered:
        return ScanExtent(complete=not is_full, rows=GATHER, until=None)
    return ScanExtent(complete=end is None and not is_full, rows=window, until=_position_time(end))


def _position_time(key: _Key | None) -> datetime | None:
    if not key:
        return None
    return key[0] if len(key) > 1 else time_from_id(key[0])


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
    now: datetime | None = None,
    below: UUID | None = None,
    until: datetime | None = None,
) -> MatchCount:
    """Count matching tasks, up to `most`. The count is exact only if all rows fit in one window.

    Args:
        below, until: count only the tasks that `walk` with these arguments would return.

    Raises:
        TooSlow: the search takes too long even for a few rows.
    """
    now = now or timezone.now()
    source = choose_source(search, alias, now, by_id=below is not None)
    matching = conditions(remaining_terms(search, source), alias, now) & _enqueued_until(until)
    start = _Cursor((below,)) if below else _Cursor()

    def count_window(window: int) -> MatchCount:
        number = _count_in_window(alias, source, matching, start, most + 1, window)
        end = None if number > most else _window_end(source, start, window)
        more = number > most or end is not None
        extent = _scan_extent(source, end, window, is_full=number > most)
        return MatchCount(min(number, most), more, _estimate(alias, search, now) if number > most else None, extent)

    return _run_with_time_limit(alias, search, count_window)


def _estimate(alias: str, search: Search, now: datetime) -> int | None:
    """Return the planner's row estimate, or None if the search uses several columns, for which it is inaccurate."""
    if len(search.terms) > 1 or not {term.field for term in search.terms} <= {"state", "queue"}:
        return None
    tasks = Task.objects.using(alias).filter(conditions(search, alias, now))
    [plan] = json.loads(tasks.order_by().values("id").explain(format="json"))
    return int(plan["Plan"]["Plan Rows"])


class ScanBatch(NamedTuple):
    """One batch of a scan through all matching tasks."""

    ids: Sequence[UUID]
    #: The id to continue from, or None if the scan is complete.
    last: UUID | None


def walk(alias: str, search: Search, *, below: UUID, size: int, until: datetime | None = None) -> ScanBatch:
    """Return the next batch of matching tasks with ids below `below`, in descending order.

    A batch can be empty even though the scan is not complete.

    Successive calls return no task twice, even if tasks change in the meantime.

    Args:
        until: the latest enqueue time to include. Relative times in the search refer to it.

    Raises:
        TooSlow: the search takes too long even for a few rows.
    """
    now = until or timezone.now()
    source = choose_source(search, alias, now, by_id=True)
    matching = conditions(remaining_terms(search, source), alias, now) & _enqueued_until(until)
    start = _Cursor((below,))

    def scan_window(window: int) -> ScanBatch:
        keys = _matching_keys(alias, source, matching, start, size, window)
        if len(keys) == size:
            return ScanBatch([id_ for [id_] in keys], keys[-1][0])
        end = _window_end(source, start, window)
        return ScanBatch([id_ for [id_] in keys], end[0] if end else None)

    return _run_with_time_limit(alias, search, scan_window)


def _enqueued_until(until: datetime | None) -> Q:
    return Q(enqueued_at__lte=until) if until else Q()


# Building and running the queries


def _sort_columns(source: Source) -> tuple[str, ...]:
    return ("id",) if source.key == "id" else (source.key, "id")


def _ordering(source: Source, start: _Cursor) -> list[str]:
    return [name if start.is_newer else f"-{name}" for name in _sort_columns(source)]


def _beyond_cursor(source: Source, start: _Cursor) -> Q:
    """Return a filter for the rows after the cursor. It bounds the first sort column so that the index can be used."""
    if not start.position:
        return Q()
    lookup = "gt" if start.is_newer else "lt"
    if source.key == "id":
        return Q((f"id__{lookup}", start.position[0]))
    time, id_ = start.position
    return Q((f"{source.key}__{lookup}e", time)) & (Q((f"{source.key}__{lookup}", time)) | Q((f"id__{lookup}", id_)))


def _window_querysets(source: Source, start: _Cursor, window: int) -> list[TaskQuerySet]:
    """Return the querysets that select the rows of one window."""
    if source.gathered:
        # `choose_source` found at most GATHER rows, but a few may have been added since.
        return [part[: 2 * GATHER] for part in source.parts]
    [rows] = source.parts
    return [rows.filter(_beyond_cursor(source, start)).order_by(*_ordering(source, start))[:window]]


def _window_end(source: Source, start: _Cursor, window: int) -> _Key | None:
    """Return the position of the last row in the window, or None if there are too few rows to fill the window."""
    if source.gathered:
        return None
    [rows] = source.parts
    ordered = rows.filter(_beyond_cursor(source, start)).order_by(*_ordering(source, start))
    return ordered.values_list(*_sort_columns(source))[window - 1 : window].first()


def _matching_keys(alias: str, source: Source, matching: Q, start: _Cursor, limit: int, window: int) -> list[_Key]:
    """Return the sort keys of the first `limit` matching rows in the window."""
    tasks = Task.objects.using(alias).filter(matching)
    tasks = tasks.filter(_beyond_cursor(source, start)) if source.gathered else tasks
    queryset = tasks.order_by(*_ordering(source, start)).values_list(*_sort_columns(source))[:limit]
    return _query_parts(alias, queryset, _window_querysets(source, start, window))


def _count_in_window(alias: str, source: Source, matching: Q, start: _Cursor, limit: int, window: int) -> int:
    tasks = Task.objects.using(alias).filter(matching)
    tasks = tasks.filter(_beyond_cursor(source, start)) if source.gathered else tasks
    queryset = tasks.order_by().values_list("id")[:limit]
    [[number]] = _query_parts(
        alias, queryset, _window_querysets(source, start, window), around="SELECT count(*) FROM ({}) AS found"
    ) or [(0,)]
    return int(number)


_TABLE = ' FROM "dhara_task"'


def _query_parts(alias: str, queryset: Any, parts: Sequence[TaskQuerySet], around: str = "{}") -> list[_Key]:
    """Run `queryset` against these parts of the table only.

    The parts replace the table's name in the statement. Each has a LIMIT, and the planner does not move conditions into
    a subquery with a LIMIT. So it reads only these rows, whatever its statistics say.
    """
    try:
        inner = [part.query.get_compiler(alias).as_sql() for part in parts]
        statement, parameters = queryset.query.get_compiler(alias).as_sql()
    except EmptyResultSet:
        return []
    head, table, tail = statement.partition(_TABLE)
    assert table
    rows = " UNION ALL ".join(f"({text})" for text, _ in inner)
    values = [value for _, part_parameters in inner for value in part_parameters]
    with connections[alias].cursor() as cursor:
        cursor.execute(
            "/* dhara:search */ " + around.format(f'{head} FROM ({rows}) AS "dhara_task"{tail}'), [*values, *parameters]
        )
        return list(cursor.fetchall())
