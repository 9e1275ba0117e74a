"""Finds the *family* of a task: its original, its copies, and theirs. They all do the same work."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from uuid import UUID

from django_dhara.database.link_sql import COMPLETED, FOLLOWS_COPY, NEWEST_CHILD, OPEN, is_child_of
from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle.resolve import BY_HAND, COPY_OF
from django_dhara.states import REVIVABLE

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
_OWNERS = """/* dhara:find_owners */
SELECT id, owner_id FROM unnest(%(id)s::uuid[]) AS given(id) CROSS JOIN LATERAL (
    SELECT owner_id FROM dhara_link WHERE upstream_id = given.id AND kind IN ('PART', 'CALL') OFFSET 0) AS link"""
_LOCK = f"SELECT pg_advisory_xact_lock({int.from_bytes(b'dhara_cp')})"


def find_new_repeats(execute: Execute, ids: Sequence[UUID], copies: Collection[UUID] = ()) -> set[UUID]:
    """Like `find_repeats`, for tasks that the open transaction has just retried, or has made `copies` of.

    Of two such transactions, the second one sees the first. To avoid a deadlock, lock no task after this call.
    """
    if ids:
        execute(_LOCK, {})
    return find_repeats(execute, ids, ignored=copies)


def find_repeats(
    execute: Execute, ids: Sequence[UUID], *, by_hand: bool = True, ignored: Collection[UUID] = ()
) -> set[UUID]:
    """Return the tasks whose retry repeats the work of a relative that is unfinished, completed or retried with them.

    Of several that are retried together, the one that has ended last is not returned. A subtask or a called task is
    returned if that applies to a dead or canceled task above it, because the relative has its own.

    Args:
        by_hand: whether "Edit and run again" makes a relative too.
        ignored: relatives that do not count.
    """
    given, parts = set(ids), _find_parts(execute, ids)
    families = _find_families(execute, [*given | parts.keys()], by_hand=by_hand)
    rows = {id_: row for id_, *row in execute(_STATES, {"id": array([*families])})} if families else {}
    failed_owners = {id_ for id_ in parts.keys() & rows.keys() if rows[id_][0] in REVIVABLE}
    repeats, retried = set(), given & rows.keys() | failed_owners
    for id_ in retried:
        _, enqueued_at, ended_at = rows[id_]
        for other in (each for each in families[id_] if each in rows and each != id_ and each not in ignored):
            state, _, finished_at = rows[other]
            # A copy that was made of a completed task is meant to repeat its work.
            does_work = finished_at is None or (state == "COMPLETED" and finished_at > enqueued_at)
            if does_work or (other in retried and ended_at and (finished_at, other) > (ended_at, id_)):
                repeats.add(id_)
    # Through an idempotency key, the relative may wait for the very same task.
    relatives = {each for id_ in repeats for each in families[id_]} - repeats
    return given & (repeats | _below(repeats & failed_owners, parts) - _below(relatives, parts))


def _find_parts(execute: Execute, ids: Sequence[UUID]) -> dict[UUID, set[UUID]]:
    """Map each task or set above these tasks to its subtasks and called tasks that lead to them."""
    parts: dict[UUID, set[UUID]] = {}
    seen = set(ids)
    while ids:
        for id_, owner in (links := execute(_OWNERS, {"id": array(ids)})):
            parts.setdefault(owner, set()).add(id_)
        seen.update(ids := [*{owner for _, owner in links} - seen])
    return parts


def _below(owners: set[UUID], parts: dict[UUID, set[UUID]]) -> set[UUID]:
    found: set[UUID] = set()
    while owners := {part for owner in owners for part in parts.get(owner, ())} - found:
        found |= owners
    return found


def take_places(execute: Execute, ids: Sequence[UUID]) -> None:
    """Make flows wait for these tasks, which were just retried or made, instead of for their relatives."""
    families, given = _find_families(execute, ids, by_hand=False), set(ids)
    takers = {id_: max(family & given) for id_, family in families.items() if id_ not in given}
    if takers:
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
