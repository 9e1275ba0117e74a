"""Groups dead tasks by function and error. The index `dhara_task_dead` covers the grouping query.

At most `MAX_COUNTED` dead tasks are counted. If there are more, the page shows a notice that the counts are incomplete.
In that case, each function gets an equal share of `MAX_COUNTED`, so that one function with a million dead tasks does
not crowd out the others.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from dataclasses import dataclass, field
from datetime import datetime
from itertools import groupby
from typing import Any
from uuid import UUID

from django.db.models import BooleanField, Q
from django.db.models.expressions import RawSQL
from django.db.models.functions import Now

from django_dhara.admin import databases
from django_dhara.admin.task_page import task_data, tracebacks
from django_dhara.admin.text import first_line
from django_dhara.database import sql
from django_dhara.database.fragments import skip_scan
from django_dhara.models import Task, TaskQuerySet
from django_dhara.models.tasks import IS_UNRESOLVED
from django_dhara.states import State

#: The maximum number of dead tasks to count and of groups to list. If there are more than `MAX_COUNTED` dead tasks,
#: only the tasks of up to `MAX_FUNCTIONS` functions are counted.
MAX_COUNTED, MAX_GROUPS, MAX_FUNCTIONS = 200_000, 100, 200
#: The number of hours that a group's chart covers, and the number of tasks per page in a group's task list.
CHART_HOURS, TASKS_PER_PAGE = 24, 50
#: Only this many characters at the end of a traceback are searched for the frame that raised the error.
TRACEBACK_TAIL_LENGTH = 6000
#: The timeout for the queries of the dead letter pages.
TIMEOUT_SECONDS = 3.0

# The subquery has the same ordering as the index, so PostgreSQL can use an index-only scan without sorting.
_GROUP_ALL_SQL = f"""
SELECT backend, function, error_class, error_fingerprint, count(*) AS number, min(finished_at) AS first,
       max(finished_at) AS last, 0 AS functions
FROM (SELECT backend, function, error_class, error_fingerprint, finished_at FROM dhara_task
      WHERE state = 'DEAD' AND {IS_UNRESOLVED}
      ORDER BY backend, function, error_class, error_fingerprint, finished_at LIMIT %(most)s + 1) AS dead
GROUP BY 1, 2, 3, 4
"""
# `_FUNCTIONS_CTE` finds the functions with a skip scan, which reads one index entry per function. This is raw SQL
# because the ORM does not support WITH RECURSIVE.
_GROUP_PER_FUNCTION_SQL = f"""
SELECT few.backend, few.function, error_class, error_fingerprint, number, first, last, (SELECT count(*) FROM few)
FROM few CROSS JOIN LATERAL (
    SELECT error_class, error_fingerprint, count(*) AS number, min(finished_at) AS first, max(finished_at) AS last
    FROM (SELECT error_class, error_fingerprint, finished_at FROM dhara_task AS task
          WHERE state = 'DEAD' AND task.backend = few.backend AND task.function = few.function AND {IS_UNRESOLVED}
          ORDER BY error_class, error_fingerprint, finished_at
          LIMIT (SELECT %(most)s / greatest(count(*), 1) FROM few)) AS dead
    GROUP BY 1, 2) AS one
"""
_FUNCTIONS_CTE = f"""
WITH RECURSIVE {skip_scan("known", "dhara_task", "backend, function", "state = 'DEAD'")},
few AS MATERIALIZED (
    SELECT * FROM known WHERE %(function)s::text IS NULL OR function = %(function)s LIMIT %(functions)s
)"""
_GROUPS_SQL = """/* dhara:dead_letters */ {few}
SELECT backend, function, error_class, error_fingerprint, number, first, last, now(), count(*) OVER (),
       (sum(number) OVER ())::bigint, functions
