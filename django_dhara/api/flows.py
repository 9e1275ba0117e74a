"""Endpoints that count, cancel, retry or delete all tasks in a flow."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from uuid import UUID

from django_dhara.api import decision, schemas, scope, tasks
from django_dhara.api.access import CANCEL, DELETE, RETRY, VIEW_TASKS, Caller, Request
from django_dhara.api.problems import Problem, as_problem
from django_dhara.api.service import endpoint
from django_dhara.api.warnings import retry_warnings
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.flows import Flow
from django_dhara.operate.flows import revivable_in_flow
from django_dhara.telemetry import log_lines

_TAG = "flows"


@endpoint(tag=_TAG, needs=VIEW_TASKS)
def get_flow(request: Request, task_id: UUID) -> schemas.Flow:
    """Count the tasks in a flow by status.

    A flow is a group of tasks that are connected by dependencies. A token must be valid for all their queues.
    """
    with _open_flow(task_id, request.auth) as (flow, _):
        counts = flow.counts()
    return schemas.Flow(id=task_id, total=sum(counts.values()), counts=counts)


@endpoint(tag=_TAG, needs=CANCEL, is_repeatable=True)
def cancel_flow(request: Request, task_id: UUID) -> schemas.FlowChanged:
    """Cancel all unfinished tasks in a flow."""
    return _change_flow(request, task_id, Flow.cancel)


@endpoint(tag=_TAG, needs=RETRY, problems=(409,))
def retry_flow(request: Request, task_id: UUID) -> schemas.FlowChanged:
    """Retry the DEAD and CANCELED tasks in a flow."""
    return _change_flow(request, task_id, Flow.revive)


@endpoint(tag=_TAG, needs=DELETE, problems=(409,))
def delete_flow(request: Request, task_id: UUID) -> schemas.FlowChanged:
    """Delete all tasks in a finished flow."""
    return _change_flow(request, task_id, Flow.delete)


def _change_flow(request: Request, task_id: UUID, operation: Callable[[Flow], int]) -> schemas.FlowChanged:
    caller = request.auth
    with _open_flow(task_id, caller) as (flow, alias):
        retried_ids = revivable_in_flow(alias, task_id) if operation is Flow.revive else []
        with as_problem(ValueError, "wrong-status"):
            count = operation(flow)
        warnings = retry_warnings(alias, retried_ids, caller, may_repeat=False)  # a flow skips such tasks
    if count:
        target, outcome = f"the flow of {task_id}", f"{count} changed"
        log_lines.API_CHANGED.log(
            caller=caller.name, verb=operation.__name__, what=target, answer=outcome, task_id=str(task_id), count=count
        )
    return schemas.FlowChanged(id=task_id, changed=count, warnings=warnings)


@contextmanager
def _open_flow(task_id: UUID, caller: Caller) -> Iterator[tuple[Flow, str]]:
    """Yield a flow and its database in a transaction. Roll back unless the caller may use all its queues."""
    alias = tasks.find_task_database(task_id, caller)
    # `Flow` uses the backend only to find the database, so any backend on that database will do.
    backend = next((backend.alias for backend in scope.backends() if backend.settings.database == alias), None)
    if backend is None:
        raise tasks.task_not_found(task_id)
    forbidden = Problem("forbidden", "This flow has tasks in queues that this token cannot access.")
    with scope.time_limited_transaction(alias, jit="off"):
        decision.require(caller, decision.TaskFlow(alias, task_id), forbidden)
        try:
            yield Flow(task_id, backend=backend), alias
        except TaskResultDoesNotExist:
            raise tasks.task_not_found(task_id) from None
        decision.require(caller, decision.TaskFlow(alias, task_id), forbidden)
