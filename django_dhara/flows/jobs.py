"""Finds the tasks of a *job*: a task, chain or batch, with its subtasks and called tasks at any depth.

Canceling a job leaves a mark in the metadata of the tasks that it stops; see `CANCEL_MARK` in `stored_options.py`. With
the marks, a retry finds the same tasks, and a running task's later subtasks are canceled too. `operate/jobs.py` makes
the changes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import NamedTuple
from uuid import UUID

from django_dhara.database.link_sql import DEAD, NOT_COMPLETED, OPEN
from django_dhara.database.sql import Execute, array
from django_dhara.encoding.stored_options import (
    AS_JOB,
    AS_PART,
    CANCEL_MARK_SQL,
    IS_SHARED_SQL,
    REPLACED_PART,
    with_cancel_mark_sql,
)
from django_dhara.flows.groups import find_ends, read_groups
from django_dhara.lifecycle.resolve import COPY_OF
from django_dhara.states import FINAL

#: A task's id, or the name of a group, which leads from the group's ends to its other tasks.
Node = UUID | str
_MARK = CANCEL_MARK_SQL.format(task="task")


class Member(NamedTuple):
    """A task of a job."""

    state: str
    mark: str | None
    #: Whether someone has asked for its cancellation since it was last revived.
    was_canceled: bool
    #: False if the task was enqueued for its own sake, and the tasks that wait for it have only met it as a duplicate.
    is_own: bool
    #: The tasks and sets that wait for it.
    owners: list[UUID] | None
    #: Whether it is a unique task that a caller outside of any job has asked for too.
    is_shared: bool

    @property
    def is_cancelable(self) -> bool:
        return self.state not in FINAL


class Job(NamedTuple):
    """The tasks of one or several jobs, except for those that have succeeded together with their subtasks."""

    members: dict[UUID, Member]
    parts: Mapping[Node, list[Node]]
    #: The other tasks of each end's chain or batch.
    groups: dict[UUID, list[UUID]]

    def below(self, ids: Iterable[UUID], admits: Callable[[UUID], bool] = lambda id_: True) -> set[UUID]:
        """Return the parts of these tasks at any depth. The search does not enter a part unless it `admits` it."""
        return _follow(self.parts, ids, lambda id_: id_ in self.members and admits(id_))

    def above(self, ids: Iterable[UUID]) -> set[UUID]:
        """Return the tasks of which one of these is a part, at any depth."""
        owners = defaultdict[Node, list[Node]](list)
        for owner, parts in self.parts.items():
            for part in parts:
                owners[part].append(owner)
        return _follow(owners, ids, lambda id_: id_ in self.members)


def _follow(edges: Mapping[Node, list[Node]], ids: Iterable[UUID], admits: Callable[[UUID], bool]) -> set[UUID]:
    found: set[Node] = set()
    nodes: list[Node] = list(ids)
    while nodes:
        for node in edges.get(nodes.pop(), ()):
            if node not in found and (isinstance(node, str) or admits(node)):
                found.add(node)
                nodes.append(node)
    return {node for node in found if isinstance(node, UUID)}


_MEMBERS = f"""/* dhara:job_members */
WITH RECURSIVE node(id) AS (
    SELECT unnest(%(id)s::uuid[])
    UNION
    SELECT link.* FROM node CROSS JOIN LATERAL (
        SELECT upstream_id FROM dhara_link
        WHERE {NOT_COMPLETED} AND owner_id = node.id AND kind IN ('PART', 'CALL') OFFSET 0) AS link
)
SELECT node.id, link.parents, task.state, {_MARK}, task.cancel_requested_at IS NOT NULL,
       (starts_with(task.idempotency_key, '{COPY_OF}') OR task.parent_id = ANY (link.parents)) IS TRUE, link.owners,
       {IS_SHARED_SQL}
FROM node CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = node.id OFFSET 0) AS task
CROSS JOIN LATERAL (
    SELECT array_agg(owner_id) FILTER (WHERE kind <> 'AFTER') AS parents, array_agg(owner_id) AS owners
    FROM dhara_link WHERE upstream_id = node.id AND kind <> 'WATCH') AS link
