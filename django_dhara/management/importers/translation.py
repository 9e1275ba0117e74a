"""The result of translating a row of another queue into a task or a schedule."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

from django_dhara.backend import DharaBackend
from django_dhara.compat import task_backends
from django_dhara.errors import UnknownFunction
from django_dhara.tasks import Call, Task, options, registry
from django_dhara.tasks.recurrence import Recurrence
from django_dhara.tasks.shards import any_backend_of, expand


class RowNotMovable(Exception):
    """Raised when a row cannot be moved and stays in the old queue. The message explains why and what to do."""


class RowNotNeeded(Exception):
    """Raised when a row does not need to be moved. The message says why."""


@dataclass(frozen=True)
class ScheduleSpec:
    """The name, timing and state of a schedule to import. The task and its arguments are in `Translation`."""

    name: str
    when: Recurrence
    #: The first scheduled time that the other queue has not run yet, which may be in the past. If this is None, the
    #: schedule starts at its next scheduled time.
    first: datetime | None = None
    is_paused: bool = False


@dataclass
class Translation:
    """A translated row. It describes a schedule if `repeat` is set, and otherwise a task."""

    task: Task
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    #: Notes for the user about behavior that will change after the import.
    notes: list[str] = field(default_factory=list)
    repeat: ScheduleSpec | None = None

    def __post_init__(self) -> None:
        if not isinstance(self.args, (list, tuple)) or not isinstance(self.kwargs, dict):
            kinds = f"{type(self.args).__name__} and {type(self.kwargs).__name__}"
            raise RowNotMovable(
                f"The arguments of {self.task.module_path} are {kinds}: they must be a list and a dict."
            )

    @property
    def call(self) -> Call:
        return Call(self.task, tuple(self.args), self.kwargs)


def find_task(name: str) -> Task:
    """Return the task with this name or alias.

    Raises:
        RowNotMovable: there is no such task, or its backend is not a DharaBackend.
    """
    if name == "django.core.management.call_command":
        raise RowNotMovable("It calls a management command. Enqueue or schedule django_dhara.command(NAME) instead.")
    try:
        task = registry.resolve(name)
    except UnknownFunction:
        raise RowNotMovable(
            f"No task is called {name}. Decorate the function with @task, or add aliases=[{name!r}] to an existing "
            "task."
        ) from None
    except Exception as error:
        raise RowNotMovable(f"The module of {name} cannot be imported: {type(error).__name__}: {error}") from error
    if not isinstance(task, Task) or not isinstance(task_backends[expand(task.backend)[0]], DharaBackend):
        raise RowNotMovable(f"{name} belongs to TASKS[{task.backend!r}]. Change that backend to DharaBackend.")
    return task


def get_max_attempts(task: Task) -> int:
    """Return the number of failed runs after which the task is DEAD."""
    return options.get_max_attempts(task, any_backend_of(task).settings)
