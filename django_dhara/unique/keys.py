"""Finds the existing task that a unique call would duplicate; see `Unique`.

`dhara_unique` maps each key to its newest task. `enqueue()` first checks whether that task is still waiting. If so, it
locks the task until the transaction commits. Claims skip locked tasks, so the task starts only after the commit and
sees the caller's changes. If no task is waiting, `enqueue()` assigns the key to its own new task, unless another
transaction has done so since the check.

No index or constraint on the task table involves these keys. Retrying, requeuing or copying a task therefore never
causes a conflict, and tasks that are not unique have no overhead.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.schema import TABLE_FORMAT
from django_dhara.database.sql import Execute, array, can_use_table
from django_dhara.models import FIRST_KEY, LIMITED
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.tasks import registry
from django_dhara.tasks.rows import NewTask, Row

#: Each duplicate call locks the waiting task, so a constant stream of duplicates could keep the task from ever
#: starting. To prevent this, a new task takes over the key once the old task is overdue by this many seconds, and later
#: calls lock the new task instead. The period doubles with each takeover for as long as the queue has a backlog.
MAX_WAIT_SECONDS = 10.0


class ExistingTask(NamedTuple):
    """The newest task with a given key.

    Attributes:
        is_alive: whether new calls count as duplicates of this task. If so, `find(lock=True)` has locked it.
        is_waiting: whether the task has not started.
        patience: how many seconds the task may be overdue before a new task takes over its key.
        expires: whether the task has an expiry time.
    """

    key: bytes
    task: UUID
    is_alive: bool
    is_waiting: bool
    patience: float
    expires: bool = False
    started_at: datetime | None = None
    metadata: str | None = None


#: A task that was claimed but returned to the queue without running still counts as not started.
_IS_WAITING = "task.state NOT IN ('RUNNING', 'COMPLETED', 'DEAD', 'CANCELED') AND task.started_at IS NULL"
#: Checks whether a running task has the same first limit key as the waiting task. If so, the waiting task is overdue
#: because of its limit, and not because duplicate calls keep it locked.
_IS_BLOCKED_BY_LIMIT = f"""EXISTS (
    SELECT FROM dhara_task WHERE {LIMITED} AND backend = task.backend AND state > 'HELD'
                                 AND {FIRST_KEY} = split_part(task.line, E'\\n', 1) || E'\\n' OFFSET 0)"""
#: A task behind a breaker cannot start before its key's next probe, or the next step of its recovery.
_MAY_START_AT = """greatest(task.run_at, (SELECT max(due_at) FROM dhara_breaker
    WHERE backend = task.backend AND key = ANY (string_to_array(task.line, E'\\n'))))"""

#: The rows are looked up one by one. With joins, PostgreSQL may read both tables in full for a few hundred keys.
_FIND = f"""/* dhara:twins */
WITH known AS MATERIALIZED (
    SELECT known.key, known.task_id, known.patience, given.until_ended
    FROM unnest(%(key)s::bytea[], %(until_ended)s::bool[]) AS given(key, until_ended),
         LATERAL (SELECT key, task_id, patience FROM dhara_unique WHERE key = given.key OFFSET 0) AS known
),
alive AS MATERIALIZED (
    SELECT task.id FROM (SELECT * FROM known ORDER BY task_id OFFSET 0) AS known, LATERAL (
        SELECT task.id FROM dhara_task AS task
        WHERE task.id = known.task_id AND task.finished_at IS NULL AND task.id IS DISTINCT FROM %(parent)s::uuid
          AND CASE WHEN NOT ({_IS_WAITING}) THEN known.until_ended
                   WHEN task.expires_at <= statement_timestamp() THEN false
                   WHEN task.line IS NOT NULL AND {_IS_BLOCKED_BY_LIMIT} THEN true
                   ELSE {{start}} > statement_timestamp() - make_interval(secs => known.patience) END
        OFFSET 0 {{lock}}) AS task
)
SELECT known.key, known.task_id, alive.id IS NOT NULL, coalesce({_IS_WAITING}, false),
       known.patience, task.expires_at IS NOT NULL, task.started_at, task.metadata::text
FROM known LEFT JOIN alive ON alive.id = known.task_id LEFT JOIN LATERAL (
    SELECT state, started_at, expires_at, metadata FROM dhara_task WHERE id = known.task_id OFFSET 0) AS task ON true
"""


def lookup_key(row: Row) -> tuple[bytes, bool]:
    """Return a unique call's key, and a flag that is true if the call uses `Unique(until="ended")`."""
    assert row.twin_key is not None
    assert row.unique is not None
    return row.twin_key, row.unique.until == "ended"


