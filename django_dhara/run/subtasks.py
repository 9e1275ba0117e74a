"""Adds the subtasks of a run, and notices if an earlier run has added them too, or if their job was canceled."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, cast

from django.db import transaction

from django_dhara.compat import task_backends
from django_dhara.logs.effects import untracked
from django_dhara.logs.warn import warn
from django_dhara.signals import current_task
from django_dhara.tasks.backends import DatabaseBackend
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_warnings import WarningKind

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend
    from django_dhara.results import TaskResult
    from django_dhara.run.state import Run
    from django_dhara.tasks import Call

_REPEATED = (
    "An earlier run had already added subtasks with the same function and arguments, so their work is done twice. "
    "Give them idempotency keys, or add them in an atomic task or step."
)


def add_subtasks(run: Run, calls: Sequence[Call]) -> Sequence[TaskResult]:
    backend, claim = cast("QueueBackend", task_backends[run.alias]), run.claim
    if run.activity.earlier_parts is None:
        run.activity.earlier_parts = backend.hash_parts(claim.id) if claim.lease > 1 and not run.is_atomic else set()
    token = current_task.set(claim.id)  # a thread that the function has started may not know its task
    try:
        with untracked():
            added = backend.add_parts(*run.key, calls)
    finally:
        current_task.reset(token)
    run.activity.has_new_parts = True
    _check_at_commit(run)
    if run.activity.earlier_parts and not _is_intended(run):
        new_ids = [result.id for result in added if not result.duplicate]
        if run.activity.earlier_parts & backend.hash_parts(claim.id, new_ids):
            run.activity.earlier_parts = set()
            log_lines.SUBTASKS_REPEATED.log_throttled(claim.function, task_id=claim.id, function=claim.function)
            warn(WarningKind.SUBTASKS_REPEATED, _REPEATED, run)
    return added


def check_new_parts(run: Run) -> None:
    """If the task's job was canceled while this transaction added parts, cancel them before workers can see them."""
    if run.activity.has_new_parts:
        _cancel_late_parts(run)
        _check_at_commit(run)


def _check_at_commit(run: Run) -> None:
    def check() -> None:
        if run.activity.has_new_parts:
            run.activity.has_new_parts = False
            _cancel_late_parts(run)

    if isinstance(task_backends[run.alias], DatabaseBackend):
        transaction.on_commit(check, using=run.options.database, robust=True)


def _cancel_late_parts(run: Run) -> None:
    from django_dhara.operate.after_commit import cancel_late_parts  # it needs the models

    if isinstance(task_backends[run.alias], DatabaseBackend):
        cancel_late_parts(run.options.database, [run.claim.id])


def _is_intended(run: Run) -> bool:
    """Whether this code is not being repeated. Two steps, or two rounds of a poller, may add equal calls on purpose."""
    claim, steps = run.claim, run.steps
    is_undisturbed = claim.attempt == 1 and not claim.interrupted
    if steps and steps.active:
        return is_undisturbed or steps.unstored is None  # an atomic step commits only once
    return is_undisturbed and claim.snoozed > 0 and not claim.has_steps
