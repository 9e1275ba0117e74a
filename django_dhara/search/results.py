"""Results of a search: a page, a count, or the next batch of a full scan. Each reads a limited number of rows.

There is no OFFSET, which would become slower with each page. A page starts at a cursor and reads at most one window of
rows. If the window ends before the page is full, the page reports that, and the next page starts there. So all tasks
can be reached without reading all rows at once.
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

#: The maximum number of rows to read for a page. If large payloads make a window too slow, the next smaller one is
#: tried.
WINDOWS = (20_000, 2_000, 200)
#: Time limit for each attempt, in seconds.
TIMEOUT_SECONDS = 1.0
#: The largest exact count.
MAX_COUNTED = 10_000

_Key = tuple[Any, ...]
_Answer = TypeVar("_Answer")


class CursorError(ValueError):
    """The cursor does not belong to this search."""


class ScanExtent(NamedTuple):
    """How much of the table a search has read."""

    #: Whether every row that could match was read.
    complete: bool
    #: The upper limit on the number of rows read.
    rows: int
    #: The oldest enqueue time that was reached, or finish time if the list is sorted by that. None if it is unknown.
    until: datetime | None


@dataclass(frozen=True, slots=True)
class Page:
    """A page of matching tasks, the newest first. A search for a single final state is sorted by finish time."""

    ids: Sequence[UUID]
    #: Cursors of the next and the previous page; empty if there is none.
    older: str
    newer: str
    looked: ScanExtent


class MatchCount(NamedTuple):
    """The number of tasks that match."""

    number: int
    #: Whether counting stopped at `number`, so that there may be more.
    more: bool
    #: The planner's estimate of the total, if it is useful.
    estimate: int | None
    looked: ScanExtent


class _Cursor(NamedTuple):
    """A position in the list, and the direction from there. An empty position is the beginning."""

    place: _Key = ()
    is_newer: bool = False

    def __str__(self) -> str:
        parts = [to_utc(value).isoformat() if isinstance(value, datetime) else str(value) for value in self.place]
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
    where = choose_source(search, alias, now)
    at = _parse_cursor(cursor, where) if cursor else _Cursor()
    matching = conditions(remaining_terms(search, where), alias, now)
    return _run_with_time_limit(alias, search, lambda window: _read_page(alias, where, matching, at, size, window))


#: The index already returns the rows in order. Without this setting, missing or stale statistics can make the planner
#: expect only a few rows beyond the cursor, or thousands of tasks with the same finish time. It would then read and
#: sort all rows.
_PRESORTED = {"enable_sort": "off"}


def _run_with_time_limit(alias: str, search: Search, ask: Callable[[int], _Answer]) -> _Answer:
    """Call `ask` with the largest window that is fast enough. Only payload searches need the smaller windows."""
    windows = WINDOWS if any(term.field.startswith(PAYLOAD) for term in search.terms) else WINDOWS[:1]
    for window in windows[:-1]:
        try:
            with time_limit(alias, TIMEOUT_SECONDS, **_PRESORTED):
                return ask(window)
        except TooSlow:
            continue
    with time_limit(alias, 2 * TIMEOUT_SECONDS, **_PRESORTED):
        return ask(windows[-1])


def _read_page(alias: str, where: Source, matching: Q, at: _Cursor, size: int, window: int) -> Page:
    found = _keys(alias, where, matching, at, size + 1, window)
    end = None if len(found) > size else _window_end(where, at, window)
    is_full = len(found) > size
    found = found[:size]
    if at.is_newer:
        if end is None and not is_full:
            return _read_page(alias, where, matching, _Cursor(), size, window)
        return _newer_page(found[::-1], at, end, window)
    older = found[-1] if is_full else end
    newer = found[0] if found else _adjacent_position(at.place, -1)
    return Page(
        ids=[key[-1] for key in found],
        older=str(_Cursor(older)) if older else "",
        newer=str(_Cursor(newer, is_newer=True)) if at.place else "",
        looked=_scan_extent(where, end, window, is_full=is_full),
    )


def _newer_page(found: Sequence[_Key], at: _Cursor, end: _Key | None, window: int) -> Page:
    """A page in the direction of newer tasks. If its window ended early, the next one starts there."""
    first = end or found[0]
    return Page(
        ids=[key[-1] for key in found],
        older=str(_Cursor(found[-1] if found else _adjacent_position(at.place, 1))),
        newer=str(_Cursor(first, is_newer=True)),
        looked=ScanExtent(complete=False, rows=window, until=None),
    )


def _adjacent_position(place: _Key, step: int) -> _Key:
    """The position next to `place`, so that a page in the opposite direction includes the row at `place`."""
    return (*place[:-1], UUID(int=min(max(place[-1].int + step, 0), 2**128 - 1))) if place else ()


def _scan_extent(where: Source, end: _Key | None, window: int, *, is_full: bool) -> ScanExtent:
    if where.gathered:
        return ScanExtent(complete=not is_full, rows=GATHER, until=None)
    return ScanExtent(complete=end is None and not is_full, rows=window, until=_position_time(end))


def _position_time(key: _Key | None) -> datetime | None:
    if not key:
        return None
    return key[0] if len(key) > 1 else time_from_id(key[0])


def _parse_cursor(text: str, where: Source) -> _Cursor:
    way, *parts = text.split("~")
    try:
        place = (*(map(parse_iso_time, parts[:-1])), UUID(parts[-1]))
    except (ValueError, IndexError) as error:
        raise CursorError(text) from error
    if way not in ("older", "newer") or len(place) != len(_sort_columns(where)):
        raise CursorError(text)
    return _Cursor(place, way == "newer")


def count(
    alias: str,
    search: Search,
    *,
    most: int = MAX_COUNTED,
    now: datetime | None = None,
    below: UUID | None = None,
    until: datetime | None = None,
) -> MatchCount:
    """Count matching tasks. The count is exact up to `most`, if one window contains all rows.

    Args:
        below, until: count only the tasks that `walk` with these arguments would return.

    Raises:
        TooSlow: the search takes too long even for a few rows.
    """
    now = now or timezone.now()
    where = choose_source(search, alias, now, by_id=below is not None)
    matching = conditions(remaining_terms(search, where), alias, now) & _enqueued_until(until)
    at = _Cursor((below,)) if below else _Cursor()

    def count_window(window: int) -> MatchCount:
        number = _count_in_window(alias, where, matching, at, most + 1, window)
        end = None if number > most else _window_end(where, at, window)
        more = number > most or end is not None
        looked = _scan_extent(where, end, window, is_full=number > most)
        return MatchCount(min(number, most), more, _estimate(alias, search, now) if number > most else None, looked)

    return _run_with_time_limit(alias, search, count_window)


def _estimate(alias: str, search: Search, now: datetime) -> int | None:
    """The planner's estimate, if it depends on one column. For several columns it is too inaccurate."""
    if len(search.terms) > 1 or not {term.field for term in search.terms} <= {"state", "queue"}:
        return None
    tasks = Task.objects.using(alias).filter(conditions(search, alias, now))
    [plan] = json.loads(tasks.order_by().values("id").explain(format="json"))
    return int(plan["Plan"]["Plan Rows"])


