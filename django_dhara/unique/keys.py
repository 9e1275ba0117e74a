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
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.stored_options import GROUP, IS_SHARED_SQL, PREDECESSOR, SHARED, with_option_sql
from django_dhara.lifecycle.insert import column_parameters
from django_dhara.models import FIRST_KEY, LIMITED
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.tasks import registry
from django_dhara.tasks.rows import NewTask, Row, new_task

#: Each duplicate call locks the waiting task, so a constant stream of duplicates could keep the task from ever
#: starting. To prevent this, a new task takes over the key once the old task is overdue by this many seconds, and later
#: calls lock the new task instead. During a backlog, the new task keeps the key until the old one has started.
MAX_WAIT_SECONDS = 10.0


class ExistingTask(NamedTuple):
    """The newest task with a given key.

    Attributes:
        is_alive: whether new calls count as duplicates of this task. If so, `find(lock=True)` has locked it.
        is_waiting: whether the task has not started.
        expires: whether the task has an expiry time.
        run_at, now: the time at which the task is due, and the time of the lookup, as timestamps.
        needs_mark: whether the task may be a part of a job, and is not marked as `SHARED` yet.
    """

    key: bytes
    task: UUID
    is_alive: bool
    is_waiting: bool
    expires: bool
    started_at: datetime | None
    metadata: str | None
    queue: str
    run_at: float
    now: float
    needs_mark: bool

    def is_due_after(self, call: NewTask) -> bool:
        start = call.run_at.timestamp() if call.run_at else self.now + (call.delay or 0)
        return self.is_waiting and self.run_at - max(start, self.now) > 0.001


#: A call's key, whether it uses `until="ended"`, and how many running tasks its first limit allows.
Lookup = tuple[bytes, bool, int | None]

#: A task that was claimed but returned to the queue without running still counts as not started.
_IS_WAITING = "task.state NOT IN ('RUNNING', 'COMPLETED', 'DEAD', 'CANCELED') AND task.started_at IS NULL"
_WILL_RUN = "task.finished_at IS NULL AND task.cancel_requested_at IS NULL"
#: Checks whether running tasks use all slots of the waiting task's first limit key. If so, the waiting task is overdue
#: because of its limit, and not because duplicate calls keep it locked.
_IS_BLOCKED_BY_LIMIT = f"""known.slots <= (
    SELECT count(*) FROM dhara_task WHERE {LIMITED} AND backend = task.backend AND state > 'HELD'
                                      AND {FIRST_KEY} = split_part(task.line, E'\\n', 1) || E'\\n')"""
_HEX_ID = "^[0-9a-f]{{32}}$"
#: No new call locks the task's predecessor. If that is still waiting in the same line, no worker has been free.
_IS_IN_BACKLOG = f"""(
    SELECT {_IS_WAITING.replace("task.", "")} AND run_at <= statement_timestamp()
           AND (queue, line) IS NOT DISTINCT FROM (task.queue, task.line)
    FROM dhara_task
    WHERE id = substring(task.metadata -> '{OPTIONS_KEY}' ->> '{PREDECESSOR}' FROM '{_HEX_ID}')::uuid)"""
#: A task behind a breaker cannot start before its key's next probe, or the next step of its recovery.
_MAY_START_AT = """greatest(task.run_at, (SELECT max(due_at) FROM dhara_breaker
    WHERE backend = task.backend AND key = ANY (string_to_array(task.line, E'\\n'))))"""

