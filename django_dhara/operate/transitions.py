"""Operator actions on tasks: cancel, revive, copy, run now, skip a sleep, snooze, move and delete.

Each function changes only tasks in a state that allows it, and returns what it has changed. If two callers request the
same change concurrently, only one request succeeds, and the other is refused.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal
from uuid import UUID

from django_dhara.database.link_sql import RELINK, REOPEN
from django_dhara.database.schema import TABLE_FORMAT
from django_dhara.database.sql import Execute
from django_dhara.encoding.stored_options import (
    AS_PART,
    CANCEL_MARK_SQL,
    EARLIER_SNOOZES,
    IS_SHARED_SQL,
    REVIVED,
    RUN_NOW,
    all_snoozes_sql,
    with_cancel_mark_sql,
    with_option_sql,
)
from django_dhara.flows.copies import take_places
from django_dhara.flows.wait_again import wait_for_revived
from django_dhara.lifecycle.followers import FOLLOWERS_PLACEHOLDER, with_followers
from django_dhara.lifecycle.insert import stall_mark_sql
from django_dhara.lifecycle.resolve import COPY_OF
from django_dhara.models.tasks import IN_LINE, IS_UNRESOLVED
from django_dhara.pruning.remove import IS_REMOVABLE, remove_tasks
from django_dhara.states import EXPECTED, RESOLVED, WITH_JOB

#: The result of `cancel()`. "canceled" means that the task was waiting and will not start. "requested" means that the
#: task is running; its worker will signal it to stop, and it will not be retried. "finished" means that the task had
#: already finished, so nothing was changed.
CancelAnswer = Literal["canceled", "requested", "finished"]
#: The action that `run_now_all()` reports. Bulk changes store this value, and the HTTP API returns it.
MADE_DUE = "hastened"


@dataclass(slots=True)
class ChangeResult:
    """The result of a bulk change."""

    #: The ids of the changed tasks, keyed by the action that was taken, such as "canceled".
    changed: dict[str, list[UUID]]
    #: The backends and queues whose workers should be woken, because a task has become ready or a run should stop.
    wake: set[tuple[str, str]] = field(default_factory=set)
    #: The number of tasks to which the change does not apply. For example, finished tasks cannot be canceled.
    refused: int = 0
    #: Number of tasks that another transaction had locked. The caller should try these again.
    busy: int = 0
    #: Number of ids that match no task.
    missing: int = 0
    #: For `copy_all`: maps the id of each copied task to the id of its copy.
    copies: dict[UUID, UUID] = field(default_factory=dict)
    #: For `revive_all`: the number of revived tasks whose copy had already completed.
    resolved: int = 0
    #: For jobs: the answers for the given tasks, which may be COMPLETED themselves and so are not among the changed.
    answers: dict[UUID, str] = field(default_factory=dict)
    #: The changed tasks that were not given, but belong to the job of a given one.
    parts: set[UUID] = field(default_factory=set)
    #: For a retry: the number of jobs whose canceled parts are still running, or have lost their keys to a newer job.
    stopping: int = 0
    superseded: int = 0
    #: For a retry: the number of tasks that were left alone, because they would be canceled again at once.
    doomed: int = 0
    #: For a canceled job: the tasks that may have added parts in the meantime, and the parts that were locked.
    late_owners: list[UUID] = field(default_factory=list)
    missed: list[UUID] = field(default_factory=list)

    @property
    def actions(self) -> dict[UUID, str]:
        """The action for each changed task."""
        return {id_: action for action, ids in self.changed.items() for id_ in ids}

    @property
    def outcomes(self) -> dict[UUID, str]:
        """The action for each changed task, and the answer for each job."""
        return self.actions | self.answers

    def add_changes(self, other: ChangeResult) -> None:
        self.wake |= other.wake
        for action, ids in other.changed.items():
            self.changed.setdefault(action, []).extend(ids)


def _held_cte(applies: str, columns: str = "id") -> str:
    """Return the CTE `held`, which locks those of the given tasks that meet the condition `applies`."""
    return f"""held AS MATERIALIZED (
    SELECT {columns} FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND {applies}
    ORDER BY id FOR NO KEY UPDATE {{skip_locked}}
)"""


_IS_UNFINISHED = "state IN ('PENDING', 'HELD', 'RUNNING')"
_IS_REVIVABLE = "state IN ('DEAD', 'CANCELED')"
#: A spread also applies to due tasks that a pause or a limit holds back, which would otherwise all start together.
_IS_SCHEDULED = (
    f"(state IN ('PENDING', 'HELD') AND run_at > statement_timestamp() OR %(within)s::float8 > 0 AND {IN_LINE})"
)

_MARK = CANCEL_MARK_SQL.format(task="task")


def _marked_sql(mark: str, condition: str, task: str = "task") -> str:
    """Return SQL for a task's metadata, with a new `CANCEL_MARK` if the condition is true."""
    metadata = with_cancel_mark_sql(mark, task).replace("{}", "{{}}")
    return f"CASE WHEN {condition} THEN {metadata} ELSE {task}.metadata END"


