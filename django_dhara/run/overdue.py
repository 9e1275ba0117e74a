"""Stops a thread that has exceeded its timeout from writing to the database while the task's next attempt runs.

Python cannot stop a thread. Instead, the thread's next query or commit through Django raises `TaskTimeout`, which rolls
back its transaction. The exception is raised only once, so that the function can still run cleanup queries.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from django_dhara.database import commits
from django_dhara.errors import TaskTimeout
from django_dhara.run import soft_timeout
from django_dhara.signals import current_run
from django_dhara.states import Outcome, TimedOut

if TYPE_CHECKING:
    from django_dhara.run.state import Run


def supersede_if_retried(run: Run, outcome: Outcome) -> None:
    """Mark a timed-out run as superseded if another attempt will follow. Call this before settling the outcome.

    If this was the last attempt, the run is not marked, and is allowed to finish its work.
    """
    has_attempts = run.claim.failures + 1 < run.claim.max_attempts
    run.is_superseded = run.lost or (isinstance(outcome, TimedOut) and has_attempts and not run.canceled)


def allow_cleanup_queries(run: Run) -> None:
    """Let a canceled `async def` function run queries while it cleans up. Call this before canceling the function.

    The function gets a CancelledError, so only a `sync_to_async` call that is already running needs to be stopped.
    Later calls belong to the function's cleanup. All of them run on one thread, in the order they were submitted.
    """
    if run.sync_context is None:
        run.was_stopped = True
    else:
        run.sync_context.submit(setattr, run, "was_stopped", True)


def raise_if_superseded() -> None:
    """Raise TaskTimeout, once, if the current run has timed out and will be retried. Call this before each query."""
    run = current_run.get()
    if run is not None and run.is_superseded and not run.was_stopped and not soft_timeout.would_be_swallowed():
        run.was_stopped = True
        raise TaskTimeout(f"the run has exceeded its timeout of {run.timeout:g} s, and the task will be retried")


def guard_commit(connection: Any, commit: Callable[[], None]) -> None:
    """Wrap `commit()` with the same check as queries, because commits do not pass through execute wrappers."""
    if not connection.in_atomic_block:
        with commits.rollback_on_error(connection):
            raise_if_superseded()
    commit()
