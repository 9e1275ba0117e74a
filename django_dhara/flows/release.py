"""Releases or cancels a waiting task, based on the outcomes of its dependencies."""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.link_sql import CANCELED, DEAD, OPEN, has_link
from django_dhara.database.sql import Execute, array
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.flows.links import ANY_FAILED, WILL_NEVER_SUCCEED
from django_dhara.lifecycle.expire import DecidedTask, execute_decision
from django_dhara.lifecycle.followers import FOLLOWERS_PLACEHOLDER
from django_dhara.models import AWAITING
from django_dhara.states import IN_CYCLE, NOT_NEEDED


def _first_match_sql(condition: str, statuses: str, expression: str = "true") -> str:
    """Return SQL that finds the first task matching `condition`.

    It searches the row `failed` and that row's failed members and subtasks.

    The condition is checked against the current task rows rather than the status stored in the links.
    """
    return f"""(
        WITH RECURSIVE node(id, is_set) AS (
            SELECT failed.upstream_id, failed.is_set
            UNION
            SELECT part.* FROM node CROSS JOIN LATERAL (
                SELECT upstream_id, is_set FROM dhara_link
                WHERE status IN ({statuses}) AND owner_id = node.id AND kind = 'PART' OFFSET 0) AS part)
        SELECT {expression} FROM node
        LEFT JOIN LATERAL (SELECT state, function, reason FROM dhara_task WHERE id = node.id OFFSET 0) AS task ON true
        WHERE {condition} LIMIT 1)"""


_FAILED = f"{DEAD}, {CANCELED}"
_CAUSE = _first_match_sql(
    f"NOT node.is_set AND {WILL_NEVER_SUCCEED}",
    str(CANCELED),
    """'It waited for ' || coalesce(task.function, 'task') || ' ' || node.id || ', which was '
       || CASE task.state WHEN 'CANCELED' THEN 'canceled.' WHEN 'DEAD' THEN 'discarded.' ELSE 'deleted.' END""",
)
_HAS_DEAD = _first_match_sql("task.state = 'DEAD'", _FAILED)
_IS_UNFINISHED = _first_match_sql(
    f"task.state IN ('PENDING', 'HELD', 'RUNNING') OR {has_link('node.id', 'PART', OPEN)}", _FAILED
)

#: Releasing a task clears its `awaits` column, which would lose `when="dead"` or `when="ended"`. The option is
#: therefore saved in the task's metadata; see `wait_again` and `operate/handlers.py`.
_METADATA_WITH_WHEN = f"""coalesce(metadata, jsonb_build_object()) || jsonb_build_object(
            '{OPTIONS_KEY}',
            coalesce(metadata -> '{OPTIONS_KEY}', jsonb_build_object()) || jsonb_build_object('when', task.awaits))"""

#: The statement below consists of these CTEs:
#: - `failed`: the upstreams whose links are marked DEAD or CANCELED. These tasks may have been revived in the meantime,
#:   so `fact` checks their current rows. It does this once per upstream rather than once per waiting task.
#: - `evaluated`: whether each waiting task can start. For a task that can never start, it also gives the reason.
#: - `locked`: the state is checked again under the lock, so a task is released only once. The UPDATE finds the row by
#:   its `ctid`, which saves a lookup. A row that has changed in the meantime is left to the sweep.
#:
#: If `run_at` is in the past, it is set to the current time. Claims resume their index scan from a saved position, and
#: would miss a task that sorts before that position.
_RELEASE = f"""/* dhara:release */
WITH waiter AS MATERIALIZED (
    SELECT id, awaits FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND coalesce({AWAITING}, false)
),
failed AS MATERIALIZED (
    SELECT link.upstream_id, link.is_set, waiter.awaits, array_agg(waiter.id) AS waiters
    FROM waiter CROSS JOIN LATERAL (
        SELECT upstream_id, is_set FROM dhara_link
        WHERE status IN ({_FAILED}) AND owner_id = waiter.id AND kind <> 'CALL' OFFSET 0) AS link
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
evaluated AS MATERIALIZED (
    SELECT id, CASE WHEN awaits = 'dead' THEN bool_or(has_dead) ELSE NOT bool_or(holds) END AS starts,
           CASE WHEN awaits = 'dead' AND NOT bool_or(has_dead OR holds) THEN '{NOT_NEEDED}'
                ELSE min(cause) END AS reason
    FROM fact, unnest(waiters) AS id GROUP BY id, awaits
),
locked AS MATERIALIZED (
    SELECT evaluated.*, task.place FROM evaluated CROSS JOIN LATERAL (
        SELECT ctid AS place FROM dhara_task WHERE id = evaluated.id AND coalesce({AWAITING}, false)
        FOR NO KEY UPDATE SKIP LOCKED) AS task
    WHERE starts OR reason IS NOT NULL
),
decided AS (
    UPDATE dhara_task AS task
    SET state = CASE WHEN NOT starts THEN 'CANCELED' WHEN line IS NULL THEN 'PENDING' ELSE 'HELD' END,
        awaits = CASE WHEN NOT starts THEN awaits END,
        metadata = CASE WHEN starts AND task.awaits <> 'succeeded' THEN {_METADATA_WITH_WHEN} ELSE metadata END,
        run_at = CASE WHEN starts THEN greatest(run_at, statement_timestamp()) ELSE run_at END,
        finished_at = CASE WHEN NOT starts THEN statement_timestamp() END,
        reason = locked.reason
    FROM locked WHERE task.ctid = locked.place
    RETURNING task.id, task.backend, task.queue, task.function, task.reason, task.state
)
{FOLLOWERS_PLACEHOLDER}
SELECT * FROM decided
"""


def release(execute: Execute, ids: Sequence[UUID]) -> list[DecidedTask]:
    """Release (HELD -> PENDING) each of these tasks whose dependencies are met, and cancel those that can never run.

    A released task that has limits stays HELD until they allow it to start.
    """
    return execute_decision(execute, _RELEASE, id=array(ids))


_BREAK_CYCLE = f"""/* dhara:break_cycle */
WITH decided AS (
    UPDATE dhara_task SET state = 'CANCELED', finished_at = statement_timestamp(), reason = '{IN_CYCLE}'
    WHERE id = ANY (ARRAY(
        SELECT id FROM dhara_task WHERE id = ANY (%(id)s::uuid[]) AND coalesce({AWAITING}, false)
        FOR NO KEY UPDATE SKIP LOCKED))
    RETURNING id, backend, queue, function, reason, state
)
{FOLLOWERS_PLACEHOLDER}
SELECT * FROM decided
"""


def break_cycles(execute: Execute, parts: Sequence[UUID]) -> list[DecidedTask]:
    """Cancel these HELD subtasks, which can never run because they wait for the task that added them."""
    return execute_decision(execute, _BREAK_CYCLE, id=array(parts))