def lookup_keys(row: Row) -> list[tuple[bytes, bool]]:
    """Like `lookup_key()`, but include the call's earlier keys. A call that is not unique has none."""
    return [(key, lookup_key(row)[1]) for key in (row.twin_key, *row.earlier_twin_keys) if key]


def equal_tasks(row: Row, found: dict[bytes, ExistingTask]) -> list[ExistingTask]:
    """Return the tasks in `found` that have one of the call's keys, and are in its scope."""
    tasks = [found[key] for key, _ in lookup_keys(row) if key in found]
    return [task for task in tasks if row.scope is None or row.scope.includes(task.metadata)]


def find(
    execute: Execute, parent: UUID | None, keys: Sequence[tuple[bytes, bool]], *, lock: bool = True
) -> dict[bytes, ExistingTask]:
    """Return the newest task for each key. Keys without a task are omitted.

    Args:
        parent: the running task that makes the call. A call never counts as a duplicate of its parent.
        keys: the values that `lookup_key` returned for the calls.
        lock: whether to lock the tasks. Workers pass False: they have no open transaction, and must not wait for locks.
    """
    parameters = {"key": array([key for key, _ in keys]), "until_ended": array([until for _, until in keys])}

    def read(start: str) -> dict[bytes, ExistingTask]:
        statement = _FIND.format(lock="FOR KEY SHARE OF task" if lock else "", start=start)
        rows = execute(statement, {"parent": parent, **parameters})
        return {bytes(row[0]): ExistingTask(bytes(row[0]), *row[1:]) for row in rows}

    tasks = read("task.run_at")
    may_be_held = registry.breakers and any(task.is_waiting and not task.is_alive for task in tasks.values())
    return read(_MAY_START_AT) if may_be_held and can_use_table(execute, "dhara_breaker") else tasks


#: Keys are written in sorted order, so that two transactions with overlapping keys do not deadlock. If several tasks
#: with the same key meet the condition, the first one gets the key. `assignment_parameters` returns the parameters.
TAKE_KEYS = """
INSERT INTO dhara_unique AS known (key, task_id, patience, expires_at)
SELECT DISTINCT ON (key) key, task_id, patience, statement_timestamp() + make_interval(secs => delay) + interval '1 day'
FROM unnest(%(unique_key)s::bytea[], %(unique_task)s::uuid[], %(patience)s::float8[], %(unique_delay)s::float8[])
     WITH ORDINALITY AS given(key, task_id, patience, delay, position)
WHERE {condition} ORDER BY key, position
ON CONFLICT (key) DO UPDATE
SET task_id = excluded.task_id, patience = excluded.patience, expires_at = excluded.expires_at
WHERE known.task_id = ANY (%(seen)s::uuid[])
RETURNING key, task_id
"""
_ASSIGN_KEYS = "/* dhara:take_keys */" + TAKE_KEYS.format(condition="true")


class KeyAssignment(NamedTuple):
    """A request to assign a key to a new task. `delay` is the number of seconds until the task is due."""

    key: bytes
    task: str
    delay: float


def assign_keys(execute: Execute, takings: Sequence[KeyAssignment], seen: dict[bytes, ExistingTask]) -> set[bytes]:
    """Assign keys to new tasks.

    Returns the keys that were assigned. A key is missing from the result if another transaction took it first.

    Args:
        takings: the keys to assign, each with its new task.
        seen: the existing tasks, as returned by `find`.
    """
    return {bytes(key) for key, _ in execute(_ASSIGN_KEYS, assignment_parameters(takings, seen))}


def assignment_parameters(takings: Sequence[KeyAssignment], seen: dict[bytes, ExistingTask]) -> dict[str, Any]:
    return {
        "unique_key": array([assignment.key for assignment in takings]),
        "unique_task": array([assignment.task for assignment in takings]),
        "unique_delay": array([assignment.delay for assignment in takings]),
        "patience": array([_allowed_delay(seen.get(assignment.key)) for assignment in takings]),
        "seen": array([existing_task.task for existing_task in seen.values()]),
    }


def _allowed_delay(previous: ExistingTask | None) -> float:
    return 2 * previous.patience if previous and previous.is_waiting else MAX_WAIT_SECONDS


_REPLACE = f"""/* dhara:replace */
UPDATE dhara_task AS task
SET payload = %(payload)s::jsonb, metadata = %(metadata)s::jsonb, table_format = {TABLE_FORMAT},
    line = CASE WHEN line IS NOT NULL THEN coalesce(%(line)s, line) END,
    run_at = least(
        coalesce(%(run_at)s::timestamptz,
                 statement_timestamp() + make_interval(secs => coalesce(%(delay)s::float8, 0))),
        enqueued_at + make_interval(secs => %(max_wait)s::float8))
WHERE id = %(twin)s::uuid AND {_IS_WAITING}
RETURNING id
"""


