"""The statements on `dhara_link`.

`OFFSET 0` keeps a lateral subquery apart, so that it is one lookup in an index for each row, whatever the statistics of
a table that grows by a million rows at once say.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple, TypeVar
from uuid import UUID

from django_dhara.database.sql import Execute, array
from django_dhara.states import DISCARDED, NOT_NEEDED

T = TypeVar("T")

#: The values of `Link.Status`.
OPEN, DEAD, CANCELED, COMPLETED = range(4)
ANY_STATUS = f"status IN ({OPEN}, {DEAD}, {CANCELED}, {COMPLETED})"
NOT_COMPLETED = f"status IN ({OPEN}, {DEAD}, {CANCELED})"
#: Rows of one statement.
CHUNK = 5000
#: Who waits for a result listens here for the id of its task.
CHANNEL = "dhara ended"


def chunks(items: Sequence[T], size: int = CHUNK) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


def has_link(owner: str, kind: str, status: int) -> str:
    """SQL: does the owner have such a link? It looks from the end, since the beginning of a large set is done first."""
    return f"""((SELECT true FROM dhara_link WHERE status = {status} AND owner_id = {owner} AND kind = '{kind}'
                 ORDER BY upstream_id DESC LIMIT 1) IS NOT NULL)"""


#: Usually no link at all says that something has failed. One look then saves two for each task. After a large revive
#: that look walks over many dead index entries, so a statement about few tasks does without it.
ANY_FAILED = f"""(cardinality(%(id)s::uuid[]) < 100 OR (
    SELECT true FROM dhara_link WHERE status IN ({DEAD}, {CANCELED}) ORDER BY status LIMIT 1) IS NOT NULL)"""
#: SQL: was the row `task` canceled, discarded or deleted?
WILL_NEVER_SUCCEED = f"(coalesce(task.state, 'CANCELED') = 'CANCELED' OR task.reason = '{DISCARDED}')"


class NewLink(NamedTuple):
    """The values of a link's columns."""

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


class Marked(NamedTuple):
    """What to look at after `mark`: sets and tasks whose parts have changed, and tasks whose wait may be over.

    `has_more`: there were too many links for one statement.
    `progressed`: sets and tasks whose changed parts have all succeeded. They are not among `wholes`.
    """

    wholes: set[UUID]
    waiters: set[UUID]
    has_more: bool
    progressed: frozenset[UUID] = frozenset()


_NEW_STATUS = f"""CASE WHEN judged.was_not_needed AND link.kind = 'PART'
                             AND EXISTS (SELECT FROM dhara_task WHERE id = link.owner_id OFFSET 0)
                        THEN {COMPLETED} ELSE judged.status END"""

#: - `node`: those of the tasks and sets that somebody waits for.
#: - `judged`: their status, with their parts. A task that was deleted or discarded counts as canceled.
#: - `locked`: their links that say something else. As a part of a task, a handler that was not needed counts as done.
#: - `told`: processes that wait for a result. The owner of their link is the smallest id, so `node` sees it.
#:
#: A set that has a dead member keeps its status when its last member ends. Those who wait for it are returned as well.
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
judged AS MATERIALIZED (
    SELECT id, has_open, is_watched, was_not_needed,
           CASE WHEN state = 'CANCELED' OR ({ANY_FAILED} AND {has_link("node.id", "PART", CANCELED)}) THEN {CANCELED}
                WHEN state = 'DEAD' OR ({ANY_FAILED} AND {has_link("node.id", "PART", DEAD)}) THEN {DEAD}
                WHEN state = 'COMPLETED' AND NOT has_open THEN {COMPLETED} ELSE {OPEN} END AS status
    FROM node WHERE NOT (has_open AND %(if_done)s)
),
locked AS MATERIALIZED (
    SELECT link.* FROM judged CROSS JOIN LATERAL (
        SELECT ctid AS place, {_NEW_STATUS} AS status FROM dhara_link AS link
        WHERE upstream_id = judged.id AND kind <> 'WATCH' AND status NOT IN ({_NEW_STATUS}, {COMPLETED})
        FOR NO KEY UPDATE SKIP LOCKED) AS link
    LIMIT %(limit)s
),
marked AS (
    UPDATE dhara_link AS link SET status = locked.status
    FROM locked WHERE link.ctid = locked.place
    RETURNING link.owner_id, link.kind, link.status
),
told AS (
    DELETE FROM dhara_link WHERE owner_id = '{UUID(int=0)}' AND upstream_id = ANY (ARRAY(
        SELECT upstream_id FROM dhara_link
        WHERE owner_id = '{UUID(int=0)}'
          AND upstream_id = ANY (ARRAY(SELECT id FROM judged WHERE is_watched AND status <> {OPEN}))
        FOR UPDATE SKIP LOCKED))
    RETURNING pg_notify('{CHANNEL}', upstream_id::text)
)
SELECT owner_id, kind, count(*), bool_and(status = {COMPLETED}) FROM marked GROUP BY 1, 2
UNION ALL
SELECT DISTINCT link.*, 0, false FROM judged CROSS JOIN LATERAL (
    SELECT owner_id, kind FROM dhara_link WHERE upstream_id = judged.id AND status + 0 = judged.status OFFSET 0) AS link
