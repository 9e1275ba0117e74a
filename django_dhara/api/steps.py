"""Endpoints that list the steps of a task, skip a sleep, retry from a failure, and send messages."""

from __future__ import annotations

from contextlib import suppress
from uuid import UUID

from ninja import Query

from django_dhara import models
from django_dhara.access import steps
from django_dhara.api import decision, enqueue, schemas, scope, serializers, step_schemas, tasks
from django_dhara.api.access import RETRY, SEND, SKIP_SLEEP, VIEW_LOGS, VIEW_TASKS, Caller, Request
from django_dhara.api.problems import Problem, as_problem
from django_dhara.api.service import endpoint
from django_dhara.api.step_schemas import MAX_CALLS, MAX_VALUE_LENGTH
from django_dhara.api.warnings import later_step_warnings
from django_dhara.backend import DharaBackend
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.errors import PayloadError, PayloadTooLarge
from django_dhara.operate.tasks import Verb
from django_dhara.states import StepKind
from django_dhara.steps import messages, waiting
from django_dhara.tasks import shards
from django_dhara.tasks.calls import find_in_backend
from django_dhara.telemetry import log_lines

_TAG = "steps"


@endpoint(tag=_TAG, needs=VIEW_TASKS)
def list_steps(request: Request, task_id: UUID, query: Query[step_schemas.StepListQuery]) -> step_schemas.Steps:
    """List the steps, waits and messages of a task."""
    caller = request.auth
    alias = tasks.find_task_database(task_id, caller)
    with scope.time_limited_transaction(alias):
        total = steps.count_steps(alias, task_id)
        if not total:
            return step_schemas.Steps(steps=[], total=0)
        page = steps.read_steps(
            alias,
            task_id,
            offset=query.offset,
            limit=query.limit,
            length=MAX_VALUE_LENGTH,
            calls=MAX_CALLS,
            may_see_logs=caller.has_access(VIEW_LOGS),
        )
        wait = waiting.current_waits(sql.on(alias), [task_id]).get(task_id)
        decision.require_tasks(caller, alias, [task_id], tasks.task_not_found(task_id))
    return step_schemas.Steps(steps=[_serialize_step(step, wait, alias, caller) for step in page], total=total)


def _serialize_step(
    step: steps.DisplayedStep, wait: waiting.Wait | None, alias: str, caller: Caller
) -> step_schemas.Step:
    # The called tasks may be in queues that the caller may not see.
    hides_calls = step.kind == StepKind.CALL and bool(caller.queues)
    is_private = step.value is not None and (
        hides_calls or serializers.hide_other_queues(step.value, alias, caller) != step.value
    )
    is_omitted = step.is_hidden or step.is_cut or is_private
    return step_schemas.Step(
        kind=step.kind,  # type: ignore[arg-type]
        name=step.name,
        status=step.state,  # type: ignore[arg-type]
        is_waiting=wait is not None and (wait.record.kind, wait.record.name) == (step.kind, step.name),
        started_at=step.started_at,
        ended_at=step.ended_at,
        deadline=step.deadline,
        value=None if is_omitted else serializers.parse_json_column(step.value),
        value_omitted=is_omitted,
        rows_done=step.progress.done if step.progress else None,
        rows_total=step.progress.of if step.progress else None,
        tasks=[] if hides_calls else step.tasks,
    )


@endpoint(tag=_TAG, needs=SKIP_SLEEP, problems=(409,), is_repeatable=True)
def skip_sleep(request: Request, task_id: UUID, item: step_schemas.NamedStep) -> step_schemas.Skipped:
    """End a sleep of a task, so that the task continues as soon as possible."""
    _change_at_step("skip_sleep", task_id, item.name, request.auth, "The task is not in a sleep with this name.")
    return step_schemas.Skipped(id=task_id, answer="skipped")


