"""SQL fragments for the links between tasks, shared by the statements in `lifecycle/` and `flows/`."""

from __future__ import annotations

from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.encoding.stored_options import CANCEL_MARK_SQL

#: The values of `Link.Status`. A link is a dependency between two tasks.
OPEN, DEAD, CANCELED, COMPLETED = range(4)
ANY_STATUS = f"status IN ({OPEN}, {DEAD}, {CANCELED}, {COMPLETED})"
NOT_COMPLETED = f"status IN ({OPEN}, {DEAD}, {CANCELED})"


def has_link(owner: str, kind: str, status: int) -> str:
    """Return an SQL condition that is true if the task `owner` has a link of this kind and status.

    The index is scanned backward, because the earliest members of a large set of tasks tend to finish first.
    """
    return f"""((SELECT true FROM dhara_link WHERE status = {status} AND owner_id = {owner} AND kind = '{kind}'
                 ORDER BY upstream_id DESC LIMIT 1) IS NOT NULL)"""


def is_child_of(parent: str) -> str:
    """Return an SQL condition that selects a task's children. Order them by `NEWEST_CHILD`.

    If one task has most of the children, `parent_id = ...` looks common to the planner, which then reads the whole
    table for every other task.
    """
    return f"parent_id BETWEEN {parent} AND {parent}"


NEWEST_CHILD = "parent_id DESC, id DESC"
#: The `when` of a task that has been released. It is NULL for "succeeded", and in table format 2.
RELEASED_WHEN = f"metadata -> '{OPTIONS_KEY}' ->> 'when'"
#: SQL condition: the task was released with `when="ended"`. The task that closes an admin action has no result.
IS_CLOSING = f"""coalesce(
    awaits IS NULL AND {RELEASED_WHEN} = 'ended' AND function <> 'django_dhara.progress.tasks.close_batch', false)"""
#: SQL condition: the row `task` is COMPLETED, but its parts were then canceled together with it; see `flows/jobs.py`.
IS_CANCELED_JOB = f"""(task.state = 'COMPLETED' AND task.cancel_requested_at IS NOT NULL
    AND {CANCEL_MARK_SQL.format(task="task")} IS NOT NULL
    AND ({has_link("task.id", "PART", CANCELED)} OR {has_link("task.id", "CALL", CANCELED)}))"""
#: SQL for what keeps the job of a COMPLETED row of `dhara_task` from being complete, or NULL. A link's status covers
#: the subtasks at any depth.
JOB_STATE = f"""CASE WHEN dhara_task.state <> 'COMPLETED' THEN NULL
    WHEN {has_link("dhara_task.id", "PART", DEAD)} THEN 'PART_DEAD'
    WHEN {has_link("dhara_task.id", "PART", OPEN)} THEN 'PART_OPEN'
    WHEN {has_link("dhara_task.id", "PART", CANCELED)} THEN 'PART_CANCELED' END"""
#: SQL condition: a failure handler is still waiting on the task set or workflow step that the row `link` belongs to.
#: The condition is evaluated for every dead member of a set. To keep it cheap, it checks only a limited number of the
#: tasks waiting on that set.
_HAS_HELD_HANDLER = """EXISTS (
            WITH RECURSIVE ancestor(id) AS (
                SELECT link.owner_id
                UNION
                SELECT up.owner_id FROM ancestor CROSS JOIN LATERAL (
                    SELECT owner_id, kind FROM dhara_link WHERE upstream_id = ancestor.id
                    ORDER BY owner_id LIMIT 10) AS up
                WHERE up.kind = 'PART')
            SELECT FROM ancestor CROSS JOIN LATERAL (
                SELECT owner_id, kind FROM dhara_link WHERE upstream_id = ancestor.id ORDER BY owner_id LIMIT 10) AS up
            WHERE up.kind = 'AFTER'
              AND (SELECT state = 'HELD' AND awaits = 'dead' FROM dhara_task WHERE id = up.owner_id))"""