"""


def read_job(execute: Execute, roots: Collection[UUID], parts: Collection[UUID] = ()) -> Job:
    """Read the jobs that `roots` stand for, and also these `parts` with theirs."""
    groups = read_groups(execute, find_ends(execute, roots, only_whole=True))
    edges = defaultdict[Node, list[Node]](list, {name: list(group.members) for name, group in groups.items()})
    own = {id_ for group in groups.values() for id_ in group.members}.union(parts)
    members = {}
    for id_, parents, *values in execute(_MEMBERS, {"id": array([*roots, *own])}):
        members[id_] = Member(*values)._replace(is_own=True) if id_ in own else Member(*values)
        for parent in parents or ():
            edges[parent].append(id_)
    for name, group in groups.items():
        for end in group.ends:
            edges[end].append(name)
    return Job(members, edges, {end: group.members for group in groups.values() for end in group.ends})


#: For each given task or set, selects the tasks that still need what it waits for. A COMPLETED task needs its subtasks,
#: unless it was canceled as a job. A failure handler needs nothing. The last column is the task that has enqueued a
#: waiting one.
_NEEDING_TASKS = """/* dhara:job_needs */
SELECT given.id, task.id, CASE WHEN task.awaits IS NOT NULL THEN task.parent_id END
FROM unnest(%(id)s::uuid[]) AS given(id)
CROSS JOIN LATERAL (
    SELECT given.id UNION ALL SELECT owner_id FROM dhara_link WHERE upstream_id = given.id AND is_set) AS owner(id)
CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = owner.id OFFSET 0) AS task
WHERE task.state NOT IN ('DEAD', 'CANCELED') AND task.cancel_requested_at IS NULL
  AND task.awaits IS DISTINCT FROM 'dead'
"""


def find_own_parts(execute: Execute, job: Job, roots: Collection[UUID], parts: Collection[UUID] = ()) -> set[UUID]:
    """Return `parts` and the parts of them and of `roots`, except for shared tasks that other work needs.

    A task that the job has merely enqueued to run after its parts is not other work. It is canceled like any task whose
    upstream has been.
    """
    members = job.members
    outside_owners = {owner for member in members.values() for owner in member.owners or ()} - members.keys()
    rows = execute(_NEEDING_TASKS, {"id": array([*outside_owners])}) if outside_owners else ()
    needing_owners = {owner for owner, task, parent in rows if task not in members and parent not in members}
    shared = {
        id_
        for id_, each in members.items()
        if each.is_shared or not (each.is_own and needing_owners.isdisjoint(each.owners or ()))
    }
    shared = shared.difference(roots)
    shared |= job.below(shared, lambda id_: id_ not in roots)
    own = {id_ for id_ in parts if id_ in members and id_ not in shared}
    return own | job.below([*roots, *own], lambda id_: id_ not in shared)


#: The sweep comes back to a canceled task for as long as it is kept. So it leaves alone the parts that have started,
#: because an operator may have retried them. The parent of a copy is its original.
_LATE_PARTS = f"""/* dhara:late_parts */
WITH canceled AS MATERIALIZED (
    SELECT task.id FROM unnest(%(id)s::uuid[]) AS given(id)
    CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = given.id OFFSET 0) AS task
    WHERE task.cancel_requested_at IS NOT NULL AND {_MARK} IN ('{AS_JOB}', '{AS_PART}', '{REPLACED_PART}')
)
SELECT task.id FROM canceled CROSS JOIN LATERAL (
    SELECT upstream_id FROM dhara_link
    WHERE status IN ({OPEN}, {DEAD}) AND owner_id = canceled.id AND kind IN ('PART', 'CALL') OFFSET 0) AS link
CROSS JOIN LATERAL (SELECT * FROM dhara_task WHERE id = link.upstream_id OFFSET 0) AS task
WHERE task.parent_id = canceled.id AND {_MARK} IS NULL AND task.state <> 'CANCELED'
  AND (NOT %(is_sweep)s OR task.lease = 0)
"""


def find_late_parts(execute: Execute, owners: Collection[UUID | str], *, is_sweep: bool = False) -> list[UUID]:
    """Return the parts of those tasks that were canceled as a job, if the cancellation has not reached them."""
    rows = execute(_LATE_PARTS, {"id": array([*owners]), "is_sweep": is_sweep}) if owners else ()
    return [id_ for (id_,) in rows]


#: Two calls may both have read the key's owner, so the second one must find it released, too.
_RELEASE_KEYS = f"""/* dhara:release_keys */
UPDATE dhara_task AS task SET idempotency_key = NULL, metadata = {with_cancel_mark_sql(f"'{REPLACED_PART}'")}
WHERE id = ANY (ARRAY(
    SELECT id FROM dhara_task AS task
    WHERE id = ANY (%(id)s::uuid[]) AND cancel_requested_at IS NOT NULL AND {_MARK} IN ('{AS_PART}', '{REPLACED_PART}')
      AND (state <> 'COMPLETED' OR EXISTS (
          SELECT FROM dhara_link WHERE {NOT_COMPLETED} AND owner_id = task.id AND kind = 'PART' OFFSET 0))
    ORDER BY id FOR NO KEY UPDATE))
RETURNING id
"""


def release_keys(execute: Execute, ids: Collection[UUID]) -> set[UUID]:
    """Take their idempotency keys from those of the tasks whose work was stopped with a job, and return their ids."""
    return {id_ for (id_,) in execute(_RELEASE_KEYS, {"id": array([*ids])})} if ids else set()