WHERE %(just_ended)s AND judged.status IN ({DEAD}, {CANCELED}) AND NOT judged.has_open
"""


def mark(execute: Execute, ids: Sequence[UUID], *, just_ended: bool = True, if_done: bool = False) -> Marked:
    """Write on the links to these tasks or sets how they have ended, or that they have not.

    Args:
        just_ended: False returns only the owners of links that have changed.
        if_done: skip those that still have open parts. It spares a large set a search for failures after each success.
    """
    rows = execute(_MARK, {"id": array(ids), "limit": CHUNK, "just_ended": just_ended, "if_done": if_done})
    return Marked(
        {owner for owner, kind, _, has_succeeded in rows if kind == "PART" and not has_succeeded},
        {owner for owner, kind, _, _ in rows if kind == "AFTER"},
        has_more=sum(count for _, _, count, _ in rows) >= CHUNK,
        progressed=frozenset(owner for owner, kind, _, has_succeeded in rows if kind == "PART" and has_succeeded),
    )


#: Does a handler still wait for a set or a step that the row `link` leads to? Each dead member of a set asks this, so
#: it looks at a limited number of the tasks that wait for the set.
_HAS_HELD_HANDLER = """EXISTS (
            WITH RECURSIVE whole(id) AS (
                SELECT link.owner_id
                UNION
                SELECT up.owner_id FROM whole CROSS JOIN LATERAL (
                    SELECT owner_id, kind FROM dhara_link WHERE upstream_id = whole.id ORDER BY owner_id LIMIT 10) AS up
                WHERE up.kind = 'PART')
            SELECT FROM whole CROSS JOIN LATERAL (
                SELECT owner_id, kind FROM dhara_link WHERE upstream_id = whole.id ORDER BY owner_id LIMIT 10) AS up
            WHERE up.kind = 'AFTER'
              AND (SELECT state = 'HELD' AND awaits = 'dead' FROM dhara_task WHERE id = up.owner_id))"""
#: Must this finished task stay? Pruning, discarding and deleting all ask this. It must while:
#:
#: - A link does not say yet how it has ended, or its parts have not ended. Without its row it would count as canceled.
#: - It is DEAD, and a task that waits for that is not released yet, even if it waits through a set or a step.
#: - A task that has not completed, and so may still run or be revived, has its result among its arguments. The
#:   exception is a failure that keeps that task from starting.
#: - A follower has not completed. Followers have no links, but their parent is the task that they follow, and the
#:   parent of a copy is its original. Their payloads are small, so no large payload of another child is read.
IS_NEEDED = f"""(EXISTS (
    SELECT FROM dhara_link AS link
    WHERE link.upstream_id = dhara_task.id AND (
        (dhara_task.state = 'COMPLETED' AND link.status <> {COMPLETED})
        OR link.status = {OPEN} OR {has_link("dhara_task.id", "PART", OPEN)}
        OR (dhara_task.state = 'DEAD' AND link.kind = 'PART' AND {_HAS_HELD_HANDLER})
        OR ((link.argument IS NOT NULL OR dhara_task.state = 'DEAD') AND (
            SELECT (dhara_task.state = 'DEAD' AND owner.state = 'HELD' AND owner.awaits = 'dead')
                   OR (link.argument IS NOT NULL AND owner.state <> 'COMPLETED'
                       AND (dhara_task.state = 'COMPLETED' OR owner.awaits IS DISTINCT FROM 'succeeded'))
            FROM dhara_task AS owner WHERE owner.id = link.owner_id)))
    OFFSET 0
) OR EXISTS (
    SELECT FROM dhara_task AS child
    WHERE child.parent_id = dhara_task.id
      AND CASE WHEN child.state <> 'COMPLETED' AND pg_column_size(child.payload) < 500 THEN child.payload ? 'ended' END
    OFFSET 0))"""
#: The links that go with a task: its own, and its place in sets and among parts if it has succeeded.
OWN_LINKS = f"""SELECT ctid FROM dhara_link WHERE {ANY_STATUS} AND owner_id = dhara_task.id
    UNION ALL
    SELECT ctid FROM dhara_link WHERE upstream_id = dhara_task.id AND kind = 'PART' AND status + 0 = {COMPLETED}
    OFFSET 0"""
#: A CTE for a statement with the CTEs `deleted` and `own`, which has the `OWN_LINKS` of each task.
UNLINK = """, unlinked AS (
    DELETE FROM dhara_link WHERE ctid = ANY (ARRAY(SELECT place FROM own WHERE id IN (SELECT id FROM deleted)))
)"""
#: A CTE for the statement that revives the tasks of the CTE `held`. Links that still said they had failed would be
#: checked again each time that another member of their set ends. The sweep reopens those that are locked now.
REOPEN = f""", reopened AS (
    UPDATE dhara_link SET status = {OPEN} WHERE ctid = ANY (ARRAY(
        SELECT link.* FROM held CROSS JOIN LATERAL (
            SELECT ctid FROM dhara_link WHERE upstream_id = held.id AND status + 0 IN ({DEAD}, {CANCELED})
            FOR NO KEY UPDATE SKIP LOCKED) AS link))
)"""
#: CTEs for the statement with the CTE `copied`. A copy takes the place of its original, and waits for the same tasks.
#: Tasks that were released already keep the original. Either end of a link, or both, may have been copied.
RELINK = f""", redirected AS (
    UPDATE dhara_link AS link SET upstream_id = copied.id, status = {OPEN}
    FROM copied WHERE link.upstream_id = copied.parent_id AND (
        link.kind = 'PART' OR (SELECT awaits IS NOT NULL FROM dhara_task WHERE id = link.owner_id))
),
inherited AS (
    INSERT INTO dhara_link (owner_id, upstream_id, kind, is_set, argument, status)
    SELECT copied.id, coalesce(upstream.id, link.upstream_id), link.kind, link.is_set, link.argument,
           CASE WHEN upstream.id IS NULL THEN link.status ELSE {OPEN} END
    FROM copied JOIN dhara_link AS link ON link.{ANY_STATUS} AND link.owner_id = copied.parent_id
    LEFT JOIN copied AS upstream ON upstream.parent_id = link.upstream_id
    WHERE link.kind = 'AFTER'
)"""