#: Whether a finished task must be kept. Pruning, discarding and deleting all check this. A task is kept while:
#:
#: - Its outcome is not recorded in a link yet, or it has unfinished subtasks. (A missing row would count as canceled.)
#: - It is DEAD, and a failure handler that waits for it, directly or through a set or step, has not been released.
#: - Its result is an argument of a task that has not completed, and so may still run or be revived. This does not apply
#:   if this task has failed and its failure prevents the other task from starting.
#: - One of its followers (`@on(task)`) has not completed. Followers have no links, so they are found by `parent_id`.
#:   The parent of a copy is its original, so a copied follower keeps the original follower in the same way. Large
#:   payloads are not read, because a follower's payload is always small.
#:
#: With IS NOT NULL in place of `coalesce()`, the planner would expect almost every task to be needed. It would then
#: sort all old tasks for each batch, instead of reading the oldest ones from the index.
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
) OR coalesce((
    SELECT true FROM dhara_task AS child
    WHERE {is_child_of("dhara_task.id")}
      AND CASE WHEN child.state <> 'COMPLETED' AND pg_column_size(child.payload) < 500
               THEN child.payload ? 'ended' AND NOT child.payload ? 'types' END
    ORDER BY {NEWEST_CHILD} LIMIT 1), false))"""
#: Selects the links to delete along with a task. These are the links that the task owns and, if it has succeeded, the
#: links that make it a member of a set or a subtask of another task.
OWN_LINKS = f"""SELECT ctid FROM dhara_link WHERE {ANY_STATUS} AND owner_id = dhara_task.id
    UNION ALL
    SELECT ctid FROM dhara_link WHERE upstream_id = dhara_task.id AND kind = 'PART' AND status + 0 = {COMPLETED}
    OFFSET 0"""
#: A CTE that deletes the links of deleted tasks. The statement must define the CTEs `deleted` and `own` (each task's
#: `OWN_LINKS`).
UNLINK = """, unlinked AS (
    DELETE FROM dhara_link WHERE ctid = ANY (ARRAY(SELECT place FROM own WHERE id IN (SELECT id FROM deleted)))
    RETURNING upstream_id, status
)"""
#: A CTE that reopens the links to revived tasks, which are listed in the CTE `held`. If these links stayed marked as
#: failed, they would be rechecked whenever another member of the same set ended. Locked links are skipped here; the
#: periodic sweep reopens them later.
REOPEN = f""", reopened AS (
    UPDATE dhara_link SET status = {OPEN} WHERE ctid = ANY (ARRAY(
        SELECT link.* FROM held CROSS JOIN LATERAL (
            SELECT ctid FROM dhara_link WHERE upstream_id = held.id AND status + 0 IN ({DEAD}, {CANCELED})
            FOR NO KEY UPDATE SKIP LOCKED) AS link))
)"""
#: SQL condition: the row `link` moves from its upstream task to a copy of that task.
FOLLOWS_COPY = "link.kind = 'PART' OR (SELECT awaits IS NOT NULL FROM dhara_task WHERE id = link.owner_id)"
#: CTEs that update links after tasks are copied. The statement must define the CTE `copied`. A copy replaces its
#: original as a dependency, and waits on the same tasks as the original. Tasks that have already been released stay
#: linked to the original. Either end of a link, or both, may have been copied.
RELINK = f""", redirected AS (
    UPDATE dhara_link AS link SET upstream_id = copied.id, status = {OPEN}
    FROM copied WHERE link.upstream_id = copied.parent_id AND ({FOLLOWS_COPY})
),
inherited AS (
    INSERT INTO dhara_link (owner_id, upstream_id, kind, is_set, argument, status)
    SELECT copied.id, coalesce(upstream.id, link.upstream_id), link.kind, link.is_set, link.argument,
           CASE WHEN upstream.id IS NULL THEN link.status ELSE {OPEN} END
    FROM copied JOIN dhara_link AS link ON link.{ANY_STATUS} AND link.owner_id = copied.parent_id
    LEFT JOIN copied AS upstream ON upstream.parent_id = link.upstream_id
    WHERE link.kind = 'AFTER'
)"""
