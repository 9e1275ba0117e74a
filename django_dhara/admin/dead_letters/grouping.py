"""Dead tasks, grouped by function and error. The index `dhara_task_dead` covers the grouping query.

Up to `MAX_COUNTED` dead tasks are counted. If there are more, each function gets an equal share of that limit, so that
a function with a million dead tasks does not hide the others. The page then shows a notice.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Any
from uuid import UUID

from django.db import connections
from django.db.models import BooleanField, F, Q
from django.db.models.expressions import RawSQL
from django.db.models.functions import Left, Length, Now, Right

from django_dhara.admin import databases
from django_dhara.admin.task_page import task_data, tracebacks
from django_dhara.admin.text import first_line
from django_dhara.models import Attempt, Task, TaskQuerySet
from django_dhara.states import State

#: The maximum number of dead tasks to count, groups to list, and functions to read when there are too many tasks.
MAX_COUNTED, MAX_GROUPS, MAX_FUNCTIONS = 200_000, 100, 200
#: The number of hours in a group's chart, and the number of tasks on each page of a group.
HOURS, TASKS = 24, 50
#: How many characters at the end of a traceback are searched for the innermost frame of the project.
TRACEBACK_TAIL_LENGTH = 6000
#: Seconds after which a query is canceled.
TIMEOUT_SECONDS = 3.0

# The subquery is ordered like the index, so PostgreSQL neither sorts nor reads the table.
_GROUP_ALL = """
SELECT backend, function, error_class, error_fingerprint, count(*) AS number, min(finished_at) AS first,
       max(finished_at) AS last, 0 AS functions
FROM (SELECT backend, function, error_class, error_fingerprint, finished_at FROM dhara_task WHERE state = 'DEAD'
      ORDER BY backend, function, error_class, error_fingerprint, finished_at LIMIT %(most)s + 1) AS dead
GROUP BY 1, 2, 3, 4
"""
# A skip scan finds the functions. It reads one index entry for each. The ORM does not support WITH RECURSIVE.
_GROUP_PER_FUNCTION = """
SELECT few.backend, few.function, error_class, error_fingerprint, number, first, last, (SELECT count(*) FROM few)
FROM few CROSS JOIN LATERAL (
    SELECT error_class, error_fingerprint, count(*) AS number, min(finished_at) AS first, max(finished_at) AS last
    FROM (SELECT error_class, error_fingerprint, finished_at FROM dhara_task AS task
          WHERE state = 'DEAD' AND task.backend = few.backend AND task.function = few.function
          ORDER BY error_class, error_fingerprint, finished_at
          LIMIT (SELECT %(most)s / greatest(count(*), 1) FROM few)) AS dead
    GROUP BY 1, 2) AS one
"""
_FUNCTIONS_CTE = """
WITH RECURSIVE known AS (
    (SELECT backend, function FROM dhara_task WHERE state = 'DEAD' ORDER BY backend, function LIMIT 1)
    UNION ALL
    SELECT following.* FROM known CROSS JOIN LATERAL (
        SELECT backend, function FROM dhara_task
        WHERE state = 'DEAD' AND (backend, function) > (known.backend, known.function)
        ORDER BY backend, function LIMIT 1) AS following
),
few AS MATERIALIZED (
    SELECT * FROM known WHERE %(function)s::text IS NULL OR function = %(function)s LIMIT %(functions)s
)"""
_GROUPS = """/* dhara:dead_letters */ {few}
SELECT backend, function, error_class, error_fingerprint, number, first, last, now(), count(*) OVER (),
       (sum(number) OVER ())::bigint, functions
FROM ({groups}) AS found(backend, function, error_class, error_fingerprint, number, first, last, functions)
ORDER BY {order} DESC, backend, function, error_class, error_fingerprint LIMIT %(groups)s
"""
#: The possible orders of the groups.
ORDERS = {"last": "last", "count": "number", "first": "first"}


#: The backend, function, error class and fingerprint of a group.
Key = tuple[str, str, str | None, str | None]


@dataclass(slots=True)
class Group:
    """Dead tasks of one function with one error."""

    backend: str
    function: str
    error_class: str | None
    #: The fingerprint of the error, which depends on its class and on where it was raised.
    place: str | None
    count: int
    first: datetime
    last: datetime
    #: The number of tasks that died in each of the last 24 hours, newest first.
    hours: list[int] = field(default_factory=list)
    #: The id of the group's newest task, the first line of its last error message, and where that error was raised.
    task: UUID | None = None
    message: str = ""
    frame: str = ""

    @property
    def key(self) -> Key:
        return self.backend, self.function, self.error_class, self.place

    @property
    def parameters(self) -> dict[str, str]:
        """The query parameters for the group's URL. NULL values are left out."""
        names = {"backend": self.backend, "function": self.function, "error": self.error_class, "place": self.place}
        return {name: value for name, value in names.items() if value is not None}


