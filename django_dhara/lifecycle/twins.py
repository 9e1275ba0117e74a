"""Finds the task that a unique call would repeat; see `Unique`.

`dhara_unique` has the newest task of each key. An enqueue first looks whether that task still waits. If so, it locks
the task until its own commit: claims pass over it, so a run that begins later sees what the caller has changed.
Otherwise it takes the key for its own task, if nobody else has taken it since the look.

No index and no constraint of the task table knows about keys. So retries, rescues and copies never meet one, and tasks
that are not unique pay nothing.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.insert import NewTask
from django_dhara.models import FIRST_KEY, LIMITED

#: If a task is enqueued all the time, somebody may always hold it, so that it never starts. So many seconds past its
#: time, another one takes its key, and it is free. The time doubles while the queue does not keep up.
PATIENCE_SECONDS = 10.0


class Twin(NamedTuple):
    """The newest task with a key.

    `is_alive`: it stands for further calls, and is locked now. `is_waiting`: it has not started.
    """

    key: bytes
    task: UUID
    is_alive: bool
    is_waiting: bool
    patience: float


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
    ORDER BY task.id FOR KEY SHARE OF task
)
SELECT known.key, known.task_id, alive.id IS NOT NULL, coalesce({_IS_WAITING}, false),
       known.patience
FROM known LEFT JOIN alive ON alive.id = known.task_id LEFT JOIN dhara_task AS task ON task.id = known.task_id
"""


def find(execute: Execute, parent: UUID | None, keys: Sequence[tuple[bytes, bool]]) -> dict[bytes, Twin]:
    """Return the newest task of each key that has one.

    Args:
        parent: the task whose run enqueues. It does not meet itself.
        keys: each with whether a task counts until it has ended.
    """
    given = {"key": array([key for key, _ in keys]), "until_ended": array([until for _, until in keys])}
    return {bytes(row[0]): Twin(bytes(row[0]), *row[1:]) for row in execute(_FIND, {"parent": parent, **given})}


#: Keys are taken in their order, so that two bulks with common keys do not deadlock.
_TAKE = """/* dhara:take_keys */
INSERT INTO dhara_unique AS known (key, task_id, patience, expires_at)
SELECT key, task_id, patience, statement_timestamp() + make_interval(secs => delay) + interval '1 day'
FROM unnest(%(key)s::bytea[], %(task)s::uuid[], %(patience)s::float8[], %(delay)s::float8[])
     AS given(key, task_id, patience, delay)
ORDER BY key
ON CONFLICT (key) DO UPDATE
SET task_id = excluded.task_id, patience = excluded.patience, expires_at = excluded.expires_at
WHERE known.task_id = ANY (%(seen)s::uuid[])
RETURNING key
"""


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
    parameters = {
        "key": array([each.key for each in takings]),
        "task": array([each.task for each in takings]),
        "delay": array([each.delay for each in takings]),
        "patience": array([_patience(seen.get(each.key)) for each in takings]),
        "seen": [twin.task for twin in seen.values()],
    }
    return {bytes(key) for (key,) in execute(_TAKE, parameters)}


def _patience(before: Twin | None) -> float:
    return 2 * before.patience if before and before.is_waiting else PATIENCE_SECONDS


_REPLACE = f"""/* dhara:replace */
UPDATE dhara_task AS task
SET payload = %(payload)s::jsonb, metadata = %(metadata)s::jsonb,
    line = CASE WHEN line IS NOT NULL THEN coalesce(%(line)s, line) END,
    expires_at = coalesce(%(expires_at)s::timestamptz,
                          statement_timestamp() + make_interval(secs => %(expires_in)s::float8)),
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
