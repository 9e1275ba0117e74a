"""The end of a wait: a task is released or canceled because of the tasks that it waits for, or it expires.

When its flow is revived, or it is revived together with its upstreams, a released task can wait again.
"""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.dependencies.links import ANY_FAILED, CANCELED, COMPLETED, DEAD, OPEN, WILL_NEVER_SUCCEED, has_link
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.lifecycle.ended import MARK, with_followers
from django_dhara.models import AWAITING
from django_dhara.states import EXPIRED, IN_CYCLE, NOT_NEEDED


class Decided(NamedTuple):
    """A task that was released, or canceled for `reason`."""

    id: UUID
    backend: str
    queue: str
    function: str
    reason: str | None
    state: str


def _first(condition: str, statuses: str, answer: str = "true") -> str:
    """SQL that searches the row `failed` and its failed parts, by their present states. It stops at the first match."""
    return f"""(
        WITH RECURSIVE node(id, is_set) AS (
            SELECT failed.upstream_id, failed.is_set
            UNION
            SELECT part.* FROM node CROSS JOIN LATERAL (
                SELECT upstream_id, is_set FROM dhara_link
                WHERE status IN ({statuses}) AND owner_id = node.id AND kind = 'PART' OFFSET 0) AS part)
        SELECT {answer} FROM node
        LEFT JOIN LATERAL (SELECT state, function, reason FROM dhara_task WHERE id = node.id OFFSET 0) AS task ON true
        WHERE {condition} LIMIT 1)"""


_FAILED = f"{DEAD}, {CANCELED}"
_CAUSE = _first(
    f"NOT node.is_set AND {WILL_NEVER_SUCCEED}",
    str(CANCELED),
    """'It waited for ' || coalesce(task.function, 'task') || ' ' || node.id || ', which was '
       || CASE task.state WHEN 'CANCELED' THEN 'canceled.' WHEN 'DEAD' THEN 'discarded.' ELSE 'deleted.' END""",
)
_HAS_DEAD = _first("task.state = 'DEAD'", _FAILED)
_IS_UNFINISHED = _first(f"task.state IN ('PENDING', 'HELD', 'RUNNING') OR {has_link('node.id', 'PART', OPEN)}", _FAILED)

#: A release clears `awaits`, so a handler notes in its metadata what it has waited for; see `wait_again`.
_NOTE_DEAD = f"""coalesce(metadata, jsonb_build_object()) || jsonb_build_object(
            '{OPTIONS_KEY}', coalesce(metadata -> '{OPTIONS_KEY}', jsonb_build_object()) || '{{"when": "dead"}}')"""
_IS_HANDLER = f"""coalesce(metadata -> '{OPTIONS_KEY}' ->> 'when' = 'dead', false)"""

#: - `failed`: the upstreams whose links say DEAD or CANCELED. They may have been revived since, so `fact` looks at
#:   their rows, once for all who wait for them.
#: - `judged`: for each waiter whether it starts, or else why it never will.
#: - `locked`: the state is checked again under the lock, so a task is released once. The UPDATE finds the row by its
#:   `ctid`, which saves a lookup and leaves a row that has changed meanwhile to the sweep.
#:
#: `run_at` becomes now: with an older one the task would stand before the place at which claims begin.
_RELEASE = f"""/* dhara:release */
WITH waiter AS MATERIALIZED (
    SELECT id, awaits FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND coalesce({AWAITING}, false)
),
failed AS MATERIALIZED (
    SELECT link.upstream_id, link.is_set, waiter.awaits, array_agg(waiter.id) AS waiters
    FROM waiter CROSS JOIN LATERAL (
        SELECT upstream_id, is_set FROM dhara_link
        WHERE status IN ({_FAILED}) AND owner_id = waiter.id OFFSET 0) AS link
    WHERE {ANY_FAILED} GROUP BY 1, 2, 3
),
fact AS MATERIALIZED (
    SELECT waiters, awaits,
           CASE WHEN awaits = 'succeeded' THEN {_CAUSE} END AS cause,
           awaits = 'dead' AND {_HAS_DEAD} AS has_dead,
           awaits = 'succeeded' OR {_IS_UNFINISHED} AS holds
    FROM failed
    UNION ALL
    SELECT ARRAY[id], awaits, NULL, false, {has_link("waiter.id", "AFTER", OPEN)} FROM waiter
),
judged AS MATERIALIZED (
    SELECT id, CASE WHEN awaits = 'dead' THEN bool_or(has_dead) ELSE NOT bool_or(holds) END AS starts,
           CASE WHEN awaits = 'dead' AND NOT bool_or(has_dead OR holds) THEN '{NOT_NEEDED}'
                ELSE min(cause) END AS reason
    FROM fact, unnest(waiters) AS id GROUP BY id, awaits
),
locked AS MATERIALIZED (
    SELECT judged.*, task.place FROM judged CROSS JOIN LATERAL (
        SELECT ctid AS place FROM dhara_task WHERE id = judged.id AND coalesce({AWAITING}, false)
        FOR NO KEY UPDATE SKIP LOCKED) AS task
    WHERE starts OR reason IS NOT NULL
),
decided AS (
    UPDATE dhara_task AS task
    SET state = CASE WHEN NOT starts THEN 'CANCELED' WHEN line IS NULL THEN 'PENDING' ELSE 'HELD' END,
        awaits = CASE WHEN NOT starts THEN awaits END,
        metadata = CASE WHEN starts AND task.awaits = 'dead' THEN {_NOTE_DEAD} ELSE metadata END,
        run_at = CASE WHEN starts THEN greatest(run_at, statement_timestamp()) ELSE run_at END,
        finished_at = CASE WHEN NOT starts THEN statement_timestamp() END,
        reason = locked.reason
    FROM locked WHERE task.ctid = locked.place
    RETURNING task.id, task.backend, task.queue, task.function, task.reason, task.state
)
{MARK}
SELECT * FROM decided
"""


