"""The SQL statements that read and write `dhara_link`, the table of dependencies between tasks.

`OFFSET 0` stops the planner from flattening a lateral subquery. That guarantees one index lookup per row even if the
statistics are stale, as they are when the table has just grown by a million rows.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple
from uuid import UUID

from django_dhara.database.link_sql import CANCELED, COMPLETED, DEAD, OPEN, has_link
from django_dhara.database.sql import CHUNK, Execute, array, chunks
from django_dhara.states import DISCARDED, NOT_NEEDED

#: The channel on which `result.wait()` listens for the id of its task.
CHANNEL = "dhara ended"


#: An SQL condition that checks whether any link has failed. Usually none has, which lets the statement skip two lookups
#: per task. The check itself can be slow, because reviving many tasks leaves many dead index entries to scan. It is
#: therefore only used for batches of at least 100 tasks.
ANY_FAILED = f"""(cardinality(%(id)s::uuid[]) < 100 OR (
    SELECT true FROM dhara_link WHERE status IN ({DEAD}, {CANCELED}) ORDER BY status LIMIT 1) IS NOT NULL)"""
#: An SQL condition that is true if the row `task` was canceled, discarded or deleted.
WILL_NEVER_SUCCEED = f"(coalesce(task.state, 'CANCELED') = 'CANCELED' OR task.reason = '{DISCARDED}')"


class NewLink(NamedTuple):
    """The column values of a link that is about to be inserted."""

    owner: str
    upstream: str
    kind: str
    is_set: bool = False
    argument: str | None = None


_INSERT = """/* dhara:link */
INSERT INTO dhara_link (owner_id, upstream_id, kind, is_set, argument)
SELECT * FROM unnest(%(owner)s::uuid[], %(upstream)s::uuid[], %(kind)s::text[], %(is_set)s::bool[],
                     %(argument)s::uuid[])
ON CONFLICT (upstream_id, owner_id) DO NOTHING
"""


def insert(execute: Execute, links: Sequence[NewLink]) -> None:
    """Insert the links that do not exist yet."""
    for chunk in chunks(links):
        execute(_INSERT, dict(zip(NewLink._fields, map(array, zip(*chunk, strict=True)), strict=True)))


_NEW_STATUS = f"""CASE WHEN evaluated.was_not_needed AND link.kind = 'PART'
                             AND EXISTS (SELECT FROM dhara_task WHERE id = link.owner_id OFFSET 0)
                        THEN {COMPLETED} ELSE evaluated.status END"""

#: The statement below consists of these CTEs:
#: - `node`: the given tasks and sets that have a link pointing to them.
#: - `evaluated`: their status, including members and subtasks. A deleted or discarded task counts as canceled.
#: - `locked`: the links whose status is out of date. If a subtask is a failure handler that was canceled because
#:   nothing failed, it counts as completed.
#: - `notified`: notifies callers of `result.wait()`. That method creates a link with the smallest possible owner id, so
#:   `node` always finds that link first.
#:
#: If a set already has a dead member, its status does not change when its last member ends, so no link is updated. The
#: statement still returns the tasks waiting on that set.
_MARK = f"""/* dhara:mark */
WITH node AS MATERIALIZED (
    SELECT given.id, link.kind = 'WATCH' AS is_watched, {has_link("given.id", "PART", OPEN)} AS has_open,
           CASE WHEN link.is_set THEN 'COMPLETED'
                WHEN {WILL_NEVER_SUCCEED} THEN 'CANCELED' ELSE task.state END AS state,
           task.reason = '{NOT_NEEDED}' AS was_not_needed
    FROM unnest(%(id)s::uuid[]) AS given(id)
    CROSS JOIN LATERAL (
        SELECT is_set, kind FROM dhara_link WHERE upstream_id = given.id ORDER BY owner_id LIMIT 1) AS link
    LEFT JOIN LATERAL (SELECT state, reason FROM dhara_task WHERE id = given.id OFFSET 0) AS task ON true
),
evaluated AS MATERIALIZED (
    SELECT id, has_open, is_watched, was_not_needed,
           CASE WHEN state = 'CANCELED' OR ({ANY_FAILED} AND {has_link("node.id", "PART", CANCELED)}) THEN {CANCELED}
                WHEN state = 'DEAD' OR ({ANY_FAILED} AND {has_link("node.id", "PART", DEAD)}) THEN {DEAD}
                WHEN state = 'COMPLETED' AND NOT has_open THEN {COMPLETED} ELSE {OPEN} END AS status
    FROM node WHERE NOT (has_open AND %(if_done)s)
),
locked AS MATERIALIZED (
    SELECT link.* FROM evaluated CROSS JOIN LATERAL (
        SELECT ctid AS place, {_NEW_STATUS} AS status FROM dhara_link AS link
        WHERE upstream_id = evaluated.id AND kind <> 'WATCH' AND status NOT IN ({_NEW_STATUS}, {COMPLETED})
        FOR NO KEY UPDATE SKIP LOCKED) AS link
    LIMIT %(limit)s
),
marked AS (
    UPDATE dhara_link AS link SET status = locked.status
    FROM locked WHERE link.ctid = locked.place
    RETURNING link.owner_id, link.kind, link.status
),
notified AS (
    DELETE FROM dhara_link WHERE owner_id = '{UUID(int=0)}' AND upstream_id = ANY (ARRAY(
        SELECT upstream_id FROM dhara_link
        WHERE owner_id = '{UUID(int=0)}'
          AND upstream_id = ANY (ARRAY(SELECT id FROM evaluated WHERE is_watched AND status <> {OPEN}))
        FOR UPDATE SKIP LOCKED))
    RETURNING pg_notify('{CHANNEL}', upstream_id::text)
)
SELECT owner_id, kind, count(*), bool_and(status = {COMPLETED}) FROM marked GROUP BY 1, 2
UNION ALL
SELECT DISTINCT link.*, 0, false FROM evaluated CROSS JOIN LATERAL (
    SELECT owner_id, kind FROM dhara_link
    WHERE upstream_id = evaluated.id AND status + 0 = evaluated.status OFFSET 0) AS link
WHERE %(just_ended)s AND evaluated.status IN ({DEAD}, {CANCELED}) AND NOT evaluated.has_open
"""


def mark(
    execute: Execute, ids: Sequence[UUID], *, just_ended: bool = True, if_done: bool = False
) -> tuple[Sequence[tuple[Any, ...]], bool]:
    """Update the links to these tasks or sets with their current status.

    Args:
        just_ended: if False, return only the owners of links that have changed.
        if_done: skip tasks and sets that still have unfinished subtasks or members. This avoids searching a large set
            for failures after each success.

    Returns:
        The owners to check next, as (id, kind of link, number of changed links, whether all of those have succeeded),
        and whether there were too many links for one statement.
    """
    rows = execute(_MARK, {"id": array(ids), "limit": CHUNK, "just_ended": just_ended, "if_done": if_done})
    return rows, sum(count for _, _, count, _ in rows) >= CHUNK
