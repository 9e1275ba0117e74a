"""The parts of a task's page that change: progress, and the stack of the running function."""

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
from django_dhara.admin.text import first_line, grouped, visible
from django_dhara.models import Command, Task
from django_dhara.states import QUEUED, State
from django_dhara.tasks.backends import wake_at_commit

#: Seconds between refreshes for a task that is running or due, and while waiting for a stack.
PROGRESS_SECONDS, STACK_SECONDS = 2.0, 0.3
#: Seconds between refreshes for a task that is not due.
SCHEDULED_SECONDS = 30.0
#: Seconds between refreshes for a held task. Counting its upstream tasks can be slow.
HELD_SECONDS = 5.0
#: Seconds after which the page says that the worker does not answer.
STACK_TIMEOUT_SECONDS = 3.0
#: The maximum number of characters of a progress value that are read for the progress bar.
MAX_PROGRESS_LENGTH = 2000


class Gauge(NamedTuple):
    """The progress that a function has reported."""

    #: From 0 to 100, or None if unknown.
    percent: float | None
    said: str


def parse_progress(text: str | None) -> Gauge | None:
    """The value of `context.progress()`, if it can be shown as a bar or a sentence."""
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
    for done, of in (("done", "of"), ("done", "total"), ("current", "total")):
        share = _ratio_as_percent(value.get(done), value.get(of))
        if share is not None:
            counted = _("%(done)s of %(of)s") % {"done": grouped(value[done]), "of": grouped(value[of])}
            return Gauge(share, f"{counted}, {message}" if message else counted)
    percent = _to_percent(value.get("percent"))
    return Gauge(percent, message) if message or percent is not None else None


def _ratio_as_percent(done: Any, of: Any) -> float | None:
    if not (_is_number(done) and _is_number(of)) or of <= 0:
        return None
    return float(min(max(done / of, 0.0), 1.0)) * 100


def _to_percent(value: Any) -> float | None:
    """Treat numbers up to 1 as fractions, and numbers up to 100 as percentages."""
    if not _is_number(value) or not 0 <= value <= 100:
        return None
    return float(value * 100 if value <= 1 else value)


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool) and abs(value) < 1e15


def refresh_interval(task: Any) -> float | None:
    """Return the seconds until the next refresh, or None if the task has finished."""
    if task.state == State.HELD:
        return HELD_SECONDS
    if task.state == State.PENDING:
        wait: float = (task.run_at - task.now).total_seconds()
        return min(max(wait, PROGRESS_SECONDS), SCHEDULED_SECONDS)
    return PROGRESS_SECONDS if task.state == State.RUNNING else None


def reload_marker(task: Any) -> str:
    """Return a value that changes when the whole page must be reloaded, rather than just its live part."""
    waits = task.state in QUEUED and task.run_at > task.now
    return f"{task.state} {task.lease} {waits} {task.awaits} {task.cancel_requested_at is not None}"


def with_progress(queryset: Any) -> Any:
    """Annotate tasks with the beginning of their progress as text, for `parse_progress()`."""
    text = Cast("progress", TextField())
    return queryset.annotate(progress_text=Left(text, MAX_PROGRESS_LENGTH), progress_size=Length(text), now=Now())


# The stack of a running task


class Stack(NamedTuple):
    """A request for a stack, and its answer."""

    command: int
    asked_at: datetime
    #: Whether the request is still waiting for the worker's answer.
    waits: bool
    #: Where the worker reports that the function is running, and the frames of its stack.
    where: str = ""
    pieces: tuple[tracebacks.TracebackSection, ...] = ()
    #: Why there is no stack.
    problem: str = ""


def request_stack(alias: str, task: Any) -> int | None:
    """Ask the task's worker for its stack. Return the command's id, or None if the task is not running."""
    with transaction.atomic(using=alias):
        running = Task.objects.using(alias).filter(pk=task.pk, state=State.RUNNING)
        found = running.values_list("worker_id", "lease", "backend", "queue").first()
        worker, lease, backend, queue = found or (None, 0, "", "")
        if worker is None:
            return None
        argument = {"task": str(task.pk), "lease": lease}
        command = Command.objects.using(alias).create(
            worker_id=worker, verb=Command.Verb.STACKS, argument=argument, created_at=Now()
        )
        wake_at_commit(alias, backend, queue)
    return command.pk


def get_stack(alias: str, task_id: UUID, command: int, function: str) -> Stack | None:
    """Return the answer to a command from `request_stack()`, or None if this task has no such command."""
    asked = Command.objects.using(alias).filter(pk=command, verb=Command.Verb.STACKS, argument__task=str(task_id))
    found = asked.annotate(now=Now()).first()
    if found is None:
        return None
    if found.answered_at is None:
        waits = (found.now - found.created_at).total_seconds() < STACK_TIMEOUT_SECONDS
        return Stack(command, found.created_at, waits, problem="" if waits else _no_answer_message())
    return _parse_stack_answer(found, function)


def _parse_stack_answer(command: Any, function: str) -> Stack:
    match command.answer:
        case {"stack": str(text), "where": str(where)}:
            frames = tuple(tracebacks.split_traceback(text, function))
            return Stack(command.pk, command.created_at, waits=False, where=visible(where), pieces=frames)
        case {"problem": str(problem)}:
            return Stack(command.pk, command.created_at, waits=False, problem=_describe_problem(problem))
        case dict(threads):  # older workers answer with the stacks of all threads
            text = "\n".join(f"{name}:\n{stack}" for name, stack in threads.items())
            where = _("all threads of its worker")
            frames = tuple(tracebacks.split_traceback(text, function))
            return Stack(command.pk, command.created_at, waits=False, where=where, pieces=frames)
    return Stack(command.pk, command.created_at, waits=False, problem=first_line(str(command.answer)))


def _describe_problem(problem: str) -> str:
    known = {
        "not running here": _("The worker is no longer running this task."),
        "not started": _("The worker has claimed this task, but has not started the function yet."),
        "ended": _("The function has just ended."),
        "silent": _(
            "The worker is alive, but the function does not respond. It is probably in C code that holds the GIL."
        ),
    }
    return known.get(problem, visible(problem))


def _no_answer_message() -> str:
    return _(
        "The worker has not answered. It may have died, lost its database connection, or be running a "
        "version without this feature."
    )
