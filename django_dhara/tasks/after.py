"""The dependencies of a task, called its upstreams: the value of `using(after=..., when=...)`."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Any, Literal
from uuid import UUID

from django_dhara.compat import InvalidTask, TaskResult

When = Literal["succeeded", "dead", "ended"]
WHEN = ("succeeded", "dead", "ended")

#: A task can depend directly on at most this many tasks. Larger numbers of tasks are grouped into a `TaskSet`.
MAX_DIRECT = 10


@dataclass(slots=True, eq=False)
class TaskSet:
    """A group of tasks with a shared id. The id is assigned when a task first waits for the group."""

    members: tuple[str, ...] = field(repr=False)
    id: str = ""


@dataclass(frozen=True, slots=True)
class After:
    """The tasks that a task depends on (its upstreams), as individual ids and as sets of tasks."""

    tasks: tuple[str, ...] = ()
    sets: tuple[TaskSet, ...] = ()

    def ids(self) -> Iterator[str]:
        """Yield the id of every upstream task, including the members of sets."""
        yield from self.tasks
        for task_set in self.sets:
            yield from task_set.members


#: A placeholder value (an empty set) for a task that is inserted as HELD and gets its dependencies later in the same
#: transaction.
LINKED_LATER = After(sets=(TaskSet(()),))


class EmptyStage(list[Any]):
    """The result of `enqueue_many([], after=...)`. Tasks that depend on it wait for the tasks in `after` instead."""

    def __init__(self, upstreams: After) -> None:
        super().__init__()
        self.upstreams = upstreams


def to_after(given: object) -> After:
    """Build an `After` from a task result, a task id, the return value of `enqueue_many`, or a list of these.

    Raises:
        InvalidTask: (Django's) `given` is none of these.
    """
    if isinstance(given, After):
        return given
    upstreams = dict.fromkeys(_flatten_upstreams(given))
    from_ids = after_from_ids(item for item in upstreams if isinstance(item, str))
    return After(from_ids.tasks, (*from_ids.sets, *(item for item in upstreams if isinstance(item, TaskSet))))


def after_from_ids(ids: Iterable[str]) -> After:
    tasks = tuple(dict.fromkeys(ids))
    return After(tasks) if len(tasks) <= MAX_DIRECT else After(sets=(TaskSet(tasks),))


def _flatten_upstreams(value: Any) -> Iterator[str | TaskSet]:
    if isinstance(value, (TaskResult, str, UUID)):  # type: ignore[misc]  # a plain class at run time
        yield _parse_upstream_id(getattr(value, "id", value))
    elif isinstance(after := getattr(value, "upstreams", value), After):
        yield from after.tasks
        yield from after.sets
    elif isinstance(value, Iterable):
        for item in value:
            yield from _flatten_upstreams(item)
    else:
        hint = " Enqueue it first, and pass the result." if type(value).__name__ in ("Task", "Call") else ""
        raise InvalidTask(
            f"after must be a result of enqueue(), its id, or a list of these, not {type(value).__name__}.{hint}"
        )


def _parse_upstream_id(value: object) -> str:
    try:
        return str(UUID(str(value)))
    except ValueError:
        raise InvalidTask(f"after: {value!r} is not a django_dhara task id.") from None
