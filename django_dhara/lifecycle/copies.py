"""Finds the *family* of a task: its original, its copies, and theirs. They all do the same work."""

from __future__ import annotations

from collections.abc import Sequence
from uuid import UUID

from django_dhara.database.link_sql import ANY_STATUS, COMPLETED, FOLLOWS_COPY, NEWEST_CHILD, OPEN, is_child_of
from django_dhara.database.schema import supports_held_tasks
from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.resolve import BY_HAND, COPY_OF

#: Finds the original and the direct copies of each task. "Edit and run again" does not name the original in the key, so
#: those copies are looked for among the newest children.
_RELATIVES = f"""/* dhara:find_relatives */
SELECT task.id, relative.id FROM unnest(%(id)s::uuid[]) AS given(id)
CROSS JOIN LATERAL (
    SELECT id, function, parent_id, idempotency_key AS key FROM dhara_task WHERE id = given.id OFFSET 0) AS task
CROSS JOIN LATERAL (
    SELECT id FROM dhara_task WHERE id = task.parent_id AND (
        starts_with(task.key, '{COPY_OF}') OR %(by_hand)s AND starts_with(task.key, '{BY_HAND}'))
    UNION ALL (
        SELECT id FROM dhara_task WHERE function = task.function AND idempotency_key
            BETWEEN '{COPY_OF}' || task.id || ' after run 0' AND '{COPY_OF}' || task.id || ' after run {"9" * 20}'
        ORDER BY idempotency_key LIMIT 20)
    UNION ALL
    SELECT id FROM (
        SELECT id, idempotency_key FROM dhara_task WHERE %(by_hand)s AND {is_child_of("task.id")}
        ORDER BY {NEWEST_CHILD} LIMIT 20) AS child
    WHERE starts_with(idempotency_key, '{BY_HAND}')
) AS relative"""
_STATES = "SELECT id, state, enqueued_at, finished_at FROM dhara_task WHERE id = ANY (%(id)s::uuid[])"
#: The `UPDATE` checks again that the link is as it was.
_TAKE_PLACES = f"""/* dhara:take_places */
WITH moved AS MATERIALIZED (
    SELECT DISTINCT ON (taker, owner_id) holder, taker, owner_id
    FROM unnest(%(holder)s::uuid[], %(taker)s::uuid[]) AS pair(holder, taker) CROSS JOIN LATERAL (
        SELECT owner_id FROM dhara_link AS link WHERE upstream_id = holder AND ({FOLLOWS_COPY})
          AND NOT EXISTS (SELECT FROM dhara_link WHERE upstream_id = taker AND owner_id = link.owner_id OFFSET 0)
        OFFSET 0) AS link
    WHERE (SELECT state <> 'COMPLETED' FROM dhara_task WHERE id = holder)
    ORDER BY taker, owner_id, holder DESC
)
UPDATE dhara_link AS link SET upstream_id = moved.taker, status = {OPEN} FROM moved
WHERE link.upstream_id = moved.holder AND link.owner_id = moved.owner_id AND link.status + 0 <> {COMPLETED} RETURNING 1
"""
_WITH_SUBTASKS = f"""/* dhara:find_subtasks */
WITH RECURSIVE node(id) AS (
    SELECT unnest(%(id)s::uuid[])
    UNION
    SELECT upstream_id FROM node CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link
        WHERE {ANY_STATUS} AND owner_id = node.id AND kind IN ('PART', 'CALL') OFFSET 0) AS link)
SELECT id FROM node"""


def find_replaced(execute: Execute, ids: Sequence[UUID]) -> set[UUID]:
    """Return the tasks that a retry of their flow must leave out, with the tasks that they have added or called."""
    repeats = find_repeats(execute, ids, by_hand=False)
    return {id_ for (id_,) in execute(_WITH_SUBTASKS, {"id": array([*repeats])})} if repeats else set()


def find_repeats(execute: Execute, ids: Sequence[UUID], *, by_hand: bool = True) -> set[UUID]:
    """Return the tasks whose retry repeats the work of a relative that is unfinished, completed or retried with them.

    Of several that are retried together, the one that has ended last is not returned.

    Args:
        by_hand: whether "Edit and run again" makes a relative too.
    """
    families, given, repeats = _find_families(execute, ids, by_hand=by_hand), set(ids), set()
    rows = {id_: row for id_, *row in execute(_STATES, {"id": array([*families])})} if families else {}
    for id_ in given & rows.keys():
        _, enqueued_at, ended_at = rows[id_]
        for other in (each for each in families[id_] if each in rows and each != id_):
            state, _, finished_at = rows[other]
            # A copy that was made of a completed task is meant to repeat its work.
            does_work = finished_at is None or (state == "COMPLETED" and finished_at > enqueued_at)
            if does_work or (other in given and ended_at and (finished_at, other) > (ended_at, id_)):
                repeats.add(id_)
    return repeats


def take_places(execute: Execute, ids: Sequence[UUID]) -> None:
    """Make flows wait for these tasks, which were just retried or made, instead of for their relatives."""
    families, given = _find_families(execute, ids, by_hand=False), set(ids)
    takers = {id_: max(family & given) for id_, family in families.items() if id_ not in given}
    if takers and supports_held_tasks(execute):
        execute(_TAKE_PLACES, {"holder": array([*takers]), "taker": array([*takers.values()])})


def _find_families(execute: Execute, ids: Sequence[UUID], *, by_hand: bool) -> dict[UUID, set[UUID]]:
    """Return the family of each of these tasks that has one, and of each of their relatives."""
    families: dict[UUID, set[UUID]] = {}
    seen = set(ids)
    while ids:
        for pair in execute(_RELATIVES, {"id": array(ids), "by_hand": by_hand}):
            family = set[UUID]().union(*(families.get(id_, {id_}) for id_ in pair))
            families |= dict.fromkeys(family, family)
        seen.update(ids := [*families.keys() - seen])
    return families