def replace(execute: Execute, twin: UUID, task: NewTask, max_wait: float | None) -> bool:
    """Give the waiting task `twin` the arguments and scheduled time of `task`. Return False if it is not waiting.

    Args:
        max_wait: the task is scheduled at most this many seconds after it was first enqueued.
    """
    return bool(execute(_REPLACE, {**task._asdict(), "twin": twin, "max_wait": max_wait}))


_EXTEND = f"""/* dhara:extend_expiry */
UPDATE dhara_task
SET expires_at = nullif(greatest(coalesce(expires_at, 'infinity'), (
    SELECT max(coalesce(at, statement_timestamp() + make_interval(secs => seconds), 'infinity'))
    FROM unnest(%(at)s::timestamptz[], %(seconds)s::float8[]) AS call(at, seconds))), 'infinity')
WHERE id = (SELECT id FROM dhara_task AS task WHERE id = %(twin)s::uuid AND {_IS_WAITING} FOR NO KEY UPDATE {{wait}})
RETURNING id
"""


def extend_expiry(execute: Execute, twin: UUID, calls: Sequence[NewTask], *, wait: bool = True) -> bool:
    """Extend the expiry time of the waiting task `twin` to the latest expiry time in `calls`. If any call has no expiry
    time, the task never expires.

    Returns:
        False if the task is not waiting, or if another transaction has it locked and `wait` is False.
    """
    parameters = {
        "at": array([call.expires_at for call in calls]),
        "seconds": array([call.expires_in for call in calls]),
    }
    return bool(execute(_EXTEND.format(wait="" if wait else "SKIP LOCKED"), {**parameters, "twin": twin}))


#: The record that a task has started is kept for at least this many seconds. An older, equal task may still be waiting
#: for a retry, and the record shows that it has been superseded.
MIN_REMEMBERED_SECONDS = 30 * 86_400.0

_RECORD_START = f"""/* dhara:unique_start */
INSERT INTO dhara_unique_start AS known (key, task_id, enqueued_at, kept_until)
SELECT %(key)s::bytea, id, enqueued_at,
       statement_timestamp() + make_interval(secs => greatest(%(seconds)s, {KEEP_SECONDS}))
FROM dhara_task WHERE id = %(id)s
ON CONFLICT (key) DO UPDATE
SET task_id = excluded.task_id, enqueued_at = excluded.enqueued_at, kept_until = excluded.kept_until
WHERE (known.enqueued_at, known.task_id) <= (excluded.enqueued_at, excluded.task_id)
RETURNING task_id
"""


def record_start(execute: Execute, key: bytes, task: UUID, *, seconds: float) -> bool:
    """Record the start of a task with `Unique(replace=True)`. Returns False if a newer equal task has already started.

    The `dhara_unique` table cannot be used for this. It stores only the newest task, which may not have started yet,
    and its rows are locked by enqueuing transactions.

    Args:
        seconds: the period during which an older task could still be revived. A longer `keep` extends it.
    """
    return bool(execute(_RECORD_START, {"key": key, "id": task, "seconds": max(seconds, MIN_REMEMBERED_SECONDS)}))


#: If a key's task has not ended, the key's expiry is postponed. Otherwise every cleanup would recheck the key.
_PRUNE = """/* dhara:prune_dhara_unique */
WITH old AS MATERIALIZED (
    SELECT key, (SELECT greatest(run_at, statement_timestamp()) + interval '1 day' FROM dhara_task
                 WHERE id = known.task_id AND finished_at IS NULL) AS needed_until
    FROM dhara_unique AS known WHERE expires_at < statement_timestamp()
    ORDER BY expires_at LIMIT %(limit)s FOR UPDATE SKIP LOCKED
),
kept AS (
    UPDATE dhara_unique AS known SET expires_at = least(needed_until, '9999-01-01Z')
    FROM old WHERE known.key = old.key AND needed_until IS NOT NULL
),
gone AS (DELETE FROM dhara_unique WHERE key = ANY (ARRAY(SELECT key FROM old WHERE needed_until IS NULL)))
SELECT count(*) FROM old
"""


def prune(execute: Execute, *, limit: int) -> int:
    """Delete old keys whose tasks have ended. Returns the number of keys examined."""
    return int(execute(_PRUNE, {"limit": limit})[0][0])
