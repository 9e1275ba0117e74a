"""Defines the `Collect` option: the values of many calls become one task."""

from __future__ import annotations

from dataclasses import KW_ONLY, dataclass
from datetime import timedelta
from inspect import Parameter

from django_dhara.compat import DjangoTask, InvalidTask
from django_dhara.durations import to_seconds
from django_dhara.tasks.options import MAX_DELAY
from django_dhara.tasks.parameters import VARIADIC, parameters_of

#: The largest `size`. A worker joins the values of a batch between two claims.
MAX_SIZE = 100_000


@dataclass(frozen=True, slots=True)
class Collect:
    """Join the lists of many calls of `collect()`, so that one task gets them all.

        @task(collect=Collect("ids", size=500, wait=2))
        def reindex(tenant_id: int, ids: list[int]): ...

        reindex.collect(tenant.pk, [article.pk])

    Calls with equal other arguments, options and tenant form a group.

    Args:
        argument: the name of the parameter that takes the list.
        size: the most values in one task, up to 100,000. A group becomes a task as soon as it has this many.
        wait: how long a value waits for others at most, in seconds or as a timedelta.
        distinct: drop a value if an equal one is already in the same task.

    Raises:
        ValueError: a value is not valid.
    """

    argument: str
    _: KW_ONLY
    size: int = 500
    wait: float | timedelta = 2
    distinct: bool = False

    def __post_init__(self) -> None:
        if type(self.argument) is not str:
            raise ValueError(f"Collect takes the name of the parameter for the list, not {self.argument!r}.")
        if type(self.size) is not int or not 1 <= self.size <= MAX_SIZE:
            raise ValueError(f"size must be a whole number between 1 and {MAX_SIZE:,}, not {self.size!r}.")
        if not 0 <= to_seconds(self.wait) <= MAX_DELAY.total_seconds():
            raise ValueError(
                f"wait must be seconds or a timedelta, from 0 to {MAX_DELAY.days} days, not {self.wait!r}."
            )
        if type(self.distinct) is not bool:
            raise ValueError(f"distinct must be True or False, not {self.distinct!r}.")

    def check(self, task: DjangoTask) -> None:
        """Raise InvalidTask unless the function and its limits suit this option."""
        function, parameters = task.func.__qualname__, parameters_of(task)
        names = [each.name for each in parameters if each.kind not in VARIADIC]
        if self.argument not in names:
            raise InvalidTask(f"collect={self.argument!r} is not an argument of {function}({', '.join(names)}).")
        for each in parameters:
            if each.kind in (Parameter.POSITIONAL_ONLY, Parameter.VAR_POSITIONAL):
                raise InvalidTask(f"Collect passes arguments by name, but {function}() takes {each} only by position.")
        if any(limit.per == self.argument for limit in getattr(task, "limits", ())):
            raise InvalidTask(f"A limit of {function}() cannot use per={self.argument!r}, because that list is joined.")
