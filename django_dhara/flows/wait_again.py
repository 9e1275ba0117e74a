"""Puts a released task back on hold when one of its dependencies (its "upstreams") is revived."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from uuid import UUID

from django_dhara.database.link_sql import COMPLETED, NOT_COMPLETED, RELEASED_WHEN
from django_dhara.database.sql import Execute, array

IS_HANDLER = f"coalesce({RELEASED_WHEN} = 'dead', false)"

#: A task can be released before all its dependencies have completed only if it has `when="ended"` or `when="dead"`. A
#: failure handler (`when="dead"`) is normally released while other dependencies are still running, so an unfinished
#: dependency is not enough to put it back on hold. One of its dependencies must have just been revived.
_WAIT_AGAIN = f"""/* dhara:wait_again */
WITH RECURSIVE unfinished(id, is_revived, is_waiter) AS (
    SELECT *, false FROM unnest(%(id)s::uuid[], %(is_revived)s::bool[])
    UNION
    SELECT owner_id, is_revived, kind = 'AFTER' FROM unfinished CROSS JOIN LATERAL (
        SELECT owner_id, kind FROM dhara_link
        WHERE upstream_id = unfinished.id AND kind IN ('AFTER', 'PART') AND status <> {COMPLETED} OFFSET 0) AS link
    WHERE NOT is_waiter
)
UPDATE dhara_task SET state = 'HELD', awaits = CASE WHEN {IS_HANDLER} THEN 'dead' ELSE 'ended' END
WHERE id = ANY (ARRAY(
    SELECT task.id FROM unfinished CROSS JOIN LATERAL (
        SELECT id FROM dhara_task
        WHERE id = unfinished.id AND coalesce(state IN ('PENDING', 'HELD') AND awaits IS NULL, false)
          AND (is_revived OR NOT {IS_HANDLER}) AND {{applies}}
        FOR NO KEY UPDATE SKIP LOCKED) AS task
    WHERE is_waiter))
RETURNING id
"""
#: SQL condition: this task was also revived. For earlier statements, the check relies on the fact that reviving a due
#: task sets its `run_at` to the time of that statement, or up to `spread` seconds later.
_WAS_REVIVED_TOO = """coalesce(id = ANY (%(id)s::uuid[])
    OR run_at BETWEEN %(since)s::timestamptz AND statement_timestamp() + make_interval(secs => %(spread)s), false)"""


def wait_again(execute: Execute, revived: Sequence[UUID], unfinished: Sequence[UUID]) -> None:
    """Put pending tasks back on hold if they were released because one of the given tasks had failed.

    Args:
        revived: tasks that this transaction has revived.
        unfinished: other tasks that have not ended.
    """
    is_revived = [True] * len(revived) + [False] * len(unfinished)
    execute(_WAIT_AGAIN.format(applies="true"), {"id": array([*revived, *unfinished]), "is_revived": array(is_revived)})


def wait_for_revived(
    execute: Execute, revived: Sequence[UUID], since: datetime | None = None, spread: float = 0
) -> None:
    """Put pending tasks back on hold if they were revived together with tasks that they depend on.

    Args:
        revived: tasks that one statement of this transaction has revived.
        since: also hold dependent tasks that were revived at or after this time, and spread over `spread` seconds.
    """
    parameters = {"id": array(revived), "is_revived": array([True] * len(revived)), "since": since, "spread": spread}
    execute(_WAIT_AGAIN.format(applies=_WAS_REVIVED_TOO), parameters)


#: Holds the given tasks, once released, that have an upstream which has been due again since `since`. Many tasks may
#: wait for one large set, so each upstream is searched only once.
_WAIT_FOR_EARLIER = f"""/* dhara:wait_for_earlier */
WITH upstream AS MATERIALIZED (
    SELECT link.upstream_id AS id, array_agg(task.id) AS waiters FROM dhara_task AS task CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link
        WHERE {NOT_COMPLETED} AND owner_id = task.id AND kind = 'AFTER' OFFSET 0) AS link
    WHERE task.id = ANY (%(id)s::uuid[]) AND coalesce(awaits IS NULL, false) GROUP BY 1
)
UPDATE dhara_task SET state = 'HELD', awaits = CASE WHEN {IS_HANDLER} THEN 'dead' ELSE 'ended' END
WHERE id = ANY (ARRAY(SELECT unnest(waiters) FROM upstream WHERE EXISTS (
    WITH RECURSIVE node(id) AS (
        SELECT upstream.id
        UNION
        SELECT link.* FROM node CROSS JOIN LATERAL (
            SELECT upstream_id FROM dhara_link
            WHERE {NOT_COMPLETED} AND owner_id = node.id AND kind = 'PART' OFFSET 0) AS link)
    SELECT FROM node
    WHERE (SELECT least(run_at, finished_at) > %(since)s FROM dhara_task WHERE id = node.id))))
RETURNING id
"""


def wait_for_earlier(execute: Execute, revived: Sequence[UUID], *, since: datetime) -> None:
    """Put tasks that this transaction has revived back on hold, if tasks that they depend on were revived before."""
    execute(_WAIT_FOR_EARLIER, {"id": array(revived), "since": since})