@dataclass(slots=True)
class DeadLetterGroups:
    """Groups of dead tasks."""

    groups: list[Group]
    now: datetime | None = None
    #: The total number of groups and of tasks. `is_cut` is true if not all tasks were counted.
    number: int = 0
    tasks: int = 0
    is_cut: bool = False


def letters(alias: str, *, function: str | None = None, order: str = "last") -> DeadLetterGroups:
    """Return the groups of dead tasks. By default, the group with the most recent death comes first.

    Args:
        function: only groups of this function.
        order: one of `ORDERS`.
    """
    with databases.time_limit(alias, TIMEOUT_SECONDS), _force_index_scan(alias):
        found = _query_groups(alias, function, order, of_each=function is not None)
        if not found.is_cut and found.tasks > MAX_COUNTED:
            found = _query_groups(alias, function, order, of_each=True)
            found.is_cut = True
        _add_samples(alias, found.groups)
    return found


@contextmanager
def _force_index_scan(alias: str) -> Iterator[None]:
    """Make PostgreSQL use the index. Otherwise it may read the table, if its statistics are old or vacuum has not run.

    The settings apply to the current transaction, so they also work behind a pooler.
    """
    switches = "SELECT set_config(name, %s, true) FROM unnest(ARRAY['enable_seqscan', 'enable_bitmapscan']) AS name"
    with connections[alias].cursor() as cursor:
        cursor.execute(switches, ["off"])
        yield
        cursor.execute(switches, ["on"])


def _query_groups(alias: str, function: str | None, order: str, *, of_each: bool) -> DeadLetterGroups:
    values = {"most": MAX_COUNTED, "function": function, "functions": MAX_FUNCTIONS, "groups": MAX_GROUPS}
    few, groups = (_FUNCTIONS_CTE, _GROUP_PER_FUNCTION) if of_each else ("", _GROUP_ALL)
    with connections[alias].cursor() as cursor:
        cursor.execute(_GROUPS.format(few=few, groups=groups, order=ORDERS[order]), values)
        rows = cursor.fetchall()
    found = DeadLetterGroups([Group(*row[:7]) for row in rows])
    for *_, now, number, tasks, functions in rows[:1]:
        found.now, found.number, found.tasks = now, number, tasks
        found.is_cut = functions == MAX_FUNCTIONS or (of_each and tasks >= MAX_COUNTED)
    return found


# For each group, this reads the newest task and its last attempt (one index entry each), and counts the tasks that died
# in each hour of the last day. NULL values need a separate condition. With a condition on `finished_at` alone,
# PostgreSQL might use the index `dhara_task_finished` and read all dead tasks for each group.
_SINCE = "now() - make_interval(hours => %(hours)s)"
_SAMPLES = """/* dhara:dead_samples */
SELECT wanted.nr, newest.id, last.message, last.traceback, coalesce(day.hours, '{{}}')
FROM unnest(%(backend)s::text[], %(function)s::text[], %(class)s::text[], %(place)s::text[])
     WITH ORDINALITY AS wanted(backend, function, class, place, nr)
CROSS JOIN LATERAL (
    SELECT id FROM dhara_task AS task
    WHERE state = 'DEAD' AND task.backend = wanted.backend AND task.function = wanted.function
          AND task.error_class {class_} AND task.error_fingerprint {place_}
    ORDER BY finished_at DESC LIMIT 1) AS newest
LEFT JOIN LATERAL (
    SELECT left(message, 1000) AS message, right(traceback, %(frames)s) AS traceback FROM dhara_attempt
    WHERE task_id = newest.id ORDER BY dhara_attempt.id DESC LIMIT 1) AS last ON true
CROSS JOIN LATERAL (
    SELECT jsonb_object_agg(extract(epoch FROM now() - hour)::int / 3600, number)::text AS hours
    FROM (SELECT date_bin('1 hour', least(finished_at, now() - interval '1 us'), now()) + interval '1 hour' AS hour,
                 count(*) AS number
          FROM dhara_task AS task
          WHERE state = 'DEAD' AND task.backend = wanted.backend AND task.function = wanted.function
                AND task.error_class {class_} AND task.error_fingerprint {place_}
                AND {since}
          GROUP BY 1) AS by_hour) AS day
"""