class ScanBatch(NamedTuple):
    """One batch of a scan through all matching tasks."""

    ids: Sequence[UUID]
    #: The id to continue from; None at the end.
    last: UUID | None


def walk(alias: str, search: Search, *, below: UUID, size: int, until: datetime | None = None) -> ScanBatch:
    """Return the next matching tasks with ids below `below`, in descending order. There may be none in a window.

    Successive calls return no task twice, even if tasks change in the meantime.

    Args:
        until: the latest enqueue time to include. Relative times in the search refer to it.

    Raises:
        TooSlow: the search takes too long even for a few rows.
    """
    now = until or timezone.now()
    where = choose_source(search, alias, now, by_id=True)
    matching = conditions(remaining_terms(search, where), alias, now) & _enqueued_until(until)
    at = _Cursor((below,))

    def scan_window(window: int) -> ScanBatch:
        found = _keys(alias, where, matching, at, size, window)
        if len(found) == size:
            return ScanBatch([id_ for [id_] in found], found[-1][0])
        end = _window_end(where, at, window)
        return ScanBatch([id_ for [id_] in found], end[0] if end else None)

    return _run_with_time_limit(alias, search, scan_window)


def _enqueued_until(until: datetime | None) -> Q:
    return Q(enqueued_at__lte=until) if until else Q()


