"""SQL about the links between tasks, which the statements of `lifecycle/` and `flows/` both contain."""

from __future__ import annotations

#: The values of `Link.Status`.
OPEN, DEAD, CANCELED, COMPLETED = range(4)
ANY_STATUS = f"status IN ({OPEN}, {DEAD}, {CANCELED}, {COMPLETED})"
NOT_COMPLETED = f"status IN ({OPEN}, {DEAD}, {CANCELED})"


def has_link(owner: str, kind: str, status: int) -> str:
    """SQL: does the owner have such a link? It looks from the end, since the beginning of a large set is done first."""
    return f"""((SELECT true FROM dhara_link WHERE status = {status} AND owner_id = {owner} AND kind = '{kind}'
                 ORDER BY upstream_id DESC LIMIT 1) IS NOT NULL)"""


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