def _revived_metadata_sql(task: str) -> str:
    return _marked_sql(f"'{REVIVED}'", f"{CANCEL_MARK_SQL.format(task=task)} IS NOT NULL", task)


#: A caller may have asked for a unique part since its job was read.
_IS_CANCELABLE = f"""{_IS_UNFINISHED}
    AND (%(mark)s::text IS DISTINCT FROM '{AS_PART}' OR NOT {IS_SHARED_SQL.replace("task.", "")})"""
#: Canceling does not change the state of a running task. Instead, a row is inserted into `dhara_command`, which
#: instructs the task's worker to stop it.
_CANCEL = f"""/* dhara:cancel */
WITH {_held_cte(_IS_CANCELABLE, "id, state, worker_id, cancel_requested_at IS NULL AS is_new")},
changed AS (
    UPDATE dhara_task AS task
    SET state = CASE held.state WHEN 'RUNNING' THEN task.state ELSE 'CANCELED' END,
        finished_at = CASE WHEN held.state <> 'RUNNING' THEN statement_timestamp() END,
        cancel_requested_at = coalesce(task.cancel_requested_at, statement_timestamp()),
        metadata = {_marked_sql("%(mark)s::text", f"%(mark)s::text IS NOT NULL AND (is_new OR {_MARK} IS NULL)")},
        reason = CASE WHEN %(mark)s::text = '{AS_PART}' AND held.state <> 'RUNNING' THEN '{WITH_JOB}' ELSE reason END
    FROM held WHERE task.id = ANY (ARRAY[held.id])
    RETURNING task.id, task.lease, task.backend, task.queue, held.state, held.worker_id, held.is_new
),
command AS (
    INSERT INTO dhara_command (worker_id, verb, argument, created_at)
    SELECT worker_id, 'CANCEL', jsonb_build_object('task', id, 'lease', lease), statement_timestamp()
    FROM changed WHERE state = 'RUNNING' AND is_new
)
{{followers_cte}}
SELECT id, CASE state WHEN 'RUNNING' THEN 'requested' ELSE 'canceled' END, backend,
       CASE state WHEN 'RUNNING' THEN queue END
FROM changed
"""

#: Selects the tasks that `_CANCEL` has canceled immediately, which excludes running tasks.
_CANCELED = "SELECT id, 'CANCELED' AS state FROM changed WHERE state IN ('PENDING', 'HELD')"

_WAITING_STATE = "CASE WHEN line IS NULL AND awaits IS NULL THEN 'PENDING' ELSE 'HELD' END"

_WITH_SNOOZES = f"""CASE WHEN task.snoozed = 0 THEN revived.metadata
    ELSE {with_option_sql("revived.metadata", EARLIER_SNOOZES, all_snoozes_sql("task"))} END""".replace("{}", "{{}}")