# The rows


def _sort_columns(where: Source) -> tuple[str, ...]:
    return ("id",) if where.key == "id" else (where.key, "id")


def _ordering(where: Source, at: _Cursor) -> list[str]:
    return [name if at.is_newer else f"-{name}" for name in _sort_columns(where)]


def _beyond_cursor(where: Source, at: _Cursor) -> Q:
    """Rows beyond the cursor. The first column also has a condition of its own, which the index can use."""
    if not at.place:
        return Q()
    than = "gt" if at.is_newer else "lt"
    if where.key == "id":
        return Q((f"id__{than}", at.place[0]))
    time, id_ = at.place
    return Q((f"{where.key}__{than}e", time)) & (Q((f"{where.key}__{than}", time)) | Q((f"id__{than}", id_)))


def _window_querysets(where: Source, at: _Cursor, window: int) -> list[TaskQuerySet]:
    """The rows to read."""
    if where.gathered:
        # `source` found at most GATHER rows; a few may have been added since.
        return [part[: 2 * GATHER] for part in where.parts]
    [rows] = where.parts
    return [rows.filter(_beyond_cursor(where, at)).order_by(*_ordering(where, at))[:window]]


def _window_end(where: Source, at: _Cursor, window: int) -> _Key | None:
    """The position of the last row of a full window; None if there are fewer rows."""
    if where.gathered:
        return None
    [rows] = where.parts
    ordered = rows.filter(_beyond_cursor(where, at)).order_by(*_ordering(where, at))
    return ordered.values_list(*_sort_columns(where))[window - 1 : window].first()


def _keys(alias: str, where: Source, matching: Q, at: _Cursor, limit: int, window: int) -> list[_Key]:
    """The positions of the first `limit` matching rows in the window."""
    tasks = Task.objects.using(alias).filter(matching)
    tasks = tasks.filter(_beyond_cursor(where, at)) if where.gathered else tasks
    wanted = tasks.order_by(*_ordering(where, at)).values_list(*_sort_columns(where))[:limit]
    return _query_parts(alias, wanted, _window_querysets(where, at, window))


def _count_in_window(alias: str, where: Source, matching: Q, at: _Cursor, limit: int, window: int) -> int:
    tasks = Task.objects.using(alias).filter(matching)
    tasks = tasks.filter(_beyond_cursor(where, at)) if where.gathered else tasks
    wanted = tasks.order_by().values_list("id")[:limit]
    [[number]] = _query_parts(
        alias, wanted, _window_querysets(where, at, window), around="SELECT count(*) FROM ({}) AS found"
    ) or [(0,)]
    return int(number)


_TABLE = ' FROM "dhara_task"'


def _query_parts(alias: str, wanted: Any, parts: Sequence[TaskQuerySet], around: str = "{}") -> list[_Key]:
    """Run the query `wanted` on these parts of the table only.

    The parts replace the table's name in the statement. Each has a LIMIT, and the planner does not move conditions into
    a subquery with a LIMIT. So it reads only these rows, whatever its statistics say.
    """
    try:
        inner = [part.query.get_compiler(alias).as_sql() for part in parts]
        statement, parameters = wanted.query.get_compiler(alias).as_sql()
    except EmptyResultSet:
        return []
    head, table, tail = statement.partition(_TABLE)
    assert table
    rows = " UNION ALL ".join(f"({text})" for text, _ in inner)
    values = [value for _, given in inner for value in given]
    with connections[alias].cursor() as cursor:
        cursor.execute(
            "/* dhara:search */ " + around.format(f'{head} FROM ({rows}) AS "dhara_task"{tail}'), [*values, *parameters]
        )
        return list(cursor.fetchall())