@endpoint(tag=_TAG, needs=RETRY, problems=(409,))
def retry_from_step(request: Request, task_id: UUID, item: step_schemas.NamedStep) -> schemas.Retried:
    """Retry a DEAD or CANCELED task from a step that is FAILED or TIMED_OUT.

    The failure is forgotten, so the step runs again. All other steps are kept, including those that have followed it.
    """
    refusal = "Only DEAD or CANCELED tasks can be retried."
    caller, warnings = request.auth, []
    alias = tasks.find_task_database(task_id, caller)
    # If there is no such failure, the change reports that, or else that the task cannot be retried at all.
    with suppress(ValueError), scope.time_limited_transaction(alias):
        warnings += later_step_warnings(alias, task_id, item.name)
    warnings += _change_at_step("retry_from", task_id, item.name, caller, refusal)
    return schemas.Retried(id=task_id, answer="retried", warnings=warnings)


def _change_at_step(verb: Verb, task_id: UUID, name: str, caller: Caller, refusal: str) -> list[str]:
    with as_problem(ValueError, field="name"):
        tally, warnings = tasks.change_task(verb, task_id, caller, step=name)
    if not tally.changed:
        raise Problem("wrong-status", refusal)
    return warnings


@endpoint(tag=_TAG, needs=SEND, is_repeatable=True)
def send_message(request: Request, task_id: UUID, item: step_schemas.NewMessage) -> step_schemas.Sent:
    """Send a message to a task.

    The message may arrive before the task waits for it. It is safe to repeat the request. The status is 200 whenever
    the task exists, and `answer` says whether the message counts.
    """
    caller = request.auth
    return _send(tasks.find_task_database(task_id, caller), task_id, item, caller, tasks.task_not_found(task_id))


@endpoint(tag=_TAG, needs=SEND, is_repeatable=True)
def send_keyed_message(request: Request, item: step_schemas.NewKeyedMessage) -> step_schemas.Sent:
    """Send a message to the task that has a function and an idempotency key.

    Use this for webhooks, which know an order's number but not a task's id. The responses are the same as for a message
    that is addressed by id.
    """
    function = enqueue.get_registered_task(item.type)
    aliases = shards.expand(item.backend or function.backend)
    not_found = Problem(
        "not-found",
        f"No task of {item.type} has this idempotency key. It may not have been enqueued yet, it may have been "
        "deleted, or you may not have permission to see it.",
    )
    databases: dict[UUID, str] = {}
    for backend in map(scope.backend, aliases):
        with scope.time_limited_transaction(backend.settings.database):
            if task_id := find_in_backend(backend, function, item.idempotency_key):
                databases[task_id] = backend.settings.database
    if not databases:
        raise not_found
    if len(databases) > 1:
        decision.require(request.auth, function.queue_name, not_found)
        raise Problem("invalid", "Several shards have a task with this key. Set `backend`.", field="backend")
    [(task_id, database)] = databases.items()
    return _send(database, task_id, item, request.auth, not_found)


def _send(
    alias: str, task_id: UUID, item: step_schemas.NewMessage, caller: Caller, not_found: Problem
) -> step_schemas.Sent:
    with scope.time_limited_transaction(alias):
        row = models.Task.objects.using(alias).filter(id=task_id).only("queue", "backend").first()
        if row is None or not decision.allows(caller, row):
            raise not_found
        try:
            answer = messages.send(task_id, item.name, item.value, backend=_backend_of(row, alias).alias)
        except TaskResultDoesNotExist:
            raise not_found from None
        except PayloadError as error:
            kind = "too-large" if isinstance(error, PayloadTooLarge) else "invalid"
            raise Problem(kind, str(error), field="value") from None
        decision.require_tasks(caller, alias, [task_id], not_found)
    target = f"the message {item.name!r} to {task_id}"
    log_lines.API_CHANGED.log(
        caller=caller.name, verb="send", what=target, answer=answer, task_id=str(task_id), count=1
    )
    return step_schemas.Sent(id=task_id, name=item.name, answer=answer)


def _backend_of(row: models.Task, alias: str) -> DharaBackend:
    """Return the task's backend or, if it belongs to another project, any backend in the same database."""
    candidates = [backend for backend in scope.backends() if backend.settings.database == alias]
    return next((backend for backend in candidates if backend.alias == row.backend), candidates[0])
