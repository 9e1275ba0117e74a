"""Finds the task that a unique call would repeat; see `Unique`.

`dhara_unique` has the newest task of each key. An enqueue first looks whether that task still waits. If so, it locks
the task until its own commit: claims pass over it, so a run that begins later sees what the caller has changed.
Otherwise it takes the key for its own task, if nobody else has taken it since the look.

No index and no constraint of the task table knows about keys. So retries, rescues and copies never meet one, and tasks
that are not unique pay nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.models import FIRST_KEY, LIMITED
from django_dhara.tasks.rows import NewTask, Row

#: If a task is enqueued all the time, somebody may always hold it, so that it never starts. So many seconds past its
#: time, another one takes its key, and it is free. The time doubles while the queue does not keep up.
MAX_WAIT_SECONDS = 10.0


class Twin(NamedTuple):
    """The newest task with a key.

    `is_alive`: it stands for further calls, and is locked now. `is_waiting`: it has not started. `expires`: it has
    a time at which it expires.
    """

    key: bytes
    task: UUID
    is_alive: bool
    is_waiting: bool
    patience: float
    expires: bool = False
    started_at: datetime | None = None


#: A task that was claimed and handed back has not started.
_IS_WAITING = "task.state NOT IN ('RUNNING', 'COMPLETED', 'DEAD', 'CANCELED') AND task.started_at IS NULL"
#: It is overdue because its key is taken, not because enqueues hold it.
_IS_BEHIND_A_RUN = f"""EXISTS (
    SELECT FROM dhara_task WHERE {LIMITED} AND backend = task.backend AND state > 'HELD'
                                 AND {FIRST_KEY} = split_part(task.line, E'\\n', 1) || E'\\n' OFFSET 0)"""

_FIND = f"""/* dhara:twins */
WITH known AS MATERIALIZED (
    SELECT known.key, known.task_id, known.patience, given.until_ended
    FROM dhara_unique AS known JOIN unnest(%(key)s::bytea[], %(until_ended)s::bool[]) AS given(key, until_ended)
         ON known.key = given.key
),
alive AS MATERIALIZED (
    SELECT task.id FROM dhara_task AS task JOIN known ON task.id = known.task_id
    WHERE task.finished_at IS NULL AND task.id IS DISTINCT FROM %(parent)s::uuid
      AND CASE WHEN NOT ({_IS_WAITING}) THEN known.until_ended
               WHEN task.expires_at <= statement_timestamp() THEN false
               WHEN task.line IS NOT NULL AND {_IS_BEHIND_A_RUN} THEN true
               ELSE task.run_at > statement_timestamp() - make_interval(secs => known.patience) END
    ORDER BY task.id {{lock}}
)
SELECT known.key, known.task_id, alive.id IS NOT NULL, coalesce({_IS_WAITING}, false),
       known.patience, task.expires_at IS NOT NULL, task.started_at
