"""Finds a stored failure and forgets it, so that an operator can retry a task from there."""

from __future__ import annotations

import json
from uuid import UUID

from django.db.models import Q
from django.db.models.functions import Length, Now

from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.models import Step
from django_dhara.states import StepKind, StepState
from django_dhara.steps import calls, path
from django_dhara.steps.failures import step_name
from django_dhara.steps.records import display_name


def stored_failures(database: str, task: UUID) -> dict[str, Step]:
    """Return the rows of the failures that can be forgotten, by step name. Of several tries, only the last counts."""
    steps = Step.objects.using(database).filter(task_id=task).defer("value", "types", "tasks")
    rows = steps.order_by(Length("name"), "name")
    with explain_setup_errors(database):
        last_tries = {(row.kind, step_name(row.name)): row for row in rows}
    for (kind, name), row in list(last_tries.items()):
        if kind == StepKind.CALL or (kind, row.state) == (StepKind.EACH, StepState.DONE):
            last_tries.pop((StepKind.STEP, name), None)  # the failure of an earlier try, which has a row of its own
    return {name: row for (_, name), row in last_tries.items() if row.state in (StepState.FAILED, StepState.TIMED_OUT)}


def find_failure(database: str, task: UUID, name: str) -> Step:
    """Return the stored failure with this name, which is that of its step or of its row.

    Raises:
        ValueError: the task has no such failure.
    """
    failures = stored_failures(database, task)
    rows = {display_name(each): row for step, row in failures.items() for each in (step, row.name)}
    rows |= {row.name: row for row in failures.values()} | failures
    if name not in rows:
        names = ", ".join(repr(display_name(each)) for each in list(failures)[:10])
        remedy = f"A plain retry runs the step that has ended the task again. Its stored failures: {names or 'none'}."
        raise ValueError(f"The task has no stored failure named {display_name(name)!r}. {remedy}")
    return rows[name]


def forget_failure(database: str, task: UUID, name: str) -> None:
    """Let a failed step run again, or a wait begin again. Call this in a transaction that has locked the task.

    Raises:
        ValueError: the task has no such failure, or the tasks of a call cannot be waited for again.
    """
    failure = find_failure(database, task, name)
    # A message may have been sent long before the task received it.
    is_later = Q(started_at__gte=failure.started_at) | Q(kind=StepKind.MESSAGE, lease__gte=failure.lease or 0)
    later = Step.objects.using(database).filter(is_later, task_id=task).exclude(pk=failure.pk)
    if names := [*later.values_list("name", flat=True)]:
        path.allow_missing(database, task, names)
    row = Step.objects.using(database).filter(pk=failure.pk)
    if failure.kind != StepKind.CALL:
        row.delete()
        return
    # Without its row, a call would enqueue its tasks again.
    calls.link_again(database, task, failure.name, json.loads(failure.tasks or "[]"))
    deadline = failure.deadline and Now() + (failure.deadline - failure.started_at)
    row.update(state=StepState.OPEN, value=None, types=None, started_at=Now(), ended_at=None, deadline=deadline)
