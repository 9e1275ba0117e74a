"""`chain()` and `batch()`, the two most common kinds of flow.

Both functions are shortcuts for `using(after=...)`, which can build any graph.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import accumulate, pairwise
from typing import TYPE_CHECKING, Any, overload

from django_dhara.database.blocking import blocking
from django_dhara.flows.groups import form_group
from django_dhara.tasks import Call
from django_dhara.tasks.after import LINKED_LATER, After, EmptyStage, When, to_after
from django_dhara.tasks.backends import DatabaseBackend, backend_of
from django_dhara.tasks.calls import enqueue_many, validate_calls, with_upstreams
from django_dhara.tasks.flow import Flow
from django_dhara.tasks.results import R
from django_dhara.tasks.routing import route

if TYPE_CHECKING:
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
    can_bulk_insert = isinstance(backend, DatabaseBackend) and len({call.task.backend for call in calls}) == 1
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