def release(execute: Execute, ids: Sequence[UUID]) -> list[Decided]:
    """held -> pending or canceled, for those of these tasks whose wait is over. A limited task joins its line."""
    return _decide(execute, _RELEASE, id=array(ids))


#: Only a task with `when="ended"` or `"dead"` can have been released while one of its links is not COMPLETED. A handler
#: is released while other upstreams still run, so it waits again only for a task that has just been revived.
_WAIT_AGAIN = f"""/* dhara:wait_again */
WITH RECURSIVE unfinished(id, is_revived, is_waiter) AS (
    SELECT *, false FROM unnest(%(id)s::uuid[], %(is_revived)s::bool[])
    UNION
    SELECT owner_id, is_revived, kind = 'AFTER' FROM unfinished CROSS JOIN LATERAL (
        SELECT owner_id, kind FROM dhara_link
        WHERE upstream_id = unfinished.id AND kind <> 'WATCH' AND status <> {COMPLETED} OFFSET 0) AS link
    WHERE NOT is_waiter
)
UPDATE dhara_task SET state = 'HELD', awaits = CASE WHEN {_IS_HANDLER} THEN 'dead' ELSE 'ended' END
WHERE id = ANY (ARRAY(
    SELECT task.id FROM unfinished CROSS JOIN LATERAL (
        SELECT id FROM dhara_task
        WHERE id = unfinished.id AND coalesce(state IN ('PENDING', 'HELD') AND awaits IS NULL, false)
          AND (is_revived OR NOT {_IS_HANDLER}) AND {{applies}}
        FOR NO KEY UPDATE SKIP LOCKED) AS task
    WHERE is_waiter))
RETURNING id
"""
#: A revive sets `run_at` to the time of its statement.
_WAS_REVIVED_TOO = """coalesce(run_at BETWEEN coalesce(
    %(since)s::timestamptz, (SELECT run_at FROM dhara_task WHERE id = (%(id)s::uuid[])[1])
) AND statement_timestamp(), false)"""


def wait_again(execute: Execute, revived: Sequence[UUID], unfinished: Sequence[UUID]) -> None:
    """pending -> held, for the tasks that were released after some of these had failed.

    Args:
        revived: tasks that this transaction has revived.
        unfinished: other tasks that have not ended.
    """
    is_revived = [True] * len(revived) + [False] * len(unfinished)
    execute(_WAIT_AGAIN.format(applies="true"), {"id": array([*revived, *unfinished]), "is_revived": array(is_revived)})


def wait_for_revived(execute: Execute, revived: Sequence[UUID], since: datetime | None = None) -> None:
    """pending -> held, for the tasks that were revived together with some of their upstreams.

    Args:
        revived: tasks that one statement of this transaction has revived.
        since: tasks that were revived since this time wait for them, too.
    """
    parameters = {"id": array(revived), "is_revived": array([True] * len(revived)), "since": since}
    execute(_WAIT_AGAIN.format(applies=_WAS_REVIVED_TOO), parameters)


_BREAK_CYCLE = f"""/* dhara:break_cycle */
WITH decided AS (
    UPDATE dhara_task SET state = 'CANCELED', finished_at = statement_timestamp(), reason = '{IN_CYCLE}'
    WHERE id = ANY (ARRAY(
        SELECT id FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND coalesce({AWAITING}, false)
        FOR NO KEY UPDATE SKIP LOCKED))
    RETURNING id, backend, queue, function, reason, state
)
{MARK}
SELECT * FROM decided
"""


def break_cycles(execute: Execute, parts: Sequence[UUID]) -> list[Decided]:
    """held -> canceled, for parts that wait for their own step."""
    return _decide(execute, _BREAK_CYCLE, id=array(parts))


OVERDUE = """SELECT id FROM dhara_task
    WHERE expires_at <= statement_timestamp() AND started_at IS NULL AND finished_at IS NULL
      AND backend = %(backend)s AND state <> 'RUNNING' ORDER BY expires_at"""
_EXPIRE = f"""/* dhara:expire */
WITH decided AS (
    UPDATE dhara_task SET state = 'CANCELED', finished_at = statement_timestamp(), reason = '{EXPIRED}'
    WHERE id = ANY (ARRAY({OVERDUE} LIMIT %(limit)s FOR NO KEY UPDATE SKIP LOCKED))
    RETURNING id, backend, queue, function, reason, state
)
{MARK}
SELECT * FROM decided
"""


def expire(execute: Execute, backend: str, *, limit: int) -> list[Decided]:
    """pending, held -> canceled, for at most `limit` tasks that have not started by their `expires_at`."""
    return _decide(execute, _EXPIRE, backend=backend, limit=limit)


def _decide(execute: Execute, statement: str, **parameters: object) -> list[Decided]:
    statement, followers = with_followers(statement, "SELECT id, state FROM decided")
    return [Decided(*row) for row in execute(statement, parameters | followers)]
