"""Counts, cancels, revives and deletes the tasks of a whole flow. `Flow` describes each change."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from time import sleep
from typing import Any
from uuid import UUID

from django.db import transaction

from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.database import sql, tuning
from django_dhara.database.link_sql import ANY_STATUS
from django_dhara.database.locking import PAUSES, RowsLocked, lock_more, lock_tasks
from django_dhara.encoding.stored_options import CANCEL_MARK_SQL
from django_dhara.flows.copies import find_repeats
from django_dhara.flows.wait_again import wait_again
from django_dhara.operate.tasks import change_each
from django_dhara.states import FINAL, REVIVABLE, State

#: Selects all tasks and sets that are connected to the given task by links, in either direction.
_CONNECTED = f"""/* dhara:flow */
WITH RECURSIVE node(id) AS (
    SELECT %(id)s::uuid
    UNION
    SELECT next.* FROM node CROSS JOIN LATERAL (
        SELECT owner_id FROM dhara_link WHERE upstream_id = node.id AND kind <> 'WATCH'
        UNION ALL
        SELECT upstream_id FROM dhara_link WHERE {ANY_STATUS} AND owner_id = node.id OFFSET 0) AS next
)"""
_MEMBERS = f"""{_CONNECTED}
SELECT {{}} FROM node CROSS JOIN LATERAL (SELECT state, awaits FROM dhara_task WHERE id = node.id OFFSET 0) AS task {{}}
"""
_COUNTS = _MEMBERS.format("state, count(*)", "GROUP BY state")
_STATES = _MEMBERS.format("id, state", "ORDER BY awaits IS NULL, id DESC")
_REVIVABLE = _MEMBERS.format("id", "WHERE state IN ('DEAD', 'CANCELED') ORDER BY state DESC")
#: Selects those of the tasks that were canceled as a job or as its parts.
_MARKED = f"""SELECT id, state FROM dhara_task AS task
WHERE id = ANY (%(id)s::uuid[]) AND cancel_requested_at IS NOT NULL
  AND {CANCEL_MARK_SQL.format(task="task")} IS NOT NULL"""
#: Selects the id and state of every node in the flow, including task sets, whose state is NULL.
_NODES = f"{_CONNECTED} SELECT id, (SELECT state FROM dhara_task WHERE id = node.id) FROM node"
#: Deletes the links of the given nodes. If a task started waiting for one of the sets after the flow was loaded, that
#: task is not one of the given nodes, so its link is kept.
_UNLINK = f"""/* dhara:unlink */
DELETE FROM dhara_link WHERE ctid = ANY (ARRAY(
    SELECT link.* FROM unnest(%(id)s::uuid[]) AS given(id) CROSS JOIN LATERAL (
        SELECT ctid FROM dhara_link
        WHERE ({ANY_STATUS} AND owner_id = given.id) OR (upstream_id = given.id AND owner_id = '{UUID(int=0)}')
        FOR UPDATE SKIP LOCKED) AS link))
"""
_STILL_LINKED = """/* dhara:still_linked */
SELECT true FROM unnest(%(id)s::uuid[]) AS given(id)
WHERE EXISTS (SELECT FROM dhara_link WHERE upstream_id = given.id AND kind <> 'WATCH' OFFSET 0) LIMIT 1
"""


def count_by_state(database: str, member: UUID) -> dict[str, int]:
    """Count a flow's tasks by state. States without tasks are omitted."""
    return dict(_query_flow(database, _COUNTS, member))


def revivable_in_flow(database: str, member: UUID) -> list[UUID]:
    """Return the ids of a flow's dead and canceled tasks."""
    return [id_ for (id_,) in sql.on(database)(_REVIVABLE, {"id": member})]


def _read_states(database: str, member: UUID) -> Sequence[Any]:
    return _query_flow(database, _STATES, member)


def _query_flow(database: str, statement: str, member: UUID) -> Sequence[Any]:
    rows = sql.on(database)(statement, {"id": member})
    if not rows:
        raise TaskResultDoesNotExist(str(member))
    return rows


