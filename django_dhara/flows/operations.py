"""`chain()` and `batch()`, the two most common kinds of flow, and `Flow`, which acts on a whole flow.

Both functions are shortcuts for `using(after=...)`, which can build any graph.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cached_property
from itertools import accumulate, pairwise
from time import sleep
from typing import TYPE_CHECKING, Any, overload
from uuid import UUID

from django.db import transaction

from django_dhara.compat import TaskResultDoesNotExist, task_backends
from django_dhara.database import sql, tuning
from django_dhara.database.blocking import blocking
from django_dhara.database.link_sql import ANY_STATUS
from django_dhara.database.locking import PAUSES, RowsLocked, lock_more, lock_tasks
from django_dhara.encoding.stored_options import CANCEL_MARK_SQL
from django_dhara.flows.groups import form_group
from django_dhara.states import FINAL, REVIVABLE, State
from django_dhara.tasks import Call
from django_dhara.tasks.after import LINKED_LATER, After, EmptyStage, When, to_after
from django_dhara.tasks.backends import backend_class, backend_of, get_dhara_backend
from django_dhara.tasks.calls import enqueue_many, to_task_id, validate_calls, with_upstreams
from django_dhara.tasks.routing import route
from django_dhara.tasks.shards import locate
from django_dhara.tasks.static_types import R

if TYPE_CHECKING:
    from django_dhara.operate.tasks import Verb
    from django_dhara.results import TaskResult

__all__ = ["Flow", "batch", "chain"]

_Step = Call | Iterable[Call]


# These overloads are needed because mypy 2.5 crashes on the variadic signature `*tuple[*tuple[_Step, ...], Call[R]]`.
@overload
def chain(first: _Step, last_results: Call[R], /) -> TaskResult[R]: ...
@overload
def chain(first: _Step, second: _Step, last_results: Call[R], /) -> TaskResult[R]: ...
@overload
def chain(first: _Step, second: _Step, third: _Step, last_results: Call[R], /) -> TaskResult[R]: ...
@overload
def chain(*steps: _Step) -> Any: ...


@blocking()
def chain(*steps: Call | Iterable[Call]) -> Any:
    """Atomically enqueue a sequence of tasks. Each task starts when the previous one has succeeded.

    Args:
        steps: calls created with `task.bind(...)`. An argument can also be a list of calls, which run in parallel.

    Returns:
        The result of the last task, or a list of results if the last argument is a list. For `cancel()`, `wait()` and
        `when="dead"`, it stands for the whole chain.
    """
    stages = [validate_calls([step] if isinstance(step, Call) else step, "chain") for step in steps]
    calls = route([call for stage in stages for call in stage])
    if not calls:
        return []
    stages = form_group([calls[start:end] for start, end in pairwise(accumulate(map(len, stages), initial=0))])
    backend = backend_of(calls[0].task)
    can_bulk_insert = isinstance(backend, backend_class()) and len({call.task.backend for call in calls}) == 1
    with backend.atomic():
        last_results = (
            _enqueue_in_bulk(stages, backend.settings.database) if can_bulk_insert else _enqueue_one_by_one(stages)
        )
    return last_results[0] if isinstance(steps[-1], Call) else last_results


def _enqueue_in_bulk(stages: list[list[Call]], database: str) -> Sequence[TaskResult]:
    """Insert all the tasks first, and link them afterward.

    The links cannot be created earlier, because a call may turn out to be a duplicate of an existing task.
    """
    from django_dhara.flows.link_tasks import Waiter, link_new_tasks

    first_stage, *later_stages = nonempty_stages = [stage for stage in stages if stage]
    dependent_calls = with_upstreams([call for stage in later_stages for call in stage], LINKED_LATER, None)
    results = enqueue_many(first_stage + dependent_calls)
    results_by_stage = [results[start:end] for start, end in pairwise(accumulate(map(len, nonempty_stages), initial=0))]
    waiters, upstreams = [], to_after(results_by_stage[0])
    for stage in results_by_stage[1:]:
        waiters += [Waiter(result.id, upstreams) for result in stage if not result.duplicate]
        upstreams = _after_stage(stage, upstreams)
    if waiters:
        link_new_tasks(database, waiters)
    return results_by_stage[-1] if stages[-1] else EmptyStage(upstreams)


def _enqueue_one_by_one(stages: list[list[Call]]) -> Sequence[TaskResult]:
    upstreams = to_after(results := enqueue_many(stages[0]))
    for stage in stages[1:]:
        results = enqueue_many(stage, after=upstreams)
        upstreams = _after_stage(results, upstreams)
    return results


def _after_stage(results: Sequence[TaskResult], upstreams: After) -> After:
    """Return what the next stage waits for. Duplicates do not wait for `upstreams`, so it may have to do so."""
    return to_after([results, upstreams] if all(result.duplicate for result in results) else results)


@blocking()
def batch(calls: Iterable[Call], *, then: Call[R], when: When | None = None) -> TaskResult[R]:
    """Atomically enqueue several calls, and a final task (`then`) that starts after all of them.

    Args:
        calls, then: created with `task.bind(...)`. If `calls` is empty, the final task starts immediately.
        when: the condition under which the final task runs; see `Task.using`.

    Returns:
        The result of the final task. For `cancel()`, `wait()` and `when="dead"`, it stands for the whole batch.
    """
    final_call, *member_calls = route([*validate_calls([then], "batch"), *validate_calls(calls, "batch")])
    member_calls, [final_call] = form_group([member_calls, [final_call]])
    with backend_of(final_call.task).atomic():
        members = enqueue_many(member_calls)
        return enqueue_many([final_call], after=members, when=when)[0]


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


class Flow:
    """A group of tasks that are connected by dependencies, directly or indirectly.

    Each method reloads the flow. If all of the flow's tasks have been deleted, the method raises Django's
    TaskResultDoesNotExist.

    Args:
        member: any task in the flow, given as the result of `enqueue` or as its id.
    """

    def __init__(self, member: TaskResult | str | UUID, *, backend: str = "default") -> None:
        self.id = to_task_id(member)
        self._backend: str = getattr(member, "backend", backend)

    @cached_property
    def backend(self) -> str:
        """The alias of the backend that stores the flow."""
        return locate(self.id, self._backend)

    def __repr__(self) -> str:
        return f"<Flow of task {self.id}>"

    @blocking()
    def counts(self) -> dict[str, int]:
        """Count the flow's tasks in each state, such as `{"COMPLETED": 7, "HELD": 1, "DEAD": 0, ...}`."""
        backend: Any = task_backends[self.backend]
        return dict.fromkeys(State.values, 0) | dict(backend.count_flow(self.id))

    @blocking()
    def cancel(self) -> int:
        """Cancel all unfinished tasks, including those with `when="ended"` or `when="dead"`. Returns the count."""
        if not transaction.get_autocommit(using=self._database):
            return self._cancel_in_transaction()
        # Repeat the process, because a running task may add subtasks in the meantime.
        return sum(len(_change_each("cancel", ids, database=self._database)) for ids in self._find_unfinished())

    def _cancel_in_transaction(self) -> int:
        """Lock the whole flow before changing any task, because starting again after a change could deadlock."""
        while True:
            found = self._find_unfinished()
            ids = next(found, [])
            with suppress(RowsLocked), lock_tasks(self._database, ids, "NO KEY UPDATE"):
                for new_ids in found:
                    lock_more(self._database, new_ids, "NO KEY UPDATE")
                    ids += new_ids
                return len(_change_each("cancel", ids, database=self._database))

    def _find_unfinished(self) -> Iterator[list[UUID]]:
        """Yield the ids of the unfinished tasks, and then of any that have joined since, until there are no more.

        Waiting tasks come first. Otherwise, canceling an upstream task could trigger a task that waits for it to end.
        """
        seen_ids: set[UUID] = set()
        while ids := [id_ for id_, state in self._states() if state not in FINAL and id_ not in seen_ids]:
            seen_ids.update(ids)
            yield ids

    @blocking()
    def revive(self) -> int:
        """Retry the dead and canceled tasks, and return the count.

        Dependent tasks that have not run yet go back to waiting for the retried tasks.

        Raises:
            ValueError: a task that was canceled with its job is still running. Nothing was changed.
        """
        from django_dhara.flows.copies import find_repeats
        from django_dhara.flows.wait_again import wait_again

        with transaction.atomic(using=self._database), tuning.without_jit(self._database):
            execute, states = sql.on(self._database), self._states()
            others = sql.array([id_ for id_, state in states if state in (State.COMPLETED, State.RUNNING)])
            marked: dict[UUID, str] = dict(execute(_MARKED, {"id": others}))
            if State.RUNNING in marked.values():
                raise ValueError("Canceled tasks of this flow are still running. Try again when they have ended.")
            ids = [id_ for id_, state in states if state in REVIVABLE]
            replaced = find_repeats(execute, ids, by_hand=False)
            ids = [id_ for id_ in ids if id_ not in replaced] + list(marked)
            if revived_ids := list(_change_each("revive", ids, database=self._database)):
                wait_again(execute, revived_ids, [id_ for id_, state in states if state not in FINAL])
        return len(revived_ids)

    @blocking()
    def delete(self) -> int:
        """Delete all of the flow's tasks. Returns the count.

        Raises:
            ValueError: some tasks have not ended, or another task still needs one of them. Nothing was deleted.
        """
        ids = self._require_ended(dict(self._states()))
        with lock_tasks(self._database, ids, "UPDATE"), tuning.without_jit(self._database):
            # The flow may have changed before the lock was acquired, so read it again.
            nodes: dict[UUID, str] = dict(sql.on(self._database)(_NODES, {"id": self.id}))
            members = self._require_ended({id_: state for id_, state in nodes.items() if state})
            if not members:
                raise TaskResultDoesNotExist(str(self.id))
            if not (set(members) <= set(ids) and self._unlink(list(nodes)) and self._delete(members)):
                raise ValueError(
                    "Cannot delete this flow, because an @on() task that has not completed, or a task that is being "
                    "enqueued, still depends on it. Try again later, or delete that task first."
                )
        return len(members)

    @staticmethod
    def _require_ended(states: dict[UUID, str]) -> list[UUID]:
        if unfinished_count := sum(state not in FINAL for state in states.values()):
            raise ValueError(
                f"Cannot delete a flow with unfinished tasks ({unfinished_count} of {len(states)}): cancel it first."
            )
        return list(states)

    def _unlink(self, nodes: list[UUID]) -> bool:
        """Delete the flow's internal links. Returns False if a new task depends on one of the flow's task sets."""
        execute, params = sql.on(self._database), {"id": sql.array(nodes)}
        for seconds in PAUSES:
            sleep(seconds)
            execute(_UNLINK, params)
            if not execute(_STILL_LINKED, params):
                return True
        return False

    def _delete(self, ids: list[UUID]) -> bool:
        """Delete the tasks. Returns whether all of them were deleted."""
        return [*_change_each("delete", ids, database=self._database).values()].count("deleted") == len(ids)

    @property
    def _database(self) -> str:
        return get_dhara_backend(self.backend).settings.database

    def _states(self) -> Sequence[Any]:
        return _query_flow(self._database, _STATES, self.id)


def count_by_state(database: str, member: UUID) -> dict[str, int]:
    """Count a flow's tasks by state. States without tasks are omitted."""
    return dict(_query_flow(database, _COUNTS, member))


def revivable_in_flow(database: str, member: UUID) -> list[UUID]:
    """Return the ids of a flow's dead and canceled tasks."""
    return [id_ for (id_,) in sql.on(database)(_REVIVABLE, {"id": member})]


def _query_flow(database: str, statement: str, member: UUID) -> Sequence[Any]:
    rows = sql.on(database)(statement, {"id": member})
    if not rows:
        raise TaskResultDoesNotExist(str(member))
    return rows


def _change_each(verb: Verb, ids: Sequence[UUID], *, database: str) -> dict[UUID, str]:
    """Cancel, revive or delete these tasks, with the same code that the admin's actions use."""
    from django_dhara.operate.tasks import change_each  # avoid a circular import

    return change_each(verb, ids, database=database)