#: The rows are looked up one by one. With joins, PostgreSQL may read both tables in full for a few hundred keys.
_FIND = f"""/* dhara:twins */
WITH known AS MATERIALIZED (
    SELECT given.*, known.task_id
    FROM unnest(%(key)s::bytea[], %(until_ended)s::bool[], %(slots)s::bigint[]) AS given(key, until_ended, slots),
         LATERAL (SELECT task_id FROM dhara_unique WHERE key = given.key OFFSET 0) AS known
),
alive AS MATERIALIZED (
    SELECT task.id FROM (SELECT * FROM known ORDER BY task_id OFFSET 0) AS known, LATERAL (
        SELECT task.id FROM dhara_task AS task
        WHERE task.id = known.task_id AND {_WILL_RUN} AND task.id IS DISTINCT FROM %(parent)s::uuid
          AND CASE WHEN NOT ({_IS_WAITING}) THEN known.until_ended
                   WHEN task.expires_at <= statement_timestamp() THEN false
                   WHEN {{start}} > statement_timestamp() - make_interval(secs => {MAX_WAIT_SECONDS}) THEN true
                   WHEN task.line IS NOT NULL AND {_IS_BLOCKED_BY_LIMIT} THEN true
                   ELSE {_IS_IN_BACKLOG} END
        OFFSET 0 {{lock}}) AS task
)
SELECT known.key, known.task_id, alive.id IS NOT NULL, coalesce({_IS_WAITING}, false),
       task.expires_at IS NOT NULL, task.started_at, task.metadata::text, task.queue,
       date_part('epoch', task.run_at), date_part('epoch', statement_timestamp()),
       NOT {IS_SHARED_SQL} AND EXISTS (
           SELECT FROM dhara_link WHERE upstream_id = alive.id AND kind <> 'WATCH' OFFSET 0)
FROM known LEFT JOIN alive ON alive.id = known.task_id LEFT JOIN LATERAL (
    SELECT * FROM dhara_task WHERE id = known.task_id OFFSET 0) AS task ON true
"""


def lookup_keys(row: Row) -> list[Lookup]:
    """Return the lookups for a call's key, and then for its earlier keys. A call that is not unique has none."""
    if row.unique is None or row.twin_key is None:
        return []
    limits = getattr(row.task, "limits", None)
    slots = limits[0].number if limits and limits[0].seconds is None else None
    return [(key, row.unique.until == "ended", slots) for key in (row.twin_key, *row.earlier_twin_keys)]


def equal_tasks(row: Row, found: dict[bytes, ExistingTask]) -> list[ExistingTask]:
    """Return the tasks in `found` that have one of the call's keys, and are in its scope."""
    tasks = [found[key] for key, *_ in lookup_keys(row) if key in found]
    return [task for task in tasks if row.scope is None or row.scope.includes(task.metadata)]


def find(
    execute: Execute, parent: UUID | None, keys: Sequence[Lookup], *, lock: bool = True
) -> dict[bytes, ExistingTask]:
    """Return the newest task for each key. Keys without a task are omitted.

    Args:
        parent: the running task that makes the call. A call never counts as a duplicate of its parent.
        lock: whether to lock the tasks. Workers pass False: they have no open transaction, and must not wait for locks.
            Such a lookup cannot hold a task back, so it does not matter how long the task is overdue.
    """
    parameters = {name: array([key[at] for key in keys]) for at, name in enumerate(("key", "until_ended", "slots"))}

    def read(start: str) -> dict[bytes, ExistingTask]:
        statement = _FIND.format(lock="FOR KEY SHARE OF task" if lock else "", start=start)
        rows = execute(statement, {"parent": parent, **parameters})
        return {bytes(row[0]): ExistingTask(bytes(row[0]), *row[1:]) for row in rows}

    tasks = read("task.run_at" if lock else "'infinity'")
    may_be_held = registry.breakers and any(task.is_waiting and not task.is_alive for task in tasks.values())
    return read(_MAY_START_AT) if may_be_held and can_use_table(execute, "dhara_breaker") else tasks


