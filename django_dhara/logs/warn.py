"""Reports a warning about the task of a run, from any thread or process. See `telemetry/task_warnings.py`."""

from __future__ import annotations

from django.utils import timezone

from django_dhara.encoding.tracebacks import clean_guarded_text
from django_dhara.lifecycle.current import CurrentRun, current_run
from django_dhara.logs.scrubbing import scrub
from django_dhara.states import Failed, Outcome, State, TimedOut
from django_dhara.telemetry.task_warnings import MAX_MESSAGE_BYTES, TaskWarning, WarningKind


def warn(kind: WarningKind, message: str, run: CurrentRun | None = None) -> None:
    """Add a warning to the task of a run, by default the current one. This does not wait for the database."""
    if run := run or current_run.get():
        run.add_warning(new_warning(kind, scrub(run, message)))


def warn_after_commit(run: CurrentRun, outcome: Outcome) -> None:
    """Report that an atomic task has completed, but that its run has then ended with another outcome."""
    error = getattr(outcome, "error", None)
    message = (
        "The task has committed, so it is not retried, but its on_commit() callbacks may not have finished. If one "
        "fails, Django skips the later ones. Enqueue a task for such work, or pass robust=True."
    )
    run.add_warning(new_warning(WarningKind.FAILED_AFTER_COMMIT, f"{message}\n{error.traceback}" if error else message))


def warn_before_retry(run: CurrentRun, outcome: Outcome, state: State | None, function: str) -> None:
    """Report a failed run whose task will be retried, although it has enqueued `function` without a key."""
    if function and isinstance(outcome, Failed | TimedOut) and state in (State.PENDING, State.HELD):
        problem = f"Run {run.claim.lease} failed after it had enqueued {function}, so a retry may enqueue it again."
        remedy = "To prevent duplicates, use an idempotency key, atomic=True, context.step() or context.each()."
        run.add_warning(new_warning(WarningKind.ENQUEUED_BEFORE_FAILURE, f"{problem} {remedy}"))


def new_warning(kind: WarningKind, message: str) -> TaskWarning:
    return TaskWarning(kind.value, clean_guarded_text(message, max_bytes=MAX_MESSAGE_BYTES), timezone.now())
