"""Links new tasks to their dependencies, and subtasks to their parent. This runs in the enqueuing transaction."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import cache
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID, uuid4

from django.db import transaction

from django_dhara.compat import InvalidTask, TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.database.link_sql import NOT_COMPLETED, OPEN
from django_dhara.database.sql import chunks
from django_dhara.encoding.payload import OWN_KEYS
from django_dhara.errors import LeaseLost, TaskCanceled
from django_dhara.flows import links
from django_dhara.flows.follow_up import follow_up
from django_dhara.flows.groups import find_ends, read_groups
from django_dhara.flows.links import NewLink
from django_dhara.pruning.pins import pin
from django_dhara.tasks.after import After, TaskSet, after_from_ids, to_after

if TYPE_CHECKING:
    from django_dhara.tasks.rows import Row

#: Other transactions cannot see the new links until the commit, so they might delete a linked row in the meantime. Both
#: statements below lock the rows to prevent that. Unfinished tasks are the exception: locking them would make claims
#: skip them, so `pin()` protects them from deletion instead.
_IS_LINKED = "/* dhara:linked_set */ SELECT true FROM dhara_link WHERE upstream_id = %(id)s::uuid LIMIT 1 FOR KEY SHARE"
_MISSING = """/* dhara:missing */
SELECT given.id FROM unnest(%(id)s::uuid[]) AS given(id)
WHERE NOT EXISTS (SELECT FROM dhara_task WHERE id = given.id AND finished_at IS NULL OFFSET 0)
  AND NOT EXISTS (SELECT FROM dhara_task WHERE id = given.id FOR KEY SHARE) LIMIT 1
"""


class Waiter(NamedTuple):
    """A new task and its dependencies. The task was inserted with `LINKED_LATER`, so it has no links yet."""

    id: str
    after: After
    inputs: tuple[str, ...] = ()


def cover_groups(database: str, rows: Sequence[Row]) -> None:
    """Make each failure handler of a chain or a batch wait for all tasks of that group, and not only for its end."""
    execute = sql.on(database)
    handlers = [row for row in rows if row.awaits == "dead"]
    upstreams = {(row.after or After(), row.inputs) for row in handlers}
    ends = find_ends(execute, (id_ for after, inputs in upstreams for id_ in (*after.ids(), *inputs)))
    members: dict[str, After] = {}
    for group in read_groups(execute, ends).values():  # all handlers of a group share one set
        members |= dict.fromkeys(map(str, group.ends), after_from_ids(map(str, group.members)))

    @cache
    def widen(after: After, inputs: tuple[str, ...]) -> After:
        return to_after([after, *dict.fromkeys(members[id_] for id_ in (*after.ids(), *inputs) if id_ in members)])

    for row in handlers:
        row.after = widen(row.after or After(), row.inputs)


def link_new_tasks(database: str, rows: Sequence[Row | Waiter]) -> None:
    """Insert the links of tasks that were just inserted. Call this in the transaction that inserted them.

    Raises:
        TaskResultDoesNotExist: an upstream task is not in this database.
    """
    execute = sql.on(database)
    new_links: list[NewLink] = []
    sets = {task_set: task_set.id for row in rows if row.after for task_set in row.after.sets if task_set.members}
    for task_set, id_ in sets.items():
        if not id_ or not execute(_IS_LINKED, {"id": id_}):
            # Use a new id, because the sweep may be deleting the old id's links.
            sets[task_set] = task_set.id = str(uuid4())
            new_links += [NewLink(sets[task_set], member, "PART") for member in task_set.members]
    new_links += [link for row in rows for link in _build_links(row, sets)]
    upstreams = list(dict.fromkeys(link.upstream for link in new_links if not link.is_set))
    pin(database, upstreams)
    for chunk in chunks(upstreams):
        for (missing_id,) in execute(_MISSING, {"id": sql.array(chunk)}):
            raise TaskResultDoesNotExist(
                f"Cannot wait for task {missing_id}, because it is not in the database {database!r}. It was rolled "
                "back or pruned, is not committed yet, or is in another database. Nothing was enqueued."
            )
    links.insert(execute, new_links)
    owners = {link.owner for link in new_links}
    check_upstreams_on_commit(database, list(owners), [UUID(row.id) for row in rows if row.id not in owners])


def _build_links(row: Row | Waiter, sets: dict[TaskSet, str]) -> Iterator[NewLink]:
    """Yield a task's links. Input links come first, because only the first link to each task is kept."""
    yield from (NewLink(row.id, id_, "AFTER", argument=id_) for id_ in row.inputs)
    if row.after:
        yield from (NewLink(row.id, id_, "AFTER") for id_ in row.after.tasks)
        yield from (
            NewLink(row.id, sets[task_set], "AFTER", is_set=True) for task_set in row.after.sets if task_set.members
        )


