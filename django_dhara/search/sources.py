"""Chooses the rows that a search reads: the rows of a suitable index or, if there is none, the newest rows.

A source with few rows is *gathered*: all of them are read and sorted. Any other source may have millions of rows, so it
is scanned in the order of its index, one window at a time.
"""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Literal
from uuid import UUID

from django.db import connections

from django_dhara.database.schema import supports_held_tasks
from django_dhara.database.sql import TooSlow, on, time_limit
from django_dhara.models import Task, TaskQuerySet
from django_dhara.search.conditions import HELD_KINDS, find_worker_ids, id_range, looks_like_id
from django_dhara.search.language import TEXT, Search
from django_dhara.search.times import parse_moment
from django_dhara.states import FINAL, QUEUED, State

#: The maximum number of rows in a source that is read in full instead of one window at a time.
GATHER = 50_000

#: The time limit, in seconds, for finding out whether a source has more than `GATHER` rows.
TIMEOUT_SECONDS = 1.0

#: The allowed clock skew for the timestamp in a task id, which is generated with the enqueuing process's clock.
CLOCK_TOLERANCE = timedelta(minutes=10)

Key = Literal["id", "finished_at"]


@dataclass(frozen=True, slots=True)
class Source:
    """The set of rows that a search reads."""

    #: One queryset, or several whose rows are combined.
    parts: tuple[TaskQuerySet, ...]
    #: The column by which the list is sorted. Ties are sorted by `id`.
    key: Key = "id"
    #: Whether the source is small enough to be read in full, instead of one window at a time.
    gathered: bool = False
    #: Whether all rows are known to be in one of the requested states.
    of_states: bool = False


def choose_source(search: Search, alias: str, now: datetime, *, by_id: bool = False) -> Source:
    """Choose the rows to read for a search.

    Args:
        by_id: always sort by id, even for a search that is normally sorted by finish time.
    """
    tasks = Task.objects.using(alias)
    if any(term.field == "is" and HELD_KINDS.keys() & term.texts for term in search.terms) and supports_held_tasks(
        on(alias)
    ):
        tasks = tasks.defer(None)  # select all columns, because the filters can only use those in the subquery
    return (
        _source_by_key(search, tasks, alias)
        or _source_by_parent(search, tasks)
        or _source_by_state(search, tasks, alias, now, by_id=by_id)
        or Source((_filter_by_id_range(search, tasks, now),))
    )


def remaining_terms(search: Search, where: Source) -> Search:
    """Drop the terms that the source already guarantees. Dropping the state may allow an index-only scan."""
    if not where.of_states:
        return search
    return Search(tuple(term for term in search.terms if term.field != "state" or term.negated))


def _source_by_key(search: Search, tasks: TaskQuerySet, alias: str) -> Source | None:
    """Use the index of idempotency keys. Its first column is the function, so try every function that has keys."""
    keys = [term for term in search.of("key") if all(value.exact or "*" not in value.text for value in term.values)]
    if not keys:
        return None
    with connections[alias].cursor() as cursor:
        cursor.execute(_FUNCTIONS_WITH_KEYS, {"most": MAX_FUNCTIONS + 1})
        functions = [function for [function] in cursor.fetchall()]
    if len(functions) > MAX_FUNCTIONS:
        return None
    keyed = tasks.filter(idempotency_key__isnull=False, function__in=functions, idempotency_key__in=keys[0].texts)
    return Source((keyed,), gathered=True)


#: The maximum number of functions with idempotency keys to try. If there are more, a window is searched instead.
MAX_FUNCTIONS = 2000

# A skip scan that reads one index entry for each function. The ORM has no WITH RECURSIVE.
_FUNCTIONS_WITH_KEYS = """/* dhara:search_keyed */
WITH RECURSIVE keyed AS (
    (SELECT function FROM dhara_task WHERE idempotency_key IS NOT NULL ORDER BY function LIMIT 1)
    UNION ALL
    SELECT following.function FROM keyed CROSS JOIN LATERAL (
        SELECT function FROM dhara_task
        WHERE idempotency_key IS NOT NULL AND function > keyed.function ORDER BY function LIMIT 1) AS following
)
SELECT function FROM keyed LIMIT %(most)s
"""


def _source_by_parent(search: Search, tasks: TaskQuerySet) -> Source | None:
    parents = search.of("parent")
    if not parents:
        return None
    children = tasks.filter(parent_id__isnull=False, parent_id__in=[UUID(text) for text in parents[0].texts])
    return Source((children.order_by("parent_id", "id"),), gathered=True)


def _source_by_state(search: Search, tasks: TaskQuerySet, alias: str, now: datetime, *, by_id: bool) -> Source | None:
    states = _possible_states(search)
    if states == {State.RUNNING}:
        return _gather_if_small((_running_tasks(search, tasks, alias),))
    if states and states <= set(QUEUED):
        pending = _pending_querysets(search, tasks) if State.PENDING in states else ()
        held = _held_querysets(search, tasks) if State.HELD in states and supports_held_tasks(on(alias)) else ()
        return _gather_if_small((*pending, *held)) if pending or held else None
    if len(states) == 1 and states < set(FINAL):
        ended = _filter_by_finish_time(search, tasks.filter(state=states.pop(), finished_at__isnull=False), now)
        return (
            _gather_if_small((ended.order_by("finished_at"),))
            if by_id
            else Source((ended,), "finished_at", of_states=True)
        )
    return None


