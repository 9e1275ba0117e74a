"""Restores the arguments of a run to their original types, and loads their model instances."""

from __future__ import annotations

from typing import Any

from django_dhara.collected.values import restore_existing, split_list
from django_dhara.compat import task_backends
from django_dhara.encoding import calls, stored_options
from django_dhara.encoding.annotations import annotations_of
from django_dhara.errors import Cancel, Discard, InstanceMissing
from django_dhara.flows import inputs
from django_dhara.logs.warn import warn
from django_dhara.run.state import Run
from django_dhara.telemetry.task_warnings import WarningKind

_DELETED_BY_STEP = (
    " Each run loads the arguments again. If the task deletes the row in a step, or must go on without it, make the "
    "parameter a primary key, and then correct the arguments of this task."
)


def restore_arguments(run: Run) -> None:
    """Replace the stored arguments of a run with the values that its function gets.

    This runs inside the task's hooks, because a hook may select a tenant's schema. For an atomic task, it also runs
    inside the task's transaction.
    """
    if run.inputs.typed:
        run.args, run.kwargs = inputs.filled([run.args, run.kwargs], run.inputs.typed, "values")
    may_continue = bool(run.claim.lease > 1 and run.task and run.task.takes_context)
    name = stored_options.collected_argument(run.claim.metadata)
    try:
        values = {name: _restore_collected(run, name)} if name in run.kwargs else {}
        others = {key: value for key, value in run.kwargs.items() if key not in values}
        args, kwargs = calls.restore_call(run.task, run.args, others, run.types, load=True)
    except InstanceMissing as error:
        raise Discard(f"An argument of this task is unavailable. {error}{_DELETED_BY_STEP * may_continue}") from None
    run.args, run.kwargs, run.types = args, run.kwargs | kwargs | values, None


def _restore_collected(run: Run, name: str) -> list[Any]:
    """A deleted instance only takes its own value out of the list."""
    claim, values = run.claim, split_list(run.kwargs[name], run.types and run.types.kwargs.get(name))
    existing = restore_existing(values, annotations_of(run.task)[name])
    if not (missing := len(values) - len(existing)):
        return existing
    is_shorter = missing > (stored_options.read(claim.metadata, stored_options.LEFT_OUT) or 0)
    if is_shorter and (claim.has_steps or claim.checkpoint):  # they may refer to positions in the list
        raise Discard(
            "The row of a collected value was deleted after the task had stored its progress. Retry it as a new task, "
            "which leaves that value out, but repeats the steps for the others."
        )
    if not existing:
        raise Cancel("All collected values refer to deleted rows.")
    if is_shorter and run.task and run.task.takes_context:
        backend: Any = task_backends[run.alias]
        backend.record_left_out(*run.key, missing)
    warn(WarningKind.VALUES_DELETED, f"Left out {missing} of {len(values)} values, whose rows were deleted.", run)
    return existing