#: Reviving a task resets its counters and removes its expiry time, but keeps the rows of earlier attempts. Only a task
#: that has never started keeps its start time: the delay of a retry is void, and a durable task may have missed its
#: wake-up.
_REVIVE = f"""/* dhara:revive */
WITH {_held_cte(_IS_REVIVABLE)}{REOPEN}
UPDATE dhara_task AS task
SET state = {_WAITING_STATE}, finished_at = NULL, cancel_requested_at = NULL,
    run_at = greatest(statement_timestamp(), CASE WHEN started_at IS NULL THEN run_at END),
    metadata = (SELECT {_WITH_SNOOZES} FROM (SELECT {_revived_metadata_sql("task")}) AS revived(metadata)),
    worker_id = NULL, lease_until = NULL, failures = 0, lost = 0, interrupted = 0, snoozed = 0, progress = NULL,
    error_fingerprint = nullif(regexp_replace(error_fingerprint, '{EXPECTED}|{RESOLVED}', ''), ''),
    expires_at = NULL, reason = NULL
FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.state IN ('DEAD', 'CANCELED')
RETURNING task.id, 'revived', task.backend, task.queue
"""

_RESOLVED = f"""/* dhara:find_resolved */
SELECT id FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND NOT ({IS_UNRESOLVED})
  AND NOT starts_with(error_fingerprint, '{EXPECTED}')"""

_RUN_NOW = f"""/* dhara:run_now */
WITH {_held_cte(_IS_SCHEDULED)}
UPDATE dhara_task AS task SET run_at = least(run_at, statement_timestamp() + make_interval(secs => %(within)s))
FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.state IN ('PENDING', 'HELD')
RETURNING task.id, '{MADE_DUE}', task.backend, task.queue
"""

#: Tasks that expire soon are spread over the first half of the time that they have left. A revived task is
#: never made due sooner.
_SPREAD = """/* dhara:spread */
UPDATE dhara_task AS task SET run_at = greatest(CASE WHEN %(may_delay)s THEN run_at END, least(
    CASE WHEN NOT (%(may_delay)s OR (state = 'HELD' AND run_at <= statement_timestamp())) THEN run_at END,
    statement_timestamp() + (to_timestamp(%(end)s + (nr - 1) * %(gap)s) - statement_timestamp())
        * least(1, abs(date_part('epoch', expires_at - statement_timestamp())) / 2 / %(seconds)s)))
FROM unnest(%(id)s::uuid[]) WITH ORDINALITY AS given(id, nr) WHERE task.id = ANY (ARRAY[given.id])
"""

_IS_SLEEP = "kind = 'SLEEP' AND name = %(step)s AND step.state = 'OPEN' AND deadline > statement_timestamp()"
_SLEEPS = f"""finished_at IS NULL
    AND EXISTS (SELECT FROM dhara_step AS step WHERE task_id = dhara_task.id AND {_IS_SLEEP})"""
_WITH_FLAG = with_option_sql("task.metadata", RUN_NOW, "true").replace("{}", "{{}}")
#: Moves the deadline of a sleep to the present. A running task may have read the old deadline, so it gets the flag that
#: cancels the delay of its next snooze; see `wake.py`. Claims and the settling of a run wait for the row's lock.
_SKIP_SLEEP = f"""/* dhara:skip_sleep */
WITH {_held_cte(_SLEEPS)},
skipped AS (
    UPDATE dhara_step AS step SET deadline = statement_timestamp()
    FROM held WHERE task_id = held.id AND {_IS_SLEEP} RETURNING task_id
)
UPDATE dhara_task AS task
SET run_at = least(run_at, statement_timestamp()),
    metadata = CASE task.state WHEN 'RUNNING' THEN {_WITH_FLAG} ELSE task.metadata END
FROM skipped WHERE task.id = ANY (ARRAY[skipped.task_id])
RETURNING task.id, 'skipped', task.backend, task.queue
"""


