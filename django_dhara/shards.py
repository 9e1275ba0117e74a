"""A backend for projects with one database per shard. It stores nothing, but passes each task on to a shard."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

from django_dhara.backend import DharaBackend
from django_dhara.compat import BaseTaskBackend, DjangoTask, task_backends
from django_dhara.conf import shards as shard_options
from django_dhara.database.blocking import blocking
from django_dhara.lifecycle.current import current_run
from django_dhara.tasks import Call, Task, routing
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.calls import enqueue_many
from django_dhara.tasks.shards import find_result

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.tasks.limits import Rate

__all__ = ["ShardedBackend", "current_database", "shard_for"]


class ShardedBackend(BaseTaskBackend):
    """Chooses one of the backends in `OPTIONS["SHARDS"]` for each task, and finds results in all of them.

    Tasks are declared before their shard is known, so they are validated and routed to queues by the first shard.
    """

    task_class = Task
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @cached_property
    def shards(self) -> tuple[str, ...]:
        """The aliases of the shards.

        Raises:
            ImproperlyConfigured: an option is invalid.
        """
        return shard_options.read(self.alias).shards

    def validate_task(self, task: DjangoTask) -> None:
        task_backends[self.shards[0]].validate_task(task)

    def route(self, name: str) -> dict[str, Any]:
        """Return the options that the first shard's `ROUTES` assigns to the function with this name."""
        first_shard: Any = task_backends[self.shards[0]]
        return dict(first_shard.route(name))

    @blocking("aenqueue")
    def enqueue(  # type: ignore[override]  # django-stubs declares a generic result
        self, task: DjangoTask, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> TaskResult:
        """Enqueue one call in its shard.

        Raises:
            ShardError: nothing decides on a shard.
        """
        [call] = routing.route([self._own(Call(task, tuple(args), kwargs))])
        result: TaskResult = backend_of(call.task).enqueue(call.task, args, kwargs)
        return result

    def enqueue_many(self, calls: Iterable[Call]) -> Sequence[TaskResult]:
        """Enqueue calls that belong to the same shard."""
        return enqueue_many(map(self._own, calls))

    @blocking("acollect")
    def collect(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        """Collect one call in its shard. Each shard has its own groups."""
        [call] = routing.route([self._own(Call(task, tuple(args), kwargs))])
        backend_of(call.task).collect(call.task, args, kwargs)

    def token_delays(self, rate: Rate, key: str, timeout: float | None, cost: int) -> Iterable[float]:
        """Take the tokens from the shard that the circumstances suggest; see `Rate.take()`."""
        shard = task_backends[routing.infer_shard(self.alias, f"the rate {rate.name!r}")]
        return shard.token_delays(rate, key, timeout, cost) if isinstance(shard, DharaBackend) else ()

    def _own(self, call: Call) -> Call:
        """Return the call for this backend, even if its task names another one."""
        _ = self.shards
        if call.task.backend == self.alias:
            return call
        return replace(call, task=call.task.using(backend=self.alias))

    @blocking("aget_result")
    def get_result(self, result_id: str) -> TaskResult:
        """Find a task in the shards.

        Raises:
            TaskResultDoesNotExist: (Django's) no shard has the task.
            OperationalError: the shards that are up do not have the task, and another one is down.
        """
        _ = self.shards
        result: TaskResult = find_result(result_id, self.alias)
        return result


@blocking()
def shard_for(call: Call) -> str:
    """Return the alias of the backend in which this call would be enqueued now.

    Args:
        call: created with `task.bind(...)`.

    Raises:
        ShardError: nothing decides on a shard.
    """
    value: object = call
    if not isinstance(value, Call):
        raise TypeError(f"shard_for() takes a call created with task.bind(...), not {type(call).__name__}.")
    return routing.route([call])[0].task.backend


def current_database() -> str | None:
    """Return the alias in DATABASES of the database that stores the running task, or None outside of a task."""
    run = current_run.get()
    return run.options.database if run else None
