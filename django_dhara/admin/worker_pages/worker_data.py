"""Data for the worker pages: running tasks, statistics, commands and stacks."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple
from uuid import UUID

from django.db.models import Count, F, QuerySet, Window
from django.db.models.functions import RowNumber

from django_dhara.admin.task_page import tracebacks
from django_dhara.admin.text import visible, visible_lines
from django_dhara.database import sql
from django_dhara.database.tuning import TooSlow
from django_dhara.models import Command, Task
from django_dhara.stats import aggregates
from django_dhara.stats.aggregates import RANGES, Point
from django_dhara.stats.tally import Tally

#: The maximum number of running tasks to show per worker, in the worker list and on the detail page.
MAX_TASKS_IN_LIST, MAX_TASKS_ON_PAGE = 5, 50
#: A worker's commands are looked up in the newest `MAX_COMMANDS_SEARCHED` rows of the command table, and at most
#: `MAX_COMMANDS_SHOWN` of them are shown.
MAX_COMMANDS_SEARCHED, MAX_COMMANDS_SHOWN = 10_000, 10
#: The maximum number of threads to show, and the maximum length of a stack trace. If a stack trace is truncated, its
#: innermost calls are kept.
MAX_THREADS, MAX_STACK_LENGTH = 300, 6000


def running_tasks(alias: str, workers: Iterable[UUID], named: int) -> dict[UUID, list[Task]]:
    """Return the running tasks of each worker, oldest first. `named` is the maximum number of tasks per worker.

    Each task is annotated with `number`, the total number of tasks that its worker is running.
    """
    tasks: QuerySet[Any] = Task.objects.using(alias).running().filter(worker_id__in=list(workers))
    partition: Any = {"partition_by": F("worker_id")}
    position = Window(RowNumber(), order_by=F("attempted_at").asc(), **partition)
    tasks_by_worker: dict[Any, list[Task]] = defaultdict(list)
    ranked_tasks = tasks.only("id", "function", "worker_id", "attempted_at").alias(position=position)
    for task in ranked_tasks.annotate(number=Window(Count("*"), **partition)).filter(position__lte=named):
        tasks_by_worker[task.worker_id].append(task)
    return tasks_by_worker


def recent_totals(alias: str) -> Mapping[str, Tally | None]:
    """Return the statistics of the last five minutes, by worker id. Each is None if they take too long to load."""
    try:
        return defaultdict(Tally, aggregates.totals(alias, None, RANGES["5m"], "worker"))
    except TooSlow:
        return defaultdict(lambda: None)


def last_hour_series(alias: str, worker: UUID) -> Sequence[Point]:
    """Return a worker's statistics for each minute of the last hour."""
    try:
        return aggregates.series(alias, None, RANGES["1h"], worker=worker)[""]
    except TooSlow:
        return []


def recent_commands(alias: str, worker: UUID) -> Sequence[Command]:
    """Return the latest commands sent to this worker, newest first. Commands that target one task are excluded."""
    commands = Command.objects.using(alias)
    cutoff_id = (
        commands.order_by("-pk").values_list("pk", flat=True)[MAX_COMMANDS_SEARCHED : MAX_COMMANDS_SEARCHED + 1].first()
    )
    worker_verbs = (Command.Verb.DRAIN, Command.Verb.STACKS)
    worker_commands = commands.filter(
        worker_id=worker, verb__in=worker_verbs, argument__isnull=True, pk__gt=cutoff_id or 0
    )
    return list(worker_commands.defer("answer").order_by("-pk")[:MAX_COMMANDS_SHOWN])


class Stack(NamedTuple):
    """A stack trace, and the threads that share it."""

    threads: Sequence[str]
    text: str

    @property
    def names(self) -> str:
        """The names of the first three threads."""
        return visible(", ".join(self.threads[:3]) + (" …" if len(self.threads) > 3 else ""))

    @property
    def location(self) -> str:
        """The innermost frame in the project's own code, or the innermost frame overall if there is none."""
        return tracebacks.error_location(self.text, "")

    @property
    def display_text(self) -> str:
        return visible_lines(self.text)


# A worker's response (the `answer` column) can be megabytes long, so only the part that is displayed is fetched.
_STACKS = f"""/* dhara:stacks */
SELECT thread, right(text, {MAX_STACK_LENGTH}) FROM (
    SELECT answer FROM dhara_command WHERE id = %(id)s AND jsonb_typeof(answer) = 'object') AS command
CROSS JOIN LATERAL jsonb_each_text(answer) AS stack(thread, text) ORDER BY thread LIMIT {MAX_THREADS}
"""


def stacks(alias: str, command: Command) -> list[Stack]:
    """Return the stack traces from a worker's response to a STACKS command, most relevant first.

    Stacks that include project code come first, since they may show a hanging task. The others are sorted longest
    first, since idle threads have short stacks. The main thread is last, because it only runs the worker's control
    loop.
    """
    threads_by_stack: dict[str, list[str]] = defaultdict(list)
    for thread, text in sql.on(alias)(_STACKS, {"id": command.pk}):
        threads_by_stack[text or ""].append(thread)
    return sorted((Stack(threads, text) for text, threads in threads_by_stack.items()), key=_stack_sort_key)


def _stack_sort_key(stack: Stack) -> tuple[bool, bool, int]:
    is_main_thread = any(thread.startswith("MainThread") for thread in stack.threads)
    return is_main_thread, not tracebacks.has_project_frame(stack.text), -stack.text.count("\n")