def _add_samples(alias: str, groups: Iterable[Group]) -> None:
    def null_pattern(group: Group) -> tuple[bool, bool]:
        return group.error_class is None, group.place is None

    for (no_class, no_place), alike in groupby(sorted(groups, key=null_pattern), key=null_pattern):
        statement = _SAMPLES.format(
            class_="IS NULL" if no_class else "= wanted.class",
            place_="IS NULL" if no_place else "= wanted.place",
            since=f"finished_at > {_SINCE}"
            if no_place
            else f"(error_fingerprint, finished_at) > (wanted.place, {_SINCE})",
        )
        _fetch_samples(alias, statement, list(alike))


def _fetch_samples(alias: str, statement: str, groups: list[Group]) -> None:
    backends, functions, classes, places = (list(names) for names in zip(*(group.key for group in groups), strict=True))
    values = {"backend": backends, "function": functions, "class": classes, "place": places}
    with connections[alias].cursor() as cursor:
        cursor.execute(statement, {**values, "frames": TRACEBACK_TAIL_LENGTH, "hours": HOURS})
        for number, id_, message, trace, hours in cursor.fetchall():
            group, by_hour = groups[number - 1], json.loads(hours)
            group.hours = [by_hour.get(str(hour), 0) for hour in range(HOURS)]
            group.task, group.message = id_, first_line(message or "")
            group.frame = tracebacks.error_location(trace or "", group.function)


# One group


def tasks_in_group(alias: str, key: Key) -> TaskQuerySet:
    """The dead tasks of a group."""
    backend, function, error_class, place = key
    tasks = Task.objects.using(alias).filter(state=State.DEAD, backend=backend, function=function)
    by_class = Q(error_class__isnull=True) if error_class is None else Q(error_class=error_class)
    by_place = Q(error_fingerprint__isnull=True) if place is None else Q(error_fingerprint=place)
    return tasks.filter(by_class, by_place)


def capped_count(tasks: TaskQuerySet) -> int:
    """The number of tasks, or `MAX_COUNTED` + 1 if there are more."""
    return tasks.order_by("-finished_at").values("finished_at")[: MAX_COUNTED + 1].count()


_UNTIL = "(error_fingerprint, finished_at) <= (%s, %s)"


def get_task_page(tasks: TaskQuerySet, place: str | None, before: tuple[datetime, UUID] | None) -> list[Any]:
    """Return a page of tasks, newest first. It includes one extra task if there is a next page.

    Args:
        place: the fingerprint of the group.
        before: `finished_at` and id of the last task on the previous page.
    """
    if before is not None:
        when, id_ = before
        # As in `_SAMPLES`: with a condition on two columns, PostgreSQL uses the index of dead tasks.
        bound = RawSQL(_UNTIL, [place, when], output_field=BooleanField())  # noqa: S611 - parameters
        tasks = tasks.filter(Q(finished_at__lte=when) if place is None else bound)
        tasks = tasks.exclude(finished_at=when, id__gte=id_)
    ordered = tasks.order_by("-finished_at", "-id").annotate(now=Now())
    shown = ("id", "function", "queue", "failures", "lost", "max_attempts", "state", "enqueued_at", "finished_at")
    return list(ordered.only(*shown)[: TASKS + 1])


@dataclass(slots=True)
class Sample:
    """A task with its last error and its arguments."""

    task: Any
    attempt: Any = None
    pieces: list[tracebacks.TracebackSection] = field(default_factory=list)
    payload: task_data.Document | None = None


def load_sample(alias: str, tasks: TaskQuerySet) -> Sample | None:
    """Return the most recently finished of these tasks, with its last error and its arguments."""
    first = tasks.order_by("-finished_at").values_list("pk", flat=True).first()
    task = task_data.with_documents(Task.objects.using(alias)).filter(pk=first).first() if first else None
    if task is None:
        return None
    attempts = Attempt.objects.using(alias).filter(task_id=task.pk).defer("traceback", "message")
    attempt: Any = (
        attempts.annotate(
            told=Left("message", 2000),
            trace=Right("traceback", task_data.MAX_TRACEBACK_LENGTH),
            size=Length(F("traceback")),
        )
        .order_by("-id")
        .first()
    )
    pieces = tracebacks.split_traceback(attempt.trace, task.function) if attempt else []
    payload = next((each for each in task_data.build_documents(task) if each.name == "payload"), None)
    return Sample(task, attempt, pieces, payload)
