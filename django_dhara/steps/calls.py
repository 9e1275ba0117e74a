"""The tasks that a step of `context.run()` has called.

Each called task gets a link of the kind CALL, whose status tells when the task and its subtasks have ended. The link's
`argument` identifies the step. As with a result that is passed as an argument, it keeps the task from being pruned.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.database import sql
from django_dhara.database.link_sql import ANY_STATUS, CANCELED, COMPLETED, DEAD, OPEN
from django_dhara.encoding import private
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.stored_options import CORRECTIONS
from django_dhara.errors import StepError
from django_dhara.flows.follow_up import follow_up
from django_dhara.flows.groups import as_parts
from django_dhara.flows.link_tasks import check_upstreams_on_commit, waits_for_task
from django_dhara.flows.links import mark
from django_dhara.flows.waits import step_id_sql
from django_dhara.models import Task
from django_dhara.pruning.pins import pin
from django_dhara.results import describe_failure, read_results
from django_dhara.states import ERASED, REPLACED, State
from django_dhara.steps.records import CalledTask
from django_dhara.tasks.backends import Backend

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.tasks import Call

_STEP_ID = step_id_sql("%(name)s::text")
#: A call may be a duplicate of a task that an earlier step has called. That link then passes to the new step.
_LINK = f"""/* dhara:step_link */
INSERT INTO dhara_link AS link (owner_id, upstream_id, kind, argument)
SELECT %(task)s, unnest(%(id)s::uuid[]), 'CALL', {_STEP_ID}
ON CONFLICT (upstream_id, owner_id) DO UPDATE SET argument = excluded.argument WHERE link.kind = 'CALL'
RETURNING upstream_id::text"""
_OF_STEP = f"{ANY_STATUS} AND owner_id = %(task)s AND kind = 'CALL' AND argument = {_STEP_ID}"
_STATUSES = f"/* dhara:step_links */ SELECT upstream_id::text, status FROM dhara_link WHERE {_OF_STEP}"
_RELEASE = f"/* dhara:step_unlink */ UPDATE dhara_link SET argument = NULL WHERE {_OF_STEP}"
_ARGUMENTS = f"""/* dhara:step_arguments */
SELECT id::text, function, (payload - '{private.KEY}')::text,
       (metadata -> '{OPTIONS_KEY}' -> '{CORRECTIONS}') IS NOT NULL
FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND reason IS DISTINCT FROM '{ERASED}'"""
#: Locks the called tasks that have ended, as enqueuing does, and tells whether each one's result is still there.
_IS_AVAILABLE = f"""/* dhara:step_available */
SELECT coalesce((SELECT true FROM dhara_task WHERE id = given.id AND finished_at IS NULL),
                (SELECT reason IS DISTINCT FROM '{ERASED}' FROM dhara_task WHERE id = given.id FOR KEY SHARE), false),
       EXISTS (SELECT FROM dhara_link
               WHERE upstream_id = given.id AND owner_id = %(task)s AND kind = 'CALL' AND argument IS NOT NULL)