def _move_sql(verb: str, applies: str, change: str, action: str) -> str:
    """Return SQL that changes pending or held tasks. `applies` excludes the tasks that already have the new value."""
    return f"""/* dhara:{verb} */
WITH {_held_cte(applies)}
UPDATE dhara_task AS task SET {change}
FROM held WHERE task.id = ANY (ARRAY[held.id]) AND task.state IN ('PENDING', 'HELD')
RETURNING task.id, '{action}', task.backend, CASE WHEN task.run_at <= statement_timestamp() THEN task.queue END
"""


_IS_IN_ANOTHER_QUEUE = "state IN ('PENDING', 'HELD') AND queue <> %(queue)s AND backend <> ALL (%(without)s::text[])"
_HAS_ANOTHER_PRIORITY = "state IN ('PENDING', 'HELD') AND priority <> %(priority)s"
_IS_DUE_SOONER = "state IN ('PENDING', 'HELD') AND run_at < statement_timestamp() + make_interval(secs => %(seconds)s)"

_CHANGE_QUEUE = _move_sql("change_queue", _IS_IN_ANOTHER_QUEUE, "queue = %(queue)s", "moved")
_CHANGE_PRIORITY = _move_sql("change_priority", _HAS_ANOTHER_PRIORITY, "priority = %(priority)s", "moved")
_SNOOZE = _move_sql(
    "put_off", _IS_DUE_SOONER, "run_at = statement_timestamp() + make_interval(secs => %(seconds)s)", "snoozed"
)

_IS_FINISHED = "state IN ('COMPLETED', 'DEAD', 'CANCELED')"
_TO_DELETE = """SELECT id, finished_at FROM dhara_task
WHERE id = ANY (%(id)s::uuid[]) AND {applies} ORDER BY id FOR UPDATE {skip_locked}"""

#: The idempotency key of a copy. It ensures that a task is copied only once, even by concurrent requests, unless the
#: task has run again since.
COPY_KEY = f"'{COPY_OF}' || {{task}}.id || ' after run ' || {{task}}.lease"

#: A copy has no attempts, errors or checkpoint. The original keeps its state and its idempotency key.
_COPY = f"""/* dhara:copy */
WITH {_held_cte(_IS_REVIVABLE, "*")},
copied AS (
INSERT INTO dhara_task (id, backend, function, queue, priority, payload, payload_hash, idempotency_key, max_attempts,
                        timeout, metadata, parent_id, enqueued_at, run_at, state, line, awaits, table_format)
SELECT pair.copy, backend, function, queue, priority, payload, payload_hash, {COPY_KEY.format(task="held")},
       max_attempts, timeout, {_revived_metadata_sql("held")}, held.id, statement_timestamp(),
       statement_timestamp() + {stall_mark_sql("statement_timestamp()")},
       {_WAITING_STATE}, line, awaits, {TABLE_FORMAT}
FROM held JOIN unnest(%(id)s::uuid[], %(copy)s::uuid[]) AS pair (id, copy) ON pair.id = held.id
ON CONFLICT (function, idempotency_key) WHERE idempotency_key IS NOT NULL DO NOTHING
RETURNING id, parent_id, backend, queue
){RELINK}
SELECT parent_id, 'copied', backend, queue FROM copied
"""
HAS_NO_COPY = f"""state IN ('DEAD', 'CANCELED') AND NOT EXISTS (
    SELECT FROM dhara_task AS copy
    WHERE copy.function = dhara_task.function AND copy.idempotency_key = {COPY_KEY.format(task="dhara_task")})"""


def cancel_all(execute: Execute, ids: Iterable[UUID], *, wait: bool = False, mark: str | None = None) -> ChangeResult:
    """Cancel pending and held tasks, and ask running ones to stop.

    Args:
        wait: whether to wait for rows that another transaction has locked; workers lock rows only for a moment.
            If False, locked rows are skipped and counted as `busy`. Only pass True with a single id, because two calls
            that wait for several rows could deadlock.
        mark: the tasks' `CANCEL_MARK`, if they are canceled as a job or as its parts.
    """
    return _apply_change(execute, _CANCEL, list(ids), _IS_UNFINISHED, wait=wait, mark=mark)


