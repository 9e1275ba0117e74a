"""Finds out whether a failing function has recovered. The sums of a period hide which runs came last."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from datetime import timedelta
from typing import Any, NamedTuple

from django.db.models import F, Sum
from django.db.models.functions import Now

from django_dhara import search
from django_dhara.database import sql
from django_dhara.models import Minute, Task
from django_dhara.states import State
from django_dhara.stats.current import COUNT_LIMIT
from django_dhara.stats.failures import CAUSE
from django_dhara.stats.rules import FAILED_SHARE


class Runs(NamedTuple):
    """The runs of a function in one minute."""

    completed: int
    failed: int


def read_runs(database: str, functions: Collection[str]) -> dict[str, list[Runs]]:
    """Return the minutes of the last hour in which each function has run, newest first.

    If a function has recovered within its last minute, the runs since then come first, like a minute of their own.
    """
    minutes = Minute.objects.using(database).filter(function__in=functions, minute__gt=Now() - timedelta(minutes=61))
    rows: Any = minutes.values_list("function", "minute").annotate(Sum("completed"), bad=Sum(F("failed") + F("lost")))
    runs: dict[str, list[Runs]] = {function: [] for function in functions}
    for function, _minute, *counts in rows.order_by("-minute"):
        if any(counts):
            runs[function].append(Runs(*counts))
    for function, own in runs.items():
        if own and all(own[0]) and (count := _count_since_recovery(database, function)):
            own.insert(0, Runs(count, 0))
    return runs


# No index leads from a function to its attempts, so only the newest are read.
LAST_ERROR = f"""/* dhara:alert_error */
SELECT coalesce({CAUSE}, error_class), ended_at
FROM (SELECT id, task_id, error_class, message, ended_at FROM dhara_attempt ORDER BY id DESC LIMIT {COUNT_LIMIT}) AS run
WHERE (SELECT function FROM dhara_task WHERE id = run.task_id) = %(function)s ORDER BY id DESC LIMIT 1
"""


def _count_since_recovery(database: str, function: str) -> int:
    """Count the tasks that have completed since the last error, unless a failed task is left."""
    if not (rows := sql.on(database)(LAST_ERROR, {"function": function})):
        return 0
    tasks, failed_at, minute = Task.objects.using(database).filter(function=function), rows[0][1], timedelta(minutes=1)
    if tasks.filter(state=State.DEAD, finished_at__gt=failed_at - minute).exists() or awaits_retry(database, function):
        return 0
    return tasks.filter(state=State.COMPLETED, finished_at__range=(failed_at, failed_at + minute)).count()


def works_again(minutes: Sequence[Runs]) -> bool:
    """Return whether the latest runs have completed. A busy function may have a few failures among them."""
    if not (minutes and minutes[0].completed):
        return False
    completed, failed = map(sum, zip(*minutes[:5], strict=True))
    return not minutes[0].failed or failed < FAILED_SHARE * (completed + failed)


def awaits_retry(database: str, function: str) -> bool:
    terms = search.parse("is:retrying -is:waiting").replaced("function", search.Value(function, exact=True))
    page = search.page(database, terms, size=1)
    if page.ids or page.looked.complete:
        return bool(page.ids)
    # The search has read only a part of a very long queue. Each of these conditions has an index.
    failed = Task.objects.using(database).filter(function=function, failures__gt=0)
    return failed.filter(state=State.PENDING, lost=0).exists() or failed.filter(state=State.HELD, awaits=None).exists()