FROM ({groups}) AS found(backend, function, error_class, error_fingerprint, number, first, last, functions)
ORDER BY {order} DESC, backend, function, error_class, error_fingerprint LIMIT %(groups)s
"""
#: Maps each sort option of the page to the column by which the groups are sorted.
SORT_COLUMNS = {"last": "last", "count": "number", "first": "first"}


#: The backend, function, error class and fingerprint of a group.
Key = tuple[str, str, str | None, str | None]


@dataclass(slots=True)
class Group:
    """A group of dead tasks that have the same function and the same error."""

    backend: str
    function: str
    error_class: str | None
    #: The error's fingerprint, which is derived from the exception class and the location where it was raised.
    place: str | None
    count: int
    first: datetime
    last: datetime
    #: The number of tasks that died in each of the last 24 hours, newest first.
    hours: list[int] = field(default_factory=list)
    #: The id of the group's newest task, the first line of that task's last error message, and the location where the
    #: error was raised.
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
    """The groups of dead tasks to list, and their totals."""

    groups: list[Group]
    now: datetime | None = None
    #: `number` is the total number of groups, and `tasks` is the total number of tasks. `is_cut` is true if there were
    #: too many tasks to count them all.
    number: int = 0
    tasks: int = 0
    is_cut: bool = False


def load_groups(alias: str, *, function: str | None = None, order: str = "last") -> DeadLetterGroups:
    """Return the groups of dead tasks. By default, the group with the most recent failure comes first.

    Args:
        function: if given, return only the groups for this function.
        order: a key of `SORT_COLUMNS`.
    """
    # Force an index scan. The planner might otherwise choose a table scan when statistics are stale or the table needs
    # vacuuming. The settings are changed only for the current transaction, so this also works behind a pooler.
    with databases.time_limit(alias, TIMEOUT_SECONDS, enable_seqscan="off", enable_bitmapscan="off"):
        result = _query_groups(alias, function, order, per_function=function is not None)
        if not result.is_cut and result.tasks > MAX_COUNTED:
            result = _query_groups(alias, function, order, per_function=True)
            result.is_cut = True
        _add_samples(alias, result.groups)
    return result


def _query_groups(alias: str, function: str | None, order: str, *, per_function: bool) -> DeadLetterGroups:
    values = {"most": MAX_COUNTED, "function": function, "functions": MAX_FUNCTIONS, "groups": MAX_GROUPS}
    cte, groups = (_FUNCTIONS_CTE, _GROUP_PER_FUNCTION_SQL) if per_function else ("", _GROUP_ALL_SQL)
    rows = sql.on(alias)(_GROUPS_SQL.format(few=cte, groups=groups, order=SORT_COLUMNS[order]), values)
    result = DeadLetterGroups([Group(*row[:7]) for row in rows])
    for *_, now, group_count, tasks, functions in rows[:1]:
        result.now, result.number, result.tasks = now, group_count, tasks
        result.is_cut = functions == MAX_FUNCTIONS or (per_function and tasks >= MAX_COUNTED)
    return result


# For each group, `_SAMPLES_SQL` reads the newest task and its last attempt (one index entry each), and counts the tasks
# that died in each of the last 24 hours. A NULL error class or fingerprint needs a separate IS NULL condition.
#
# The time filter compares the fingerprint as well as `finished_at`. If it compared only `finished_at`, PostgreSQL might
# choose the index `dhara_task_finished` and read all dead tasks once per group.
_CHART_START = "now() - make_interval(hours => %(hours)s)"
_SAMPLES_SQL = """/* dhara:dead_samples */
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
    def null_columns(group: Group) -> tuple[bool, bool]:
        return group.error_class is None, group.place is None

    for (is_class_null, is_fingerprint_null), batch in groupby(sorted(groups, key=null_columns), key=null_columns):
        statement = _SAMPLES_SQL.format(
            class_="IS NULL" if is_class_null else "= wanted.class",
            place_="IS NULL" if is_fingerprint_null else "= wanted.place",
            since=f"finished_at > {_CHART_START}"
            if is_fingerprint_null
            else f"(error_fingerprint, finished_at) > (wanted.place, {_CHART_START})",
        )
        _fetch_samples(alias, statement, list(batch))


