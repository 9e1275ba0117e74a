"""Chooses which rows a search reads: the rows in a suitable index or, if there is no such index, the newest rows.

That set of rows is called a *source*. A small source is read in full and then sorted (see `Source.gathered`). Any other
source may have millions of rows, so it is scanned in index order, one fixed-size window at a time.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Literal
from uuid import UUID

from django.db.models import BooleanField, F, Func, Q, QuerySet, Subquery
from django.db.models.expressions import RawSQL

from django_dhara.access import redaction
from django_dhara.database import sql
from django_dhara.database.fragments import skip_scan
from django_dhara.database.times import to_utc
from django_dhara.database.tuning import TooSlow, time_limit
from django_dhara.models import REJOINED, Attempt, Task, TaskQuerySet
from django_dhara.search.conditions import (
    HELD_KINDS,
    IS_FAILING,
    conditions,
    find_warnings_of,
    find_worker_ids,
    id_range,
    looks_like_id,
    match_objects,
)
from django_dhara.search.language import TEXT, Search, Term, is_id
from django_dhara.search.state_words import NOT_DUE, Pending
from django_dhara.search.times import parse_moment
from django_dhara.states import FINAL, QUEUED, State
from django_dhara.tasks.scopes import AFTER_SCOPES, SEPARATOR

#: The maximum number of rows in a source that is read in full instead of one window at a time.
MAX_SMALL_SOURCE_ROWS = 50_000

#: The time limit, in seconds, for finding out whether a source has more than `MAX_SMALL_SOURCE_ROWS` rows.
TIMEOUT_SECONDS = 1.0

#: The allowed clock skew for the timestamp in a task id. That timestamp comes from the clock of the process that
#: enqueued the task.
CLOCK_TOLERANCE = timedelta(minutes=10)

#: Disables sorting, because the index already returns the rows in order. With missing or stale statistics, the planner
#: may wrongly expect only a few rows beyond the cursor, or thousands of tasks with the same finish time. In either case
#: it would read and sort all rows instead of using the index order. It also has no statistics on objects, and expects
#: so many tasks for each that it would scan the table. Where a sort is needed anyway, its inflated cost would trigger
#: JIT compilation, which takes longer than the query.
USE_INDEXES = {"enable_sort": "off", "enable_seqscan": "off", "jit": "off"}

Key = Literal["id", "finished_at"]


@dataclass(frozen=True, slots=True)
class Source:
    """The set of rows that a search reads."""

    #: The querysets that select the rows. If there are several, their rows are combined with UNION ALL.
    parts: tuple[TaskQuerySet, ...]
    #: The column by which the list is sorted. Ties are sorted by `id`.
    key: Key = "id"
    #: Whether the source is small enough to be read in full, instead of one window at a time.
    gathered: bool = False
    #: Whether all rows are known to be in one of the requested states.
    of_states: bool = False
    #: Whether other rows could match too, although no cursor leads to them.
    is_partial: bool = False


def resolve_ids(search: Search, alias: str) -> Search:
    """Turn each bare word that is the start of a task's id into an `id:` term, which can use the primary key.

    Other words remain as they are, because they may be the value of an argument. So does a plain number such as 4821,
    which is far more likely to be an order's number than the start of an id.
    """

    def resolve(term: Term) -> Term:
        is_task = term.field == TEXT and looks_like_id(term.values[0]) and _is_id_of_task(term.values[0].text, alias)
        return replace(term, field="id") if is_task else term

    return Search(tuple(map(resolve, search.terms)))


def _is_id_of_task(text: str, alias: str) -> bool:
    if redaction.is_redacting():
        return True  # arguments are not searched, so the word can only be an id
    is_number = text.isdecimal() and not text.startswith("0")
    return not is_number and Task.objects.using(alias).filter(id__range=id_range(text)).exists()


def choose_source(search: Search, alias: str, now: datetime, *, by_id: bool = False) -> Source:
    """Choose the rows to read for a search.

    Args:
        by_id: always sort by id, even for a search that is normally sorted by finish time.
    """
    tasks = Task.objects.using(alias)
    return (
        _source_by_key(search, tasks, alias)
        or _source_by_parent(search, tasks)
        or _source_by_object(search, tasks)
        or _source_by_warning(search, tasks, now)
        or _source_by_state(search, tasks, alias, now, by_id=by_id)
        or _source_by_failed_runs(search, tasks, now, may_be_partial=not by_id)
        or Source((_filter_by_id_range(search, tasks, now),))
    )


def remaining_terms(search: Search, where: Source) -> Search:
    """Remove the state terms if every row in the source already satisfies them. This may allow an index-only scan."""
    if not where.of_states:
        return search
    implied = [term for term in search.of("state") if not any(text.upper() in Pending.values for text in term.texts)]
    return Search(tuple(term for term in search.terms if term not in implied))


def _source_by_key(search: Search, tasks: TaskQuerySet, alias: str) -> Source | None:
    """Return a source that uses the idempotency key index, or None if the search cannot use that index.

    The index's first column is the function, so the key is looked up for every function that has idempotency keys.
    """
    key_terms = [term for term in search.of("key") if not any(value.is_pattern for value in term.values)]
    if not key_terms:
        return None
    functions = [function for [function] in sql.on(alias)(_FUNCTIONS_WITH_KEYS, {"most": MAX_FUNCTIONS + 1})]
    if len(functions) > MAX_FUNCTIONS:
        return None
    in_any_scope = Q(function__in=functions, idempotency_key__in=key_terms[0].texts)
    for key in key_terms[0].texts:
        in_any_scope |= Q(function__in=functions, idempotency_key__range=(key + SEPARATOR, key + AFTER_SCOPES))
    tasks_with_key = tasks.filter(in_any_scope, idempotency_key__isnull=False)
    return Source((tasks_with_key,), gathered=True)


#: The maximum number of functions for which a key is looked up. If more functions have idempotency keys, the search
#: does not use the key index.
MAX_FUNCTIONS = 2000

_FUNCTIONS_WITH_KEYS = f"""/* dhara:search_keyed */
WITH RECURSIVE {skip_scan("keyed", "dhara_task", "function", "idempotency_key IS NOT NULL")}
SELECT function FROM keyed LIMIT %(most)s
"""


def _source_by_parent(search: Search, tasks: TaskQuerySet) -> Source | None:
    parents = search.of("parent")
    if not parents:
        return None
    children = tasks.filter(parent_id__isnull=False, parent_id__in=[UUID(text) for text in parents[0].texts])
    return Source((children.order_by("parent_id", "id"),), gathered=True)


def _source_by_object(search: Search, tasks: TaskQuerySet) -> Source | None:
    terms = search.of("object")
    return _source_if_small((tasks.filter(match_objects(*terms[0].texts)),), of_states=False) if terms else None


def _source_by_warning(search: Search, tasks: TaskQuerySet, now: datetime) -> Source | None:
    if not (search.of("warning") or search.of("warned_after")):
        return None
    ids = find_warnings_of(search, search.of("warned_after")[:1], now).values("task_id")
    return _source_if_small((tasks.filter(_id_in(ids)),), of_states=False)


def _id_in(*id_lists: QuerySet[Any, Any]) -> Func:
    """With IN instead of an array, the planner might walk through all tasks."""
    arrays = [Subquery(ids, template="ARRAY(%(subquery)s)") for ids in id_lists]
    any_id = Func(*arrays, arg_joiner=" || ", template="ANY (%(expressions)s)")
    return Func(F("id"), any_id, arg_joiner=" = ", template="%(expressions)s", output_field=BooleanField())


def _source_by_failed_runs(
    search: Search, tasks: TaskQuerySet, now: datetime, *, may_be_partial: bool
) -> Source | None:
    """Return the tasks of the newest failed runs, because no index leads from a time to its runs.

    If those do not go back far enough, add the dead and the failing tasks of the function that is asked for.
    """
    if not (terms := search.of("failed_after")):
        return None
    runs, limit = Attempt.objects.using(tasks.db).order_by("-id"), MAX_SMALL_SOURCE_ROWS // 2
    first_unread = runs.values_list("ended_at", flat=True)[limit : limit + 1].first()
    is_partial = first_unread is not None and to_utc(first_unread) >= parse_moment(terms[0].texts[0], now)
    if is_partial and not may_be_partial:
        return None
    others = [_dead_tasks(search, tasks), _failing_tasks(search, tasks)] if is_partial else []
    ids = _id_in(runs.values("task_id")[:limit], *(each.values("id")[:limit] for each in others))
    return Source((tasks.filter(ids),), gathered=True, is_partial=is_partial)


def _source_by_state(search: Search, tasks: TaskQuerySet, alias: str, now: datetime, *, by_id: bool) -> Source | None:
    states = _possible_states(search)
    if _asks_for(search, "failing"):
        return _source_of_unfinished(search, (_failing_tasks(search, tasks),), now, of_states=False)
    if states == {State.RUNNING}:
        return _source_if_small((_running_tasks(search, tasks, alias),))
    if states and states <= set(QUEUED):
        pending_querysets = _pending_querysets(search, tasks) if State.PENDING in states else ()
        held_querysets = _held_querysets(search, tasks) if State.HELD in states else ()
        return _source_of_unfinished(search, (*pending_querysets, *held_querysets), now, of_states=True)
    if len(states) == 1 and states < set(FINAL):
        return _source_of_finished(search, tasks, states.pop(), now, by_id=by_id)
    return None


def _source_of_unfinished(
    search: Search, parts: tuple[TaskQuerySet, ...], now: datetime, *, of_states: bool
) -> Source | None:
    """Return these rows if they are few, or else those of them that match the cheap terms.

    If those are still too many, scan the table from the newest of them, so that a backlog cannot fill the first page.
    """
    if not parts:
        return None
    if source := _source_if_small(parts, of_states=of_states):
        return source
    alias, terms = parts[0].db, [term for term in search.terms if term.field in ("state", "is", "function", "backend")]
    parts = tuple(part.filter(conditions(Search(tuple(terms)), alias, now)) for part in parts)
    if source := _source_if_small(parts):
        return source
    try:
        with time_limit(alias, TIMEOUT_SECONDS, jit="off"):
            ids = [id_ for part in parts for id_ in part.order_by("-id").values_list("id", flat=True)[:1]]
    except TooSlow:
        return None
    rows = _filter_by_id_range(search, Task.objects.using(alias), now)
    return Source((rows.filter(id__lte=max(ids)),)) if ids else None


def _source_of_finished(
    search: Search, tasks: TaskQuerySet, state: State, now: datetime, *, by_id: bool
) -> Source | None:
    tasks = _filter_by_finish_time(search, tasks.filter(state=state, finished_at__isnull=False), now)
    if state == State.DEAD and _exact_functions(search) and (source := _source_if_small((_dead_tasks(search, tasks),))):
        return replace(source, key="id" if by_id else "finished_at")
    if by_id:
        return _source_if_small((tasks.order_by("finished_at"),))
    return Source((tasks,), "finished_at", of_states=True)


def _dead_tasks(search: Search, tasks: TaskQuerySet) -> TaskQuerySet:
    return tasks.filter(*_exact_functions(search), state=State.DEAD).order_by("backend", "function")


def _failing_tasks(search: Search, tasks: TaskQuerySet) -> TaskQuerySet:
    return tasks.filter(IS_FAILING, *_exact_functions(search)).order_by("backend", "function")


def _exact_functions(search: Search) -> list[Q]:
    return [Q(function__in=term.texts) for term in search.of("function") if all(value.exact for value in term.values)]


def _asks_for(search: Search, kind: str) -> bool:
    return any(term.texts == [kind] for term in search.of("is"))


#: The states that each value of `is:` and each tab implies. Values that are not listed imply PENDING.
_IMPLIED_STATES: dict[str, tuple[State, ...]] = {
    **dict.fromkeys(("late", "stopping"), (State.RUNNING,)),
    "failing": (*QUEUED, State.RUNNING),
    "dead_letter": (State.DEAD,),
    **dict.fromkeys(HELD_KINDS, (State.HELD,)),
    **dict.fromkeys(("retrying", "waiting", *NOT_DUE), QUEUED),
    **{state: (state,) for state in State},
}


def _possible_states(search: Search) -> set[State]:
    """Return the states that a matching task can have."""
    states = set(QUEUED if search.of("waits") else State)
    for term in (*search.of("state"), *search.of("is")):
        texts = map(str.upper, term.texts) if term.field == "state" else term.texts
        states &= {state for text in texts for state in _IMPLIED_STATES.get(text, (State.PENDING,))}
    return states


def _source_if_small(parts: tuple[TaskQuerySet, ...], *, of_states: bool = True) -> Source | None:
    """Return a source that is read in full, or None if there are too many rows for that."""
    try:
        with time_limit(parts[0].db, TIMEOUT_SECONDS, **USE_INDEXES):
            if any(part.values("id")[MAX_SMALL_SOURCE_ROWS : MAX_SMALL_SOURCE_ROWS + 1] for part in parts):
                return None
    except TooSlow:
        return None
    return Source(parts, gathered=True, of_states=of_states)


def _running_tasks(search: Search, tasks: TaskQuerySet, alias: str) -> TaskQuerySet:
    running_tasks = tasks.running().order_by("worker_id")
    for term in search.of("worker"):
        if not any(is_id(value.text) for value in term.values):
            running_tasks = running_tasks.filter(
                worker_id__in=[id_ for value in term.values for id_ in find_worker_ids(value, alias)]
            )
    return running_tasks


def _pending_querysets(search: Search, tasks: TaskQuerySet) -> tuple[TaskQuerySet, ...]:
    """Return one queryset for each index on PENDING tasks.

    The indexes cover ready tasks, scheduled tasks and tasks with a lost run.
    """
    pending_tasks = _filter_by_queue(search, tasks.pending())
    suspects = pending_tasks.suspects().order_by("backend", "-priority", "run_at", "id")
    if _asks_for(search, "suspect"):
        return (suspects,)
    return pending_tasks.trusted().order_by("backend", "queue", "priority", "run_at", "id"), suspects


def _held_querysets(search: Search, tasks: TaskQuerySet) -> tuple[TaskQuerySet, ...]:
    """Return querysets for the indexes of HELD tasks: those held by a limit, and those with unmet dependencies.

    Tasks with unmet dependencies have never run, so they cannot match `is:retrying` or `is:waiting`.
    """
    if any("held" not in term.texts for term in search.of("state")):  # a backlog of new tasks cannot match
        rejoined = tasks.filter(RawSQL(REJOINED, (), BooleanField())).order_by("backend")  # noqa: S611 - a constant
        return (_filter_by_queue(search, rejoined),)
    parts = [
        (
            {"held", "in_line", "retrying", "waiting"},
            tasks.in_line().order_by("backend", "queue", "function", "priority", "line"),
        ),
        ({"held", "awaiting"}, tasks.awaiting().order_by("id")),
    ]
    requested_kinds = [set(term.texts) for term in search.of("is")]
    return tuple(
        _filter_by_queue(search, part)
        for kinds, part in parts
        if all(kinds & term_kinds for term_kinds in requested_kinds)
    )


def _filter_by_queue(search: Search, tasks: TaskQuerySet) -> TaskQuerySet:
    for term in search.of("queue"):
        if not any(value.is_pattern for value in term.values):
            tasks = tasks.filter(queue__in=term.texts)
    return tasks


def _filter_by_finish_time(search: Search, tasks: TaskQuerySet, now: datetime) -> TaskQuerySet:
    """An `after` term is a lower bound for the finish time too, because a task cannot finish before it is enqueued."""
    for term in (*search.of("after"), *search.of("finished_after")):
        tasks = tasks.filter(finished_at__gte=parse_moment(term.texts[0], now))
    for term in search.of("finished_before"):
        tasks = tasks.filter(finished_at__lt=parse_moment(term.texts[0], now))
    return tasks


def _filter_by_id_range(search: Search, tasks: TaskQuerySet, now: datetime) -> TaskQuerySet:
    """Restrict the queryset to the range of ids that can match, based on the search's id and enqueue time terms."""
    for term in search.of("id"):
        lows, highs = zip(*map(id_range, term.texts), strict=True)
        tasks = tasks.filter(id__gte=min(lows), id__lte=max(highs))
    for term in search.of("after"):
        tasks = tasks.filter(id__gte=_min_id_at(parse_moment(term.texts[0], now) - CLOCK_TOLERANCE))
    for term in search.of("before"):
        tasks = tasks.filter(id__lte=_min_id_at(parse_moment(term.texts[0], now) + CLOCK_TOLERANCE))
    return tasks


def _min_id_at(moment: datetime) -> UUID:
    """Return the smallest UUIDv7 for this time. The version bits are not set, since it is only used for comparison."""
    return UUID(int=max(round(moment.timestamp() * 1000), 0) << 80)


def time_from_id(id_: UUID) -> datetime | None:
    """Return the timestamp that is embedded in an id, or None if the id is not a UUIDv7."""
    return datetime.fromtimestamp((id_.int >> 80) / 1000, UTC) if id_.version == 7 else None