#: Keys are written in sorted order, so that two transactions with overlapping keys do not deadlock. If several tasks
#: with the same key meet the condition, the first one gets the key. `assignment_parameters` returns the parameters.
#: Only the code for table formats 2 to 6 reads `patience`, in web processes that still run during a deploy.
TAKE_KEYS = f"""
INSERT INTO dhara_unique AS known (key, task_id, patience, expires_at)
SELECT DISTINCT ON (key) key, task_id, {MAX_WAIT_SECONDS},
       statement_timestamp() + make_interval(secs => delay) + interval '1 day'
FROM unnest(%(unique_key)s::bytea[], %(unique_task)s::uuid[], %(unique_delay)s::float8[])
     WITH ORDINALITY AS given(key, task_id, delay, position)
WHERE {{condition}} ORDER BY key, position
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
        "seen": array([existing_task.task for existing_task in seen.values()]),
    }


#: The options that describe the waiting task's place among other tasks, and not the call that it runs.
_PLACE = f"ARRAY['{GROUP}', '{PREDECESSOR}', '{SHARED}']"
#: A task that is due stays due since the same time. Otherwise, a steady stream of calls would never let it be overdue.
_REPLACE = f"""/* dhara:replace */
UPDATE dhara_task AS task
SET payload = %(payload)s::jsonb, table_format = {TABLE_FORMAT},
    metadata = jsonb_set(call.metadata, ARRAY['{OPTIONS_KEY}'], (call.metadata -> '{OPTIONS_KEY}') - {_PLACE} || (
        SELECT coalesce(jsonb_object_agg(name, value), jsonb_build_object()) FROM unnest({_PLACE}) AS name,
            jsonb_extract_path(task.metadata, '{OPTIONS_KEY}', name) AS value WHERE value IS NOT NULL)),
    line = CASE WHEN line IS NOT NULL THEN coalesce(%(line)s, line) END,
    run_at = least(call.start, CASE WHEN call.start <= statement_timestamp() THEN run_at END,
                   enqueued_at + make_interval(secs => %(max_wait)s::float8))
FROM (SELECT %(metadata)s::jsonb, coalesce(%(run_at)s::timestamptz,
             statement_timestamp() + make_interval(secs => coalesce(%(delay)s::float8, 0)))) AS call(metadata, start)
WHERE id = %(twin)s::uuid AND {_IS_WAITING}
RETURNING id
"""


def replace(execute: Execute, twin: UUID, task: NewTask, max_wait: float | None) -> bool:
    """Give the waiting task `twin` the arguments and scheduled time of `task`. Return False if it is not waiting.

    Args:
        max_wait: the task is scheduled at most this many seconds after it was first enqueued.
    """
    return bool(execute(_REPLACE, {**task._asdict(), "twin": twin, "max_wait": max_wait}))


_MERGE = f"""/* dhara:merge */
UPDATE dhara_task
SET expires_at = nullif(greatest(coalesce(expires_at, 'infinity'), calls.expiry), 'infinity'),
    run_at = least(run_at, calls.start),
    metadata = CASE WHEN %(shares)s THEN {with_option_sql("metadata", SHARED, "true").replace("{}", "{{}}")}
                    ELSE metadata END
FROM (SELECT max(coalesce(expires_at, statement_timestamp() + make_interval(secs => expires_in), 'infinity')),
             min(greatest(run_at, statement_timestamp() + make_interval(secs => coalesce(delay, 0))))
      FROM unnest(%(expires_at)s::timestamptz[], %(expires_in)s::float8[], %(run_at)s::timestamptz[],
                  %(delay)s::float8[]) AS call(expires_at, expires_in, run_at, delay)) AS calls(expiry, start)
WHERE id = (SELECT id FROM dhara_task AS task WHERE id = %(twin)s::uuid AND {_WILL_RUN}
              AND ({_IS_WAITING} OR calls.start IS NULL) FOR NO KEY UPDATE {{wait}})
RETURNING id
"""


def join(execute: Execute, twin: ExistingTask, rows: Sequence[Row], *, wait: bool = True) -> bool:
    """Call `merge()` if these calls change the task, since that makes other callers wait for the commit."""
    shares = twin.needs_mark and not all(row.is_part for row in rows)
    calls = [*map(new_task, rows)] if twin.is_waiting else []
    changes = shares or any(twin.expires or twin.is_due_after(call) for call in calls)
    return not changes or merge(execute, twin.task, calls, shares=shares, wait=wait)


def merge(execute: Execute, twin: UUID, calls: Sequence[NewTask], *, shares: bool = False, wait: bool = True) -> bool:
    """Give the task the earliest start and the latest expiry, or none, of itself and `calls`. `shares` sets `SHARED`.

    Returns:
        False if it is too late for that, or if another transaction has the task locked and `wait` is False.
    """
    parameters = {**column_parameters(calls), "twin": twin, "shares": shares}
    return bool(execute(_MERGE.format(wait="" if wait else "SKIP LOCKED"), parameters))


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
