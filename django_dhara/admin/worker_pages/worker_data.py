"""Data for the pages of workers: running tasks, statistics, commands and stacks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Count, F, QuerySet, Window
from django.db.models.functions import RowNumber

from django_dhara import stats
from django_dhara.admin.task_page import tracebacks
from django_dhara.admin.text import visible, visible_lines
from django_dhara.database import sql
from django_dhara.models import Command, Task
from django_dhara.stats import RANGES, Point, Tally

#: The maximum number of running tasks shown for a worker, in the list and on its page.
MAX_TASKS_IN_LIST, MAX_TASKS_ON_PAGE = 5, 50
#: How many of the most recent commands are searched, and how many are shown.
MAX_COMMANDS_SEARCHED, MAX_COMMANDS_SHOWN = 10_000, 10
#: The maximum number of threads to show, and of characters per stack, counted from the innermost call.
MAX_THREADS, MAX_STACK_LENGTH = 300, 6000


def running_tasks(alias: str, workers: Iterable[UUID], named: int = MAX_TASKS_IN_LIST) -> dict[UUID, list[Task]]:
    """The running tasks of these workers, oldest run first, at most `named` for each. `number` has the full count."""
    tasks: QuerySet[Any] = Task.objects.using(alias).running().filter(worker_id__in=list(workers))
    by_worker: Any = {"partition_by": F("worker_id")}
    place = Window(RowNumber(), order_by=F("attempted_at").asc(), **by_worker)
    found: dict[Any, list[Task]] = defaultdict(list)
    shown = tasks.only("id", "function", "worker_id", "attempted_at").alias(place=place)
    for task in shown.annotate(number=Window(Count("*"), **by_worker)).filter(place__lte=named):
        found[task.worker_id].append(task)
    return found


def recent_totals(alias: str) -> Mapping[str, Tally]:
    """The statistics of the last five minutes, by worker id."""
    try:
        return stats.totals(alias, None, RANGES["5m"], "worker")
    except stats.TooSlow:
        return {}


def last_hour_series(alias: str, worker: UUID) -> Sequence[Point]:
    """The statistics of a worker for each minute of the last hour."""
    try:
        return stats.series(alias, None, RANGES["1h"], worker=worker)[""]
    except stats.TooSlow:
        return []


def recent_commands(alias: str, worker: UUID) -> Sequence[Command]:
    """The last commands to this worker, newest first, without those for a single task."""
    all_ = Command.objects.using(alias)
    oldest = (
        all_.order_by("-pk").values_list("pk", flat=True)[MAX_COMMANDS_SEARCHED : MAX_COMMANDS_SEARCHED + 1].first()
    )
    whole = (Command.Verb.DRAIN, Command.Verb.STACKS)
    asked = all_.filter(worker_id=worker, verb__in=whole, argument__isnull=True, pk__gt=oldest or 0)
    return list(asked.defer("answer").order_by("-pk")[:MAX_COMMANDS_SHOWN])


class Stack(NamedTuple):
    """Threads with the same stack."""

    threads: Sequence[str]
    text: str

    @property
    def names(self) -> str:
        """The names of the first threads."""
        return visible(", ".join(self.threads[:3]) + (" …" if len(self.threads) > 3 else ""))

    @property
    def where(self) -> str:
        """The innermost call in the project's own code, or else the innermost of all."""
        return tracebacks.error_location(self.text, "")

    @property
    def shown(self) -> str:
        return visible_lines(self.text)


# The answer can be megabytes long, so only the part that is shown is read.
_STACKS = f"""/* dhara:stacks */
SELECT thread, right(text, {MAX_STACK_LENGTH}) FROM (
    SELECT answer FROM dhara_command WHERE id = %(id)s AND jsonb_typeof(answer) = 'object') AS command
CROSS JOIN LATERAL jsonb_each_text(answer) AS stack(thread, text) ORDER BY thread LIMIT {MAX_THREADS}
"""


def stacks(alias: str, command: Command) -> list[Stack]:
    """Return the stacks from the answer to a STACKS command. Those most likely to show a problem come first.

    Stacks in the project's code come first, since such a function may hang. Longer stacks come next, since idle threads
    have short ones. The main thread is last: it runs the control loop.
    """
    same: dict[str, list[str]] = defaultdict(list)
    for thread, text in sql.on(alias)(_STACKS, {"id": command.pk}):
        same[text or ""].append(thread)
    return sorted((Stack(threads, text) for text, threads in same.items()), key=_stack_sort_key)


def _stack_sort_key(stack: Stack) -> tuple[bool, bool, int]:
    is_loop = any(thread.startswith("MainThread") for thread in stack.threads)
    return is_loop, not tracebacks.has_project_frame(stack.text), -stack.text.count("\n")
