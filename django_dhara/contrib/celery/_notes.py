"""Stores run details that have no database column: a "note".

A note has the key order of the result, the `args` of the exception, whether `task_failure` was sent, and how often the
task was redelivered before a retry. It is added to the run's progress data, which the worker saves just before it saves
the outcome. Most runs do not need a note.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django_dhara.errors import PayloadError, SoftTimeout

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.run.context import Context
    from django_dhara.run.state import Run

_KEY = "celery"

#: The checkpoints with which a task notes that it has waited for its countdown, and that it has taken its lock.
PAUSED, LOCKED = "paused", "locked"


def get_run(context: Context) -> Run:
    return context._run  # noqa: SLF001 - Celery's request needs fields that the public context does not expose


def get_progress(context: Context) -> Any:
    """Return the progress that the run has reported last, which may not be stored yet."""
    return json.loads(get_run(context).activity.last_progress or "{}")


def save_note(context: Context, **note: Any) -> None:
    """Save extra details in the run's progress data. If that fails, drop the details and let the run continue."""
    progress = get_progress(context)
    if isinstance(progress, dict):
        earlier_note = progress[_KEY] if isinstance(progress.get(_KEY), dict) else {}
        with suppress(PayloadError, SoftTimeout):
            context.progress(progress | {_KEY: {**earlier_note, "attempt": context.attempt, **note}})


def replace_progress(context: Context, progress: dict[str, Any]) -> None:
    """Report progress, and keep the run's note."""
    previous = get_progress(context)
    context.progress(progress | {_KEY: previous[_KEY]} if isinstance(previous, dict) and _KEY in previous else progress)


def get_note(result: TaskResult) -> dict[str, Any]:
    """Return the note that was saved during the task's last run, or {} if there is none."""
    note = get_latest_note(result)
    return note if note.get("attempt") == result.attempts else {}


def get_latest_note(result: TaskResult) -> dict[str, Any]:
    """Return the stored note, whichever run has saved it."""
    note = result.progress.get(_KEY) if isinstance(result.progress, dict) else None
    return note if isinstance(note, dict) else {}
