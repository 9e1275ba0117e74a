"""The parts of a task's page that refresh automatically: its progress, and the stack of the running function."""

from __future__ import annotations

import json
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.db import transaction
from django.db.models import TextField
from django.db.models.functions import Cast, Left, Length, Now
from django.utils.translation import gettext as _

from django_dhara.admin.task_page import tracebacks
from django_dhara.admin.text import first_line, format_number, visible
from django_dhara.database import sql
from django_dhara.lifecycle.waits import has_table
from django_dhara.models import Command, Task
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
#: The maximum number of characters to load from a task's progress value for the progress bar.
MAX_PROGRESS_LENGTH = 2000


class Gauge(NamedTuple):
    """The progress that a task has reported, for display as a progress bar."""

    #: The percentage completed, from 0 to 100, or None if it is unknown.
    percent: float | None
    #: The text that is shown next to the progress bar.
    said: str


def parse_progress(text: str | None) -> Gauge | None:
    """Parse the JSON saved by `context.progress()`. Return None if it cannot be shown as a bar or a message."""
    if text is None or len(text) > MAX_PROGRESS_LENGTH:
        return None
    try:
        value = json.loads(text)
    except (ValueError, RecursionError):
        return None
    if isinstance(value, str):
        return Gauge(None, first_line(value))
    if isinstance(value, dict):
        return _parse_progress_dict(value)
    percent = _to_percent(value)
    return None if percent is None else Gauge(percent, "")


def _parse_progress_dict(value: dict[str, Any]) -> Gauge | None:
    message = next((first_line(value[key]) for key in ("message", "step") if isinstance(value.get(key), str)), "")
    for done_key, total_key in (("done", "of"), ("done", "total"), ("current", "total")):
        ratio_percent = _ratio_as_percent(value.get(done_key), value.get(total_key))
        if ratio_percent is not None:
            count_text = _("%(done)s of %(of)s") % {
                "done": format_number(value[done_key]),
                "of": format_number(value[total_key]),
            }
            return Gauge(ratio_percent, f"{count_text}, {message}" if message else count_text)
    percent = _to_percent(value.get("percent"))
    return Gauge(percent, message) if message or percent is not None else None


def _ratio_as_percent(done: Any, total: Any) -> float | None:
    if not (_is_number(done) and _is_number(total)) or total <= 0:
        return None
    return float(min(max(done / total, 0.0), 1.0)) * 100


def _to_percent(value: Any) -> float | None:
    """Interpret a number up to 1 as a fraction, and a larger number up to 100 as a percentage."""
    if not _is_number(value) or not 0 <= value <= 100:
        return None
    return float(value * 100 if value <= 1 else value)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e15


def refresh_interval(task: Any) -> float | None:
    """Return the number of seconds until the next refresh, or None if the task has finished."""
    if task.state == State.HELD:
        return HELD_SECONDS
    if task.state == State.PENDING:
        seconds_until_due: float = (task.run_at - task.now).total_seconds()
        return min(max(seconds_until_due, PROGRESS_SECONDS), SCHEDULED_SECONDS)
    return PROGRESS_SECONDS if task.state == State.RUNNING else None


def reload_marker(task: Any) -> str:
    """Return a value that changes whenever the whole page needs reloading, rather than just its status section."""
    is_scheduled = task.state in QUEUED and task.run_at > task.now
    is_stopping = task.cancel_requested_at is not None
    return f"{task.state} {task.lease} {is_scheduled} {task.awaits} {is_stopping}{_step_marker(task)}"


#: Changes when a running task stores a step, or when `each()` advances.
_STEP_MARKER = """/* dhara:step_marker */
SELECT count(*), sum(hashtext(value)) FILTER (WHERE kind = 'EACH') FROM dhara_step WHERE task_id = %(task)s"""


def _step_marker(task: Any) -> str:
    execute = sql.on(task.database)
    if task.state != State.RUNNING or not has_table(execute):
        return ""
    [[count, positions]] = execute(_STEP_MARKER, {"task": task.pk})
    return f" {count} {positions}" if count else ""


def with_progress(queryset: Any) -> Any:
    """Annotate tasks with their progress as truncated text, for use by `parse_progress()`."""
    text = Cast("progress", TextField())
    return queryset.annotate(progress_text=Left(text, MAX_PROGRESS_LENGTH), progress_size=Length(text), now=Now())


# The stack of a running task


class Stack(NamedTuple):
    """A request for the stack of a running task, and the worker's response."""

    command: int
    asked_at: datetime
    #: Whether the page should keep waiting for the worker's response.
    waits: bool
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
        is_waiting = (row.now - row.created_at).total_seconds() < STACK_TIMEOUT_SECONDS
        return Stack(command, row.created_at, is_waiting, problem="" if is_waiting else _no_response_message())
    return _parse_stack_response(row, function)


def _parse_stack_response(command: Any, function: str) -> Stack:
    match command.answer:
        case {"stack": str(text), "where": str(location)}:
            frames = tuple(tracebacks.split_traceback(text, function))
            return Stack(command.pk, command.created_at, waits=False, where=visible(location), pieces=frames)
        case {"problem": str(problem)}:
            return Stack(command.pk, command.created_at, waits=False, problem=_describe_problem(problem))
        case dict(threads):  # older workers respond with the stacks of all threads
            text = "\n".join(f"{name}:\n{stack}" for name, stack in threads.items())
            location = _("all threads of its worker")
            frames = tuple(tracebacks.split_traceback(text, function))
            return Stack(command.pk, command.created_at, waits=False, where=location, pieces=frames)
    return Stack(command.pk, command.created_at, waits=False, problem=first_line(str(command.answer)))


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


def _no_response_message() -> str:
    return _(
        "The worker has not responded. It may have died or lost its database connection, or it may be running a "
        "version without this feature."
    )