def change_flow(database: str, verb: str, member: UUID) -> int:
    """Cancel, revive or delete the tasks of a flow, and return their number."""
    return {"cancel": _cancel, "revive": _revive, "delete": _delete}[verb](database, member)


def _cancel(database: str, member: UUID) -> int:
    if not transaction.get_autocommit(using=database):
        return _cancel_in_transaction(database, member)
    # Repeat the process, because a running task may add subtasks in the meantime.
    return sum(len(change_each("cancel", ids, database=database)) for ids in _find_unfinished(database, member))


def _cancel_in_transaction(database: str, member: UUID) -> int:
    """Lock the whole flow before changing any task, because starting again after a change could deadlock."""
    while True:
        found = _find_unfinished(database, member)
        ids = next(found, [])
        with suppress(RowsLocked), lock_tasks(database, ids, "NO KEY UPDATE"):
            for new_ids in found:
                lock_more(database, new_ids, "NO KEY UPDATE")
                ids += new_ids
            return len(change_each("cancel", ids, database=database))


def _find_unfinished(database: str, member: UUID) -> Iterator[list[UUID]]:
    """Yield the ids of the unfinished tasks, and then of any that have joined since, until there are no more.

    Waiting tasks come first. Otherwise, canceling an upstream task could trigger a task that waits for it to end.
    """
    seen_ids: set[UUID] = set()
    while ids := [id_ for id_, state in _read_states(database, member) if state not in FINAL and id_ not in seen_ids]:
        seen_ids.update(ids)
        yield ids


def _revive(database: str, member: UUID) -> int:
    with transaction.atomic(using=database), tuning.without_jit(database):
        execute, states = sql.on(database), _read_states(database, member)
        others = sql.array([id_ for id_, state in states if state in (State.COMPLETED, State.RUNNING)])
        marked: dict[UUID, str] = dict(execute(_MARKED, {"id": others}))
        if State.RUNNING in marked.values():
            raise ValueError("Canceled tasks of this flow are still running. Try again when they have ended.")
        ids = [id_ for id_, state in states if state in REVIVABLE]
        replaced = find_repeats(execute, ids, by_hand=False)
        ids = [id_ for id_ in ids if id_ not in replaced] + list(marked)
        if revived_ids := list(change_each("revive", ids, database=database)):
            wait_again(execute, revived_ids, [id_ for id_, state in states if state not in FINAL])
    return len(revived_ids)


def _delete(database: str, member: UUID) -> int:
    ids = _require_ended(dict(_read_states(database, member)))
    with lock_tasks(database, ids, "UPDATE"), tuning.without_jit(database):
        # The flow may have changed before the lock was acquired, so read it again.
        nodes: dict[UUID, str] = dict(sql.on(database)(_NODES, {"id": member}))
        members = _require_ended({id_: state for id_, state in nodes.items() if state})
        if not members:
            raise TaskResultDoesNotExist(str(member))
        if not (set(members) <= set(ids) and _unlink(database, list(nodes)) and _delete_tasks(database, members)):
            raise ValueError(
                "Cannot delete this flow, because an @on() task that has not completed, or a task that is being "
                "enqueued, still depends on it. Try again later, or delete that task first."
            )
    return len(members)


def _require_ended(states: dict[UUID, str]) -> list[UUID]:
    if unfinished_count := sum(state not in FINAL for state in states.values()):
        raise ValueError(
            f"Cannot delete a flow with unfinished tasks ({unfinished_count} of {len(states)}): cancel it first."
        )
    return list(states)


def _unlink(database: str, nodes: list[UUID]) -> bool:
    """Delete the flow's internal links. Returns False if a new task depends on one of the flow's task sets."""
    execute, params = sql.on(database), {"id": sql.array(nodes)}
    for seconds in PAUSES:
        sleep(seconds)
        execute(_UNLINK, params)
        if not execute(_STILL_LINKED, params):
            return True
    return False


def _delete_tasks(database: str, ids: list[UUID]) -> bool:
    """Delete the tasks. Returns whether all of them were deleted."""
    return [*change_each("delete", ids, database=database).values()].count("deleted") == len(ids)