FROM known LEFT JOIN alive ON alive.id = known.task_id LEFT JOIN dhara_task AS task ON task.id = known.task_id
"""


def key_of(row: Row) -> tuple[bytes, bool]:
    """The key of a unique call, and whether a task with that key counts until it has ended."""
    assert row.twin_key is not None
    assert row.unique is not None
    return row.twin_key, row.unique.until == "ended"


def find(
    execute: Execute, parent: UUID | None, keys: Sequence[tuple[bytes, bool]], *, lock: bool = True
) -> dict[bytes, Twin]:
    """Return the newest task of each key that has one.

    Args:
        parent: the task whose run enqueues. It does not meet itself.
        keys: from `key_of`.
        lock: False for a worker, which has no transaction to protect and must not wait for one.
    """
    statement = _FIND.format(lock="FOR KEY SHARE OF task" if lock else "")
    given = {"key": array([key for key, _ in keys]), "until_ended": array([until for _, until in keys])}
    return {bytes(row[0]): Twin(bytes(row[0]), *row[1:]) for row in execute(statement, {"parent": parent, **given})}


#: Keys are taken in their order, so that two bulks with common keys do not deadlock. Of several tasks with the same key
#: that meet the condition, the first takes it. `taking_parameters` returns the parameters.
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
_TAKE = "/* dhara:take_keys */" + TAKE_KEYS.format(condition="true")


class Taking(NamedTuple):
    """A new task that takes its key. `delay`: the seconds until its time."""

    key: bytes
    task: str
    delay: float


def take(execute: Execute, takings: Sequence[Taking], seen: dict[bytes, Twin]) -> set[bytes]:
    """Take keys for new tasks. Returns those that were taken; another transaction was faster with the others.

    Args:
        seen: what `find` has returned.
    """
    return {bytes(key) for key, _ in execute(_TAKE, taking_parameters(takings, seen))}


def taking_parameters(takings: Sequence[Taking], seen: dict[bytes, Twin]) -> dict[str, Any]:
    return {
        "unique_key": array([each.key for each in takings]),
        "unique_task": array([each.task for each in takings]),
        "unique_delay": array([each.delay for each in takings]),
        "patience": array([_patience(seen.get(each.key)) for each in takings]),
        "seen": array([twin.task for twin in seen.values()]),
    }


def _patience(before: Twin | None) -> float:
    return 2 * before.patience if before and before.is_waiting else MAX_WAIT_SECONDS


_REPLACE = f"""/* dhara:replace */
UPDATE dhara_task AS task
SET payload = %(payload)s::jsonb, metadata = %(metadata)s::jsonb,
    line = CASE WHEN line IS NOT NULL THEN coalesce(%(line)s, line) END,
    run_at = least(
        coalesce(%(run_at)s::timestamptz,
                 statement_timestamp() + make_interval(secs => coalesce(%(delay)s::float8, 0))),
        enqueued_at + make_interval(secs => %(max_wait)s::float8))
WHERE id = %(twin)s::uuid AND {_IS_WAITING}
RETURNING id
"""


def replace(execute: Execute, twin: UUID, task: NewTask, max_wait: float | None) -> bool:
    """Give a task that waits the arguments and the time of `task`. False: it has changed meanwhile.

    Args:
        max_wait: the longest time since the task was enqueued, in seconds.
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


def extend(execute: Execute, twin: UUID, calls: Sequence[NewTask], *, wait: bool = True) -> bool:
    """Keep a waiting task from expiring before any of the calls that it covers. A call without an expiry removes it.

    Returns:
        False if the task no longer waits, or if another transaction has it locked and `wait` is False.
    """
    given = {"at": array([call.expires_at for call in calls]), "seconds": array([call.expires_in for call in calls])}
    return bool(execute(_EXTEND.format(wait="" if wait else "SKIP LOCKED"), {**given, "twin": twin}))


#: A start is remembered for at least so many seconds, for older tasks that still wait for a retry.
MIN_REMEMBERED_SECONDS = 30 * 86_400.0

_HAS_STARTS = "/* dhara:has_unique_starts */ SELECT to_regclass('dhara_unique_start') IS NOT NULL"
_RECORD_START = """/* dhara:unique_start */
INSERT INTO dhara_unique_start AS known (key, task_id, enqueued_at, kept_until)
SELECT %(key)s::bytea, id, enqueued_at, statement_timestamp() + make_interval(secs => %(seconds)s)
FROM dhara_task WHERE id = %(id)s
ON CONFLICT (key) DO UPDATE
SET task_id = excluded.task_id, enqueued_at = excluded.enqueued_at, kept_until = excluded.kept_until
WHERE (known.enqueued_at, known.task_id) <= (excluded.enqueued_at, excluded.task_id)
RETURNING task_id
"""


def record_start(execute: Execute, key: bytes, task: UUID, *, seconds: float) -> bool:
    """Record that a task with `Unique(replace=True)` starts. False: a newer task with its key has already started.

    `dhara_unique` cannot answer this: it has only the newest task, which may still wait, and callers keep it locked.

    Args:
        seconds: for how long an older task could still be revived.
    """
    if not execute(_HAS_STARTS, {})[0][0]:  # the tables of the previous release
        return True
    return bool(execute(_RECORD_START, {"key": key, "id": task, "seconds": max(seconds, MIN_REMEMBERED_SECONDS)}))


#: A key whose task has not ended gets more time instead, so that it is not read again in each round.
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
    """Delete old keys whose tasks have ended. Returns how many keys it has examined."""
    return int(execute(_PRUNE, {"limit": limit})[0][0])