#: Checks the running task's lease without locking its row. Claims skip locked rows, so with a lock, a run that hangs
#: before committing would prevent the task from being retried. If the hung run does commit later, its subtasks are
#: added to those of the newer run, just as they are after any retry.
_CHECK_LEASE = """/* dhara:fence */
SELECT cancel_requested_at IS NOT NULL FROM dhara_task
WHERE id = %(id)s AND lease = %(lease)s AND coalesce(state = 'RUNNING', false)
"""
_WAITS_FOR_STEP = f"""/* dhara:cycle */
WITH RECURSIVE reached(id) AS (
    SELECT unnest(%(parts)s::uuid[])
    UNION
    SELECT link.* FROM reached CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link WHERE {NOT_COMPLETED} AND owner_id = reached.id OFFSET 0) AS link
)
SELECT true FROM reached WHERE id = %(id)s LIMIT 1
"""
CYCLE = (
    "context.add(): a subtask cannot wait for the task that added it, or for a task that depends on that task, "
    "because they would wait for each other."
)


def add_parts(database: str, step: UUID, lease: int, parts: Sequence[str]) -> None:
    """Add tasks as subtasks of a running task. Call this in the enqueuing transaction; see `Context.add`."""
    execute = sql.on(database)
    rows = execute(_CHECK_LEASE, {"id": step, "lease": lease})
    if not rows:
        raise LeaseLost(f"this run of task {step} has lost its lease, so no subtasks were added")
    if rows[0][0]:
        raise TaskCanceled(f"task {step} was canceled, so no subtasks were added")
    if waits_for_task(execute, parts, step):
        raise InvalidTask(CYCLE)
    links.insert(execute, [NewLink(str(step), part, "PART") for part in parts])
    check_upstreams_on_commit(database, [str(step)], [], [*map(UUID, parts)])


_NEWEST_PARTS = """ARRAY(
    SELECT upstream_id FROM dhara_link WHERE status IN (0, 1, 2, 3) AND owner_id = %(task)s AND kind = 'PART'
    ORDER BY upstream_id DESC LIMIT 1000)"""
_HASH_PARTS = f"""/* dhara:hash_parts */
SELECT hash FROM unnest(coalesce(%(id)s::uuid[], {_NEWEST_PARTS})) AS part(id) CROSS JOIN LATERAL (
    SELECT hashtextextended(concat(function, payload, idempotency_key,
                                   nullif(metadata - %(own_keys)s::text[], '{{}}')), 0)::text AS hash
    FROM dhara_task WHERE id = part.id AND state <> 'CANCELED' OFFSET 0) AS task
"""


def hash_parts(database: str, task: UUID, ids: Sequence[str] | None) -> set[str]:
    """See `QueueBackend.hash_parts`."""
    parameters = {"task": task, "id": None if ids is None else [*map(UUID, ids)], "own_keys": list(OWN_KEYS)}
    return {hash_ for (hash_,) in sql.on(database)(_HASH_PARTS, parameters)}


def waits_for_task(execute: sql.Execute, ids: Sequence[str], task: UUID) -> bool:
    """Return whether one of the tasks `ids` is `task` itself, or waits for it directly or indirectly."""
    return bool(execute(_WAITS_FOR_STEP, {"id": task, "parts": sql.array(ids)}))


_ENDED_UPSTREAMS = f"""/* dhara:ended_upstreams */
SELECT DISTINCT link.upstream_id FROM unnest(%(id)s::uuid[]) AS owner(id) CROSS JOIN LATERAL (
    SELECT upstream_id, is_set FROM dhara_link WHERE status = {OPEN} AND owner_id = owner.id OFFSET 0) AS link
WHERE link.is_set OR (SELECT finished_at IS NOT NULL FROM dhara_task WHERE id = link.upstream_id)
"""


def check_upstreams_on_commit(
    database: str, owners: list[str], without_links: list[UUID], parts: Sequence[UUID] = ()
) -> None:
    """After the commit, check whether any of the upstream tasks have already finished.

    An upstream that ends before the commit cannot see the new links, so it does not update them.
    """
    transaction.on_commit(
        lambda: _follow_up_ended_upstreams(database, owners, without_links, parts), using=database, robust=True
    )


def _follow_up_ended_upstreams(
    database: str, owners: list[str], without_links: list[UUID], parts: Sequence[UUID]
) -> None:
    ended_ids = [id_ for (id_,) in sql.on(database)(_ENDED_UPSTREAMS, {"id": sql.array(owners)})]
    follow_up(database, ended_ids, without_links, parts)