def _fetch_samples(alias: str, statement: str, groups: list[Group]) -> None:
    backends, functions, classes, fingerprints = map(list, zip(*(group.key for group in groups), strict=True))
    values = {"backend": backends, "function": functions, "class": classes, "place": fingerprints}
    rows = sql.on(alias)(statement, {**values, "frames": TRACEBACK_TAIL_LENGTH, "hours": CHART_HOURS})
    for position, id_, message, trace, hours in rows:
        group, by_hour = groups[position - 1], json.loads(hours)
        group.hours = [by_hour.get(str(hour), 0) for hour in range(CHART_HOURS)]
        group.task, group.message = id_, first_line(message or "")
        group.frame = tracebacks.error_location(trace or "", group.function)


# The detail page of a group


def tasks_in_group(alias: str, key: Key) -> TaskQuerySet:
    """Return a queryset of the dead tasks in a group."""
    backend, function, error_class, fingerprint = key
    tasks = Task.objects.using(alias).filter(state=State.DEAD, backend=backend, function=function)
    return tasks.filter(error_class=error_class, error_fingerprint=fingerprint)


def capped_count(tasks: TaskQuerySet) -> int:
    """Return the number of tasks, or `MAX_COUNTED` + 1 if there are more than `MAX_COUNTED`."""
    return tasks.order_by("-finished_at").values("finished_at")[: MAX_COUNTED + 1].count()


_CURSOR_CONDITION = "(error_fingerprint, finished_at) <= (%s, %s)"


def get_task_page(tasks: TaskQuerySet, place: str | None, before: tuple[datetime, UUID] | None) -> list[Any]:
    """Return a page of tasks, newest first. If there is a next page, one extra task is included to indicate this.

    Args:
        place: the fingerprint of the group.
        before: the finish time and id of the last task on the previous page.
    """
    if before is not None:
        when, id_ = before
        # Comparing both columns at once makes PostgreSQL use `dhara_task_dead` rather than `dhara_task_finished`.
        upper_bound = RawSQL(_CURSOR_CONDITION, [place, when], output_field=BooleanField())  # noqa: S611 - values are bound
        tasks = tasks.filter(Q(finished_at__lte=when) if place is None else upper_bound)
        tasks = tasks.exclude(finished_at=when, id__gte=id_)
    sorted_tasks = tasks.order_by("-finished_at", "-id").annotate(now=Now())
    columns = ("id", "function", "queue", "failures", "lost", "max_attempts", "state", "enqueued_at", "finished_at")
    return list(sorted_tasks.only(*columns)[: TASKS_PER_PAGE + 1])


@dataclass(slots=True)
class Sample:
    """A sample task from a group, together with its arguments, its last attempt and the parsed traceback."""

    task: Any
    attempt: Any = None
    pieces: list[tracebacks.TracebackSection] = field(default_factory=list)
    payload: task_data.Document | None = None


def load_sample(alias: str, tasks: TaskQuerySet, *, may_see_logs: bool = False) -> Sample | None:
    """Return the most recently finished of these tasks, with its last error and its arguments."""
    newest_id = tasks.order_by("-finished_at").values_list("pk", flat=True).first()
    task = task_data.with_documents(Task.objects.using(alias)).filter(pk=newest_id).first() if newest_id else None
    if task is None:
        return None
    attempt = task_data.attempts_of(alias, task.pk).first()
    task_data.mask_secrets(alias, task, filter(None, [attempt]), may_see_logs=may_see_logs)
    sections = tracebacks.split_traceback(attempt.trace, task.function) if attempt else []
    payload = next((document for document in task_data.build_documents(task) if document.name == "payload"), None)
    return Sample(task, attempt, sections, payload)
