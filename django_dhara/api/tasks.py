"""Endpoints that enqueue, list, show, cancel and retry tasks."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any
from uuid import UUID

from django.http import HttpResponse
from ninja import Query
from ninja.responses import Status

from django_dhara import models
from django_dhara.api import decision, enqueue, filters, schemas, scope, serializers
from django_dhara.api.access import CANCEL, ENQUEUE, RETRY, VIEW_TASKS, Caller, Request
from django_dhara.api.guesses import key_conflict_error
from django_dhara.api.problems import Problem
from django_dhara.api.service import endpoint
from django_dhara.api.warnings import retry_warnings
from django_dhara.operate import tasks
from django_dhara.operate.transitions import ChangeResult
from django_dhara.results import TaskResult
from django_dhara.states import State
from django_dhara.tasks import registry, shards
from django_dhara.tasks.options import get_max_attempts
from django_dhara.telemetry import log_lines

_TAG, _NO_QUERY = "tasks", schemas.CancelQuery(subtasks=None)
_PLAIN_RETRY = schemas.RetryQuery(accept_changes=None)
#: The fields of an existing task that are hidden from callers who may enqueue tasks but not view them.
_HIDDEN: dict[str, Any] = {
    **dict.fromkeys(("result", "progress", "metadata", "error", "reason", "waits_for")),
    "errors": [],
    "warnings": [],
    "corrections": [],
}
#: These fields are also hidden for a unique or corrected task, because they may contain another caller's data.
_HIDDEN_IF_UNIQUE: dict[str, Any] = {"payload": None, "parent_id": None, "limits": {}}


@endpoint(tag=_TAG, needs=ENQUEUE, answers={201: schemas.Enqueued, 200: schemas.Enqueued}, problems=(409,))
def enqueue_task(request: Request, item: schemas.NewTask, response: HttpResponse) -> Status[schemas.Enqueued]:
    """Enqueue a task.

    If the function already has a task with this idempotency key and payload, that task is returned with status 200. A
    caller who may enqueue tasks but not view them does not see its result or errors, or the payload of a unique or
    corrected task. The key can also be sent in the header `Idempotency-Key`.
    """
    result = enqueue.enqueue(item, request.auth)
    response["Location"] = f"{request.path}/{result.id}"
    return Status(200 if result.duplicate else 201, _serialize_results([result], request.auth)[0])


@endpoint(tag=_TAG, needs=ENQUEUE, answers={201: schemas.EnqueuedTasks, 200: schemas.EnqueuedTasks}, problems=(409,))
def enqueue_tasks(request: Request, bulk: schemas.NewTasks) -> Status[schemas.EnqueuedTasks]:
    """Enqueue several tasks on one backend. Either all of them are enqueued, or none.

    The response is 200 if all of their idempotency keys already existed. Errors identify the offending task.
    """
    results = enqueue.enqueue_all(bulk.tasks, request.auth)
    all_duplicates = all(result.duplicate for result in results)
    body = schemas.EnqueuedTasks(tasks=_serialize_results(results, request.auth))
    return Status(200 if all_duplicates else 201, body)


def _serialize_results(results: Sequence[TaskResult], caller: Caller) -> list[schemas.Enqueued]:
    """Tasks that are held or expire are reloaded, because `TaskResult` lacks some fields of their responses."""
    ids = [UUID(result.id) for result in results if result.state == State.HELD or getattr(result.task, "expires", None)]
    rows_by_id = {}
    if ids:
        with scope.time_limited_transaction(alias := scope.backend(results[0].backend).settings.database):
            rows_by_id = models.Task.objects.using(alias).defer(*serializers.LARGE_COLUMNS).in_bulk(ids)
    return [_serialize_result(result, caller, rows_by_id.get(UUID(result.id))) for result in results]


def _serialize_result(result: TaskResult, caller: Caller, stored_row: models.Task | None) -> schemas.Enqueued:
    backend = scope.backend(result.backend)
    hidden_fields = {} if caller.has_access(VIEW_TASKS) else _HIDDEN
    if not result.duplicate:
        new_task = serializers.serialize_enqueued(
            result, get_max_attempts(result.task, backend.settings), caller, stored_row
        )
        return new_task.model_copy(update=hidden_fields) if stored_row else new_task
    alias = backend.settings.database
    with scope.time_limited_transaction(alias):
        row = serializers.fetch_task_row(alias, result.id, warnings=not hidden_fields)
        if row is None or not decision.allows(caller, row):  # the task was deleted or moved after the commit
            raise key_conflict_error("idempotency_key")
        existing_task = serializers.serialize_task(row, alias, caller)
    if hidden_fields and (existing_task.corrections or getattr(registry.known(row.function), "unique", None)):
        hidden_fields = hidden_fields | _HIDDEN_IF_UNIQUE
    return schemas.Enqueued(**{**dict(existing_task), **hidden_fields}, duplicate=True)


@endpoint(tag=_TAG, needs=VIEW_TASKS)
def list_tasks(request: Request, query: Query[schemas.TaskListQuery]) -> schemas.Tasks:
    """List tasks.

    Tasks are sorted newest first: by finish time if `status` is a final status, and by enqueue time otherwise. A page
    can have fewer tasks than `limit` and still not be the last, so follow `next` until it is null. `offset` is slower
    than `next`.
    """
    backend, caller = scope.backend(query.backend), request.auth
    alias = backend.settings.database
    task_search = filters.build_search(query, query.status, backend.alias, caller)
    ids, next_cursor = filters.page(alias, task_search, query)
    with scope.time_limited_transaction(alias):
        by_id = models.Task.objects.using(alias).defer(*serializers.LARGE_COLUMNS).in_bulk(ids)
        summaries = serializers.serialize_summaries((by_id[id_] for id_ in ids if id_ in by_id), alias, caller)
    return schemas.Tasks(tasks=summaries, next=next_cursor)


@endpoint(tag=_TAG, needs=VIEW_TASKS)
def get_task(request: Request, task_id: UUID) -> schemas.Task:
    """Show a task, with its payload, result, and failed runs."""
    caller = request.auth
    alias = find_task_database(task_id, caller)
    with scope.time_limited_transaction(alias):
        row = serializers.fetch_task_row(alias, task_id)
        if row is None or not decision.allows(caller, row):
            raise task_not_found(task_id)
        return serializers.serialize_task(row, alias, caller)


def find_task_database(task_id: UUID, caller: Caller) -> str:
    """Return the alias of the database that stores a task, if the caller may use the task's queue.

    The task may be moved to another queue afterward, so check access again when you read or change it.
    """

    def look(alias: str) -> str | None:
        with scope.time_limited_transaction(alias):
            row = models.Task.objects.using(alias).filter(id=task_id).only("queue").first()
        return alias if row is not None and decision.allows(caller, row) else None

    if alias := shards.search(shards.databases_to_search(task_id), look):
        return alias
    raise task_not_found(task_id)


def task_not_found(task_id: UUID) -> Problem:
    return Problem(
        "not-found", f"There is no task {task_id}. It may have been deleted, or you may not have permission to see it."
    )


@endpoint(tag=_TAG, needs=CANCEL)
def cancel_task(request: Request, task_id: UUID, query: Query[schemas.CancelQuery] = _NO_QUERY) -> schemas.Canceled:
    """Cancel a task, or its whole job. Tasks that wait for its success are canceled, too.

    A token must be valid for the queues of all tasks of the job.
    """
    tally, _ = change_task("cancel", task_id, request.auth, **query.model_dump(exclude_none=True))
    outcome: Any = tally.outcomes.get(task_id, "finished")
    return schemas.Canceled(id=task_id, answer=outcome)


@endpoint(tag=_TAG, needs=RETRY, problems=(409,))
def retry_task(request: Request, task_id: UUID, query: Query[schemas.RetryQuery] = _PLAIN_RETRY) -> schemas.Retried:
    """Retry a task that is DEAD or CANCELED. It becomes PENDING or HELD, and its attempt count is reset.

    The tasks that were canceled together with it are retried too, even if it is COMPLETED itself.
    """
    tally, warnings = change_task("revive", task_id, request.auth, **query.model_dump(exclude_none=True))
    if task_id not in tally.outcomes:
        raise Problem("wrong-status", "Only DEAD or CANCELED tasks can be retried.")
    return schemas.Retried(id=task_id, answer="retried", warnings=warnings)


def change_task(
    operation: tasks.Verb, task_id: UUID, caller: Caller, **arguments: Any
) -> tuple[ChangeResult, list[str]]:
    """Apply an operation to a task. Return the result, and the warnings for a retry."""
    alias = find_task_database(task_id, caller)
    with scope.time_limited_transaction(alias):
        tally = tasks.change(operation, [task_id], database=alias, wait=True, **arguments)
        decision.require_tasks(caller, alias, [task_id], task_not_found(task_id))
        require_parts(caller, alias, [*tally.parts, *tally.missed])
        warnings = retry_warnings(alias, tally.changed.get("revived", ()), caller, tally.resolved)
    if tally.missing:
        raise task_not_found(task_id)
    if tally.superseded:
        raise Problem("wrong-status", "A newer job has taken over the idempotency keys of this canceled job.")
    if tally.stopping:
        raise Problem(
            "wrong-status", "Canceled subtasks of this task are still running. Try again when they have ended."
        )
    log_changes(operation, caller, tally)
    return tally, warnings


def require_parts(caller: Caller, alias: str, parts: Iterable[UUID]) -> None:
    error = Problem("forbidden", "This job has tasks in queues that this token cannot access.")
    decision.require_tasks(caller, alias, parts, error)


def log_changes(verb: str, caller: Caller, tally: ChangeResult) -> None:
    for outcome, ids in tally.changed.items():
        single_id = str(ids[0]) if len(ids) == 1 else None
        target = single_id or f"{len(ids)} tasks"
        log_lines.API_CHANGED.log(
            caller=caller.name, verb=verb, what=target, answer=outcome, task_id=single_id, count=len(ids)
        )
