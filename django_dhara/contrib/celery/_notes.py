"""What Celery stores of the end of a run and a row has no column for: the order of a result, the `args` of an error.

The note is added to the run's progress, which the worker writes just before the outcome. Most runs need none.
"""

from __future__ import annotations

import json
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from django_dhara.errors import PayloadError, SoftTimeout

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.run.context import Context
    from django_dhara.run.execution import Run

_KEY = "celery"


def run_of(context: Context) -> Run:
    return context._run  # noqa: SLF001 - a request has more of the claim than Dhara's own functions need


def leave(context: Context, **note: Any) -> None:
    """Add a note to the progress. One that does not fit in is left out, and must not change the outcome."""
    progress = json.loads(run_of(context).last_progress or "{}")
    if isinstance(progress, dict):
        with suppress(PayloadError, SoftTimeout):
            context.progress(progress | {_KEY: {"attempt": context.attempt, **note}})


def of(result: TaskResult) -> dict[str, Any]:
    """The note of the task's last run."""
    note = result.progress.get(_KEY) if isinstance(result.progress, dict) else None
    return note if isinstance(note, dict) and note.get("attempt") == result.attempts else {}