def revive_all(execute: Execute, ids: Iterable[UUID], *, wait: bool = False) -> ChangeResult:
    """Make dead and canceled tasks pending or held again, and reset their counters. See `cancel_all` for `wait`.

    If a task is revived together with one of its dependencies, it goes back to waiting on that dependency. Call this in
    a transaction, so that no worker can claim the task before it is put back on hold.
    """
    ids = list(ids)
    resolved_ids = {id_ for (id_,) in execute(_RESOLVED, {"id": ids})}
    tally = _apply_change(execute, _REVIVE, ids, _IS_REVIVABLE, wait=wait)
    tally.resolved = len(resolved_ids.intersection(revived_ids := tally.changed.get("revived", ())))
    take_places(execute, revived_ids)
    if len(revived_ids) > 1:
        wait_for_revived(execute, revived_ids)
    return tally


def run_now_all(execute: Execute, ids: Iterable[UUID], *, wait: bool = False, within: float = 0.0) -> ChangeResult:
    """Make waiting tasks due now, or `within` that many seconds. See `cancel_all` for `wait`."""
    return _apply_change(execute, _RUN_NOW, list(ids), _IS_SCHEDULED, wait=wait, within=within)


def spread_all(execute: Execute, ids: Sequence[UUID], plan: dict[str, float], *, may_delay: bool) -> None:
    """Make tasks that this transaction has locked due one by one over `plan["seconds"]`, oldest first.

    If they are one of several batches, newest first, `plan` needs the "total" number of tasks, and is updated for the
    next batch. The remaining tasks share the time until the "end" that is still free, which keeps their order. If that
    would more than double their pace, as after an interruption, they take longer instead.
    """
    [[now]] = execute("SELECT date_part('epoch', statement_timestamp())", {})
    total, done = max(plan.get("total", 0), len(ids)), plan.get("done", 0)
    left = max(total - done, len(ids))
    gap = max((plan.get("end", now + plan["seconds"]) - now) / left, plan["seconds"] / total / 2)
    plan.update(done=done + len(ids), end=now + gap * (left - len(ids)))
    execute(_SPREAD, {**plan, "id": sorted(ids), "gap": gap, "may_delay": may_delay})


def skip_sleep_all(execute: Execute, ids: Sequence[UUID], *, step: str, wait: bool = False) -> ChangeResult:
    """End the sleep named `step` of unfinished tasks, and make them due. See `cancel_all` for `wait`."""
    return _apply_change(execute, _SKIP_SLEEP, ids, _SLEEPS, wait=wait, step=step)


def change_queue_all(
    execute: Execute, ids: Iterable[UUID], *, queue: str, without: Sequence[str] = (), wait: bool = False
) -> ChangeResult:
    """Move pending and held tasks to the queue `queue`.

    Args:
        without: backends that do not have this queue. Their tasks are not changed.
        wait: see `cancel_all`.
    """
    parameters = {"queue": queue, "without": list(without)}
    return _apply_change(execute, _CHANGE_QUEUE, list(ids), _IS_IN_ANOTHER_QUEUE, wait=wait, **parameters)


def change_priority_all(execute: Execute, ids: Iterable[UUID], *, priority: int, wait: bool = False) -> ChangeResult:
    """Change the priority of pending and held tasks. See `cancel_all` for `wait`."""
    return _apply_change(execute, _CHANGE_PRIORITY, list(ids), _HAS_ANOTHER_PRIORITY, wait=wait, priority=priority)


def snooze_all(execute: Execute, ids: Iterable[UUID], *, seconds: float, wait: bool = False) -> ChangeResult:
    """Postpone waiting tasks until `seconds` from now, unless they are due even later. See `cancel_all` for `wait`."""
    return _apply_change(execute, _SNOOZE, list(ids), _IS_DUE_SOONER, wait=wait, seconds=seconds)


