"""Reports a warning about the task of a run, from any thread or process. See `telemetry/task_warnings.py`."""

from __future__ import annotations

from django.utils import timezone

from django_dhara.encoding.tracebacks import clean_guarded_text
from django_dhara.logs.current import WarnedRun, captured_run
from django_dhara.logs.scrubbing import scrub
from django_dhara.states import Outcome
from django_dhara.telemetry.task_warnings import MAX_MESSAGE_BYTES, TaskWarning, WarningKind


def warn(kind: WarningKind, message: str, run: WarnedRun | None = None) -> None:
    """Add a warning to the task of a run, by default the current one. This does not wait for the database."""
    if run := run or captured_run.get():
        run.add_warning(new_warning(kind, scrub(run.claim.function, message)))


def warn_after_commit(run: WarnedRun, outcome: Outcome) -> None:
    """Report that an atomic task has completed, but that its run has then ended with another outcome."""
    error = getattr(outcome, "error", None)
    message = (
        "The task has committed, so it is not retried, but its on_commit() callbacks may not have finished. If one "
        "fails, Django skips the later ones. Enqueue a task for such work, or pass robust=True."
    )
    run.add_warning(new_warning(WarningKind.FAILED_AFTER_COMMIT, f"{message}\n{error.traceback}" if error else message))


def new_warning(kind: WarningKind, message: str) -> TaskWarning:
    return TaskWarning(kind.value, clean_guarded_text(message, max_bytes=MAX_MESSAGE_BYTES), timezone.now())