#: The states that each value of `is:` implies. Values that are not listed imply PENDING.
_IMPLIED_STATES: dict[str, tuple[State, ...]] = {
    "late": (State.RUNNING,),
    "stopping": (State.RUNNING,),
    "retrying": QUEUED,
    **dict.fromkeys(HELD_KINDS, (State.HELD,)),
}


def _possible_states(search: Search) -> set[State]:
    """Return the states that a matching task can have."""
    states = set(State)
    for term in search.of("state"):
        states &= {State(text.upper()) for text in term.texts}
    for term in search.of("is"):
        states &= {state for text in term.texts for state in _IMPLIED_STATES.get(text, (State.PENDING,))}
    return states


def _gather_if_small(parts: tuple[TaskQuerySet, ...]) -> Source | None:
    """Return a source that is read in full, or None if there are too many rows for that.

    `enable_sort` is turned off so that the planner reads the index instead of sorting.
    """
    try:
        with time_limit(parts[0].db, TIMEOUT_SECONDS, enable_sort="off"):
            if any(part.values("id")[GATHER : GATHER + 1] for part in parts):
                return None
    except TooSlow:
        return None
    return Source(parts, gathered=True, of_states=True)


def _running_tasks(search: Search, tasks: TaskQuerySet, alias: str) -> TaskQuerySet:
    running = tasks.running().order_by("worker_id")
    for term in search.of("worker"):
        if not any(looks_like_id(value) for value in term.values):
            running = running.filter(
                worker_id__in=[id_ for value in term.values for id_ in find_worker_ids(value, alias)]
            )
    return running


def _pending_querysets(search: Search, tasks: TaskQuerySet) -> tuple[TaskQuerySet, ...]:
    """Return one queryset for each index of PENDING tasks: ready and scheduled tasks, and tasks with a lost run."""
    pending = _filter_by_queue(search, tasks.pending())
    return (
        pending.trusted().order_by("backend", "queue", "priority", "run_at", "id"),
        pending.suspects().order_by("backend", "-priority", "run_at", "id"),
    )


def _held_querysets(search: Search, tasks: TaskQuerySet) -> tuple[TaskQuerySet, ...]:
    """Return querysets for the indexes of HELD tasks: those held by a limit, and those that wait for other tasks.

    Tasks that wait for other tasks have never run, so they cannot match `is:retrying`.
    """
    parts = [
        ({"in_line", "retrying"}, tasks.in_line().order_by("backend", "queue", "function", "priority", "line")),
        ({"awaiting"}, tasks.awaiting().order_by("id")),
    ]
    requested_kinds = [set(term.texts) for term in search.of("is")]
    return tuple(
        _filter_by_queue(search, part) for kinds, part in parts if all(kinds & each for each in requested_kinds)
    )


def _filter_by_queue(search: Search, tasks: TaskQuerySet) -> TaskQuerySet:
    for term in search.of("queue"):
        if all(value.exact or "*" not in value.text for value in term.values):
            tasks = tasks.filter(queue__in=term.texts)
    return tasks


def _filter_by_finish_time(search: Search, tasks: TaskQuerySet, now: datetime) -> TaskQuerySet:
    """Filter by finish time. An `after` term also applies, because a task cannot finish before it is enqueued."""
    for term in (*search.of("after"), *search.of("finished_after")):
        tasks = tasks.filter(finished_at__gte=parse_moment(term.texts[0], now))
    for term in search.of("finished_before"):
        tasks = tasks.filter(finished_at__lt=parse_moment(term.texts[0], now))
    return tasks


def _filter_by_id_range(search: Search, tasks: TaskQuerySet, now: datetime) -> TaskQuerySet:
    """Limit the ids to the range that can match."""
    for low, high in _id_ranges(search):
        tasks = tasks.filter(id__gte=low, id__lte=high)
    for term in search.of("after"):
        tasks = tasks.filter(id__gte=_min_id_at(parse_moment(term.texts[0], now) - CLOCK_TOLERANCE))
    for term in search.of("before"):
        tasks = tasks.filter(id__lte=_min_id_at(parse_moment(term.texts[0], now) + CLOCK_TOLERANCE))
    return tasks


def _id_ranges(search: Search) -> Any:
    ids = [term.texts for term in search.of("id")]
    ids += [term.texts for term in search.of(TEXT) if looks_like_id(term.values[0])]
    for texts in ids:
        ranges = [id_range(text) for text in texts]
        yield min(low for low, _ in ranges), max(high for _, high in ranges)


def _min_id_at(when: datetime) -> UUID:
    """Return the smallest UUIDv7 for this time. The version bits are not set, since it is only used for comparison."""
    return UUID(int=max(round(when.timestamp() * 1000), 0) << 80)


def time_from_id(id_: UUID) -> datetime | None:
    """Return the timestamp that is embedded in an id, or None if the id is not a UUIDv7."""
    return datetime.fromtimestamp((id_.int >> 80) / 1000, UTC) if id_.version == 7 else None


__all__ = ["GATHER", "Source", "choose_source", "remaining_terms", "time_from_id"]