def delete_all(execute: Execute, ids: Iterable[UUID], *, wait: bool = False) -> ChangeResult:
    """Delete finished tasks with their attempts, unless other tasks still need them. See `cancel_all` for `wait`.

    A DEAD task that is still needed is "discarded": its row is kept, but other tasks stop waiting for it to succeed.
    """
    candidate_ids = set(ids)
    deletable_condition = f"{_IS_FINISHED} AND {IS_REMOVABLE}"
    lock_query = _TO_DELETE.format(applies=deletable_condition, skip_locked="" if wait else "SKIP LOCKED")
    deleted_ids, discarded_ids, *_ = remove_tasks(execute, "delete", lock_query, {"id": list(candidate_ids)})
    # Try the remaining tasks again, since they may have been needed only by tasks that were just deleted.
    if deleted_ids and (kept_ids := candidate_ids.difference(deleted_ids)):
        second_pass = remove_tasks(execute, "delete", lock_query, {"id": list(kept_ids)})
        deleted_ids = deleted_ids + second_pass.deleted
        discarded_ids = list({*discarded_ids, *second_pass.discarded}.difference(second_pass.deleted))
    changed = {"deleted": deleted_ids, "discarded": discarded_ids}
    tally = ChangeResult({action: changed_ids for action, changed_ids in changed.items() if changed_ids})
    if candidate_ids := candidate_ids.difference(deleted_ids, discarded_ids):
        _count_unchanged(execute, tally, deletable_condition, {"id": list(candidate_ids)})
    return tally


def copy_all(execute: Execute, copies: Mapping[UUID, UUID], *, wait: bool = False) -> ChangeResult:
    """Enqueue copies of dead or canceled tasks. The original task becomes the parent of its copy.

    The copy's idempotency key is built from the original task's id and last lease number, so concurrent requests create
    only one copy. While that copy exists, the original cannot be copied again unless it has run again.

    Args:
        copies: maps the id of each task to the id to use for its copy.
        wait: see `cancel_all`.
    """
    ids = list(copies)
    tally = _apply_change(execute, _COPY, ids, HAS_NO_COPY, wait=wait, copy=[copies[id_] for id_ in ids])
    tally.copies = {id_: copies[id_] for id_ in tally.changed.get("copied", ())}
    take_places(execute, [*tally.copies.values()])
    return tally


def _apply_change(
    execute: Execute, statement: str, ids: Sequence[UUID], applies: str, *, wait: bool, **extra_parameters: object
) -> ChangeResult:
    tally = ChangeResult({})
    parameters = {"id": ids, **extra_parameters}
    statement = statement.format(skip_locked="" if wait else "SKIP LOCKED", followers_cte=FOLLOWERS_PLACEHOLDER)
    statement, followers = with_followers(statement, _CANCELED)
    rows = execute(statement, parameters | followers)
    for id_, action, backend, queue in rows:
        tally.changed.setdefault(action, []).append(id_)
        if queue is not None:
            tally.wake.add((backend, queue))
    changed_ids = {id_ for id_, *_ in rows}
    if unchanged_ids := [id_ for id_ in ids if id_ not in changed_ids]:
        _count_unchanged(execute, tally, applies, {**parameters, "id": unchanged_ids})
    return tally


def _count_unchanged(execute: Execute, tally: ChangeResult, applies: str, parameters: Mapping[str, Any]) -> None:
    """A task counts as busy if the change applies to it, because only a lock can have kept it unchanged."""
    statement = f"SELECT id, {applies} FROM dhara_task WHERE id = ANY (%(id)s::uuid[])"
    is_locked: dict[UUID, bool] = dict(execute(statement, parameters))
    tally.missing = len(set(parameters["id"]) - set(is_locked))
    tally.busy = sum(is_locked.values())
    tally.refused = len(is_locked) - tally.busy
