"""The parts of a task's page that refresh automatically: its progress, and the stack of the running function."""

from __future__ import annotations

from typing import Any, NamedTuple
from uuid import UUID

from django.db import transaction
from django.db.models import TextField
from django.db.models.functions import Cast, Left, Length, Now
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin.task_page import tracebacks
from django_dhara.admin.text import Job, first_line, format_number, visible
from django_dhara.database import sql
from django_dhara.models import Command, Task
from django_dhara.progress.values import MAX_PROGRESS_LENGTH, parse_value
from django_dhara.states import QUEUED, State
from django_dhara.tasks.backends import wake_at_commit

#: The page's refresh intervals, in seconds. `PROGRESS_SECONDS` applies while the task is running or due, and
#: `STACK_SECONDS` applies while the page is waiting for a stack trace.
PROGRESS_SECONDS, STACK_SECONDS = 2.0, 0.3
#: The refresh interval, in seconds, for a task that is scheduled for later.
SCHEDULED_SECONDS = 30.0
#: The refresh interval, in seconds, for a held task. Held tasks are refreshed less often than running tasks, because
#: counting the tasks that they are waiting on can be slow.
HELD_SECONDS = 5.0
#: How long to wait for a stack trace before the page reports that the worker has not responded.
STACK_TIMEOUT_SECONDS = 3.0


class Gauge(NamedTuple):
    """The progress that a task has reported, for display as a progress bar."""

    #: The percentage completed, from 0 to 100, or None if it is unknown.
    percent: float | None
    #: The text that is shown next to the progress bar.
    said: str


def parse_progress(text: str | None) -> Gauge | None:
    """Parse the JSON saved by `context.progress()`. Return None if it cannot be shown as a bar or a message."""
    percent, done, total, message, failed = parse_value(text)
    parts = [first_line(message)] if message else []
    if failed:
        parts.insert(0, ngettext("%(count)s failed", "%(count)s failed", failed) % {"count": format_number(failed)})
    if done is not None and total is not None:
        parts.insert(0, _("%(done)s of %(of)s") % {"done": format_number(done), "of": format_number(total)})
    return Gauge(percent, ", ".join(parts)) if parts or percent is not None else None


def refresh_interval(task: Any) -> float | None:
    """Return the number of seconds until the next refresh, or None if the task and its subtasks have finished."""
    if task.finished_at:
        return HELD_SECONDS if task.shown_state == Job.PART_OPEN else None
    if task.state == State.PENDING:
        seconds_until_due: float = (task.run_at - task.now).total_seconds()
        return min(max(seconds_until_due, PROGRESS_SECONDS), SCHEDULED_SECONDS)
    return HELD_SECONDS if task.state == State.HELD else PROGRESS_SECONDS


def reload_marker(task: Any) -> str:
    """Return a value that changes whenever the whole page needs reloading, rather than just its status section."""
    is_scheduled = task.state in QUEUED and task.run_at > task.now
    is_stopping = task.cancel_requested_at is not None
    return f"{task.state} {task.lease} {is_scheduled} {task.awaits} {is_stopping}{_step_marker(task)}"


#: Changes when a running task stores a step, or when `each()` advances.
_STEP_MARKER = """/* dhara:step_marker */
SELECT count(*), sum(hashtext(value)) FILTER (WHERE kind = 'EACH') FROM dhara_step WHERE task_id = %(task)s"""


def _step_marker(task: Any) -> str:
    if task.state != State.RUNNING:
        return ""
    [[count, positions]] = sql.on(task.database)(_STEP_MARKER, {"task": task.pk})
    return f" {count} {positions}" if count else ""


def with_progress(queryset: Any) -> Any:
    """Annotate tasks with their progress as truncated text, for use by `parse_progress()`."""
    text = Cast("progress", TextField())
    return queryset.annotate(progress_text=Left(text, MAX_PROGRESS_LENGTH), progress_size=Length(text), now=Now())


# The stack of a running task


class Stack(NamedTuple):
    """A request for the stack of a running task, and the worker's response."""

    command: int
    #: Whether the page should keep waiting for the worker's response.
    waits: bool = False
    #: The function's current location in the code, and its stack frames, as reported by the worker.
    where: str = ""
    pieces: tuple[tracebacks.TracebackSection, ...] = ()
    #: If no stack is available, a message that explains why.
    problem: str = ""


def request_stack(alias: str, task: Any) -> int | None:
    """Request a task's stack from its worker. Return the id of the command, or None if the task is not running."""
    with transaction.atomic(using=alias):
        running_task = Task.objects.using(alias).filter(pk=task.pk, state=State.RUNNING)
        row = running_task.values_list("worker_id", "lease", "backend", "queue").first()
        worker, lease, backend, queue = row or (None, 0, "", "")
        if worker is None:
            return None
        argument = {"task": str(task.pk), "lease": lease}
        command = Command.objects.using(alias).create(
            worker_id=worker, verb=Command.Verb.STACKS, argument=argument, created_at=Now()
        )
        wake_at_commit(alias, backend, queue)
    return command.pk


def get_stack(alias: str, task_id: UUID, command: int, function: str) -> Stack | None:
    """Return the response to a command sent by `request_stack()`, or None if this task has no such command."""
    commands = Command.objects.using(alias).filter(pk=command, verb=Command.Verb.STACKS, argument__task=str(task_id))
    row = commands.annotate(now=Now()).first()
    if row is None:
        return None
    if row.answered_at is None:
        if (row.now - row.created_at).total_seconds() < STACK_TIMEOUT_SECONDS:
            return Stack(command, waits=True)
        problem = _("The worker has not responded. It may have died or lost its database connection.")
        return Stack(command, problem=problem)
    match row.answer:
        case {"stack": str(text), "where": str(location)}:
            return Stack(command, where=visible(location), pieces=tuple(tracebacks.split_traceback(text, function)))
        case {"problem": str(problem)}:
            return Stack(command, problem=_describe_problem(problem))
    return Stack(command, problem=first_line(str(row.answer)))


def _describe_problem(problem: str) -> str:
    descriptions = {
        "not running here": _("The worker is no longer running this task."),
        "not started": _("The worker has claimed this task, but has not started the function yet."),
        "ended": _("The function has just ended."),
        "silent": _(
            "The worker is alive, but the function is not responding. It is probably in C code that holds the GIL."
        ),
    }
    return descriptions.get(problem, visible(problem))