FROM unnest(%(id)s::uuid[]) AS given(id)"""
#: Selects the called tasks whose links say that they have failed, and their subtasks whose links say the same.
_FAILED = f"""/* dhara:step_failed */
WITH RECURSIVE failed(id) AS (
    SELECT upstream_id FROM dhara_link WHERE {_OF_STEP} AND status IN ({DEAD}, {CANCELED})
    UNION
    SELECT part.* FROM failed CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link
        WHERE status IN ({DEAD}, {CANCELED}) AND owner_id = failed.id AND kind = 'PART' OFFSET 0) AS part
)
SELECT id FROM failed"""


def start(backend: Backend, task: UUID, name: str, calls: Sequence[Call]) -> list[str]:
    """Enqueue and link the calls, in the open transaction. Return the ids of their tasks, in the order of the calls.

    Raises:
        StepError: the task and one of the calls would wait for each other.
    """
    database = backend.settings.database
    execute, results = sql.on(database), backend.enqueue_many(as_parts(calls))
    ids = list(dict.fromkeys(result.id for result in results))
    pin(database, [result.id for result in results if result.duplicate])
    if waits_for_task(execute, ids, task):
        raise StepError(f"{name!r} calls this task itself, or a task that waits for it, so neither could ever end.")
    linked_ids = {id_ for (id_,) in execute(_LINK, {"task": task, "name": name, "id": sql.array(ids)})}
    if other := next((result for result in results if result.id not in linked_ids and not result.is_finished), None):
        raise StepError(f"{name!r} calls task {other.id}, which is already a subtask or an upstream of this task.")
    check_upstreams_on_commit(database, [str(task)], [])
    return [result.id for result in results]


def link_again(database: str, task: UUID, name: str, ids: Sequence[str]) -> None:
    """Undo `release()`, in the open transaction.

    Raises:
        ValueError: one of the called tasks is gone, or a later step is waiting for it.
    """
    execute, parameters = sql.on(database), {"task": task, "name": name, "id": sql.array([*dict.fromkeys(ids)])}
    pin(database, ids)
    for is_available, is_awaited in execute(_IS_AVAILABLE, parameters):
        if not is_available:
            raise ValueError(
                f"A task that {name!r} has called was deleted or erased, so its result is gone. You can retry the "
                "caller as a new task, but that repeats all of its steps."
            )
        if is_awaited:
            raise ValueError(f"A later step is waiting for a task that {name!r} has called. Retry without a step.")
    execute(_LINK, parameters)
    check_upstreams_on_commit(database, [str(task)], [])


def read(database: str, task: UUID, name: str, ids: Sequence[str]) -> list[TaskResult | str] | None:
    """See `StepStore.read_calls`."""
    statuses = _read_statuses(database, task, name)
    if OPEN in statuses.values():
        return None
    results = {result.id: result for _, result in read_results(Task.objects.using(database).filter(id__in=ids))}
    if unfinished_ids := [UUID(id_) for id_, result in results.items() if not result.is_finished]:
        # These tasks have just been revived. Their links must be open, or the caller would be woken again at once.
        mark(sql.on(database), unfinished_ids)
        return None
    return [result_or_failure(id_, results.get(id_), statuses.get(id_, COMPLETED)) for id_ in ids]


def read_arguments(database: str, ids: Sequence[str]) -> list[CalledTask | None]:
    """See `StepStore.read_arguments`."""
    tasks = {id_: CalledTask(*rest) for id_, *rest in sql.on(database)(_ARGUMENTS, {"id": sql.array(ids)})}
    return [tasks.get(id_) for id_ in ids]


def _read_statuses(database: str, task: UUID, name: str) -> dict[str, int]:
    """Return the status of each link. Failures are checked again, since reviving a subtask only opens its own link."""
    execute, parameters = sql.on(database), {"task": task, "name": name}
    statuses: dict[str, int] = dict(execute(_STATUSES, parameters))
    if OPEN in statuses.values() or all(status == COMPLETED for status in statuses.values()):
        return statuses
    follow_up(database, [id_ for (id_,) in execute(_FAILED, parameters)])
    return dict(execute(_STATUSES, parameters))


def result_or_failure(id_: str, result: TaskResult | None, status: int) -> TaskResult | str:
    if result is None:
        return f"Task {id_} was deleted."
    if result.reason == REPLACED:  # the newer call may well succeed, so the caller must not compensate
        raise StepError(f"A newer call has replaced task {id_}, so its outcome is unknown. Do not use replace=True.")
    if result.state != State.COMPLETED:
        return f"Task {describe_failure(result)}"
    if status != COMPLETED:
        return f"Task {id_} of {result.task.module_path} has completed, but one of its subtasks has not."
    return result


def release(database: str, task: UUID, name: str) -> None:
    """Allow the called tasks to be pruned. Their links stay, so that they remain part of the flow."""
    sql.on(database)(_RELEASE, {"task": task, "name": name})
