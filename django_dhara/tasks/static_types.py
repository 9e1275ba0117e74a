"""Type definitions that let mypy and pyright check a task's arguments and return type."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Sequence
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Concatenate, Generic, Protocol, TypedDict, overload

if TYPE_CHECKING:
    # The defaults make a bare `Task` mean `Task[..., Any]`. `typing` does not support such defaults before Python 3.13,
    # but every type checker recognizes `typing_extensions`, even if it is not installed.
    from typing_extensions import ParamSpec, TypeVar

    from django_dhara.compat import TaskContext
    from django_dhara.tasks.backoff import Backoff
    from django_dhara.tasks.collect import Collect
    from django_dhara.tasks.definition import Task
    from django_dhara.tasks.limits import AnyLimit
    from django_dhara.tasks.recurrence import Times
    from django_dhara.tasks.results import R
    from django_dhara.tasks.unique import Unique

    #: The parameters of a task's function, without the context.
    P = ParamSpec("P", default=...)
else:
    from typing import ParamSpec

    P = ParamSpec("P")


class TaskOptions(TypedDict, total=False):
    """The options of `@task`, except `takes_context`. A test checks that they match the parameters of `task()`."""

    priority: int
    queue_name: str
    backend: str
    max_attempts: int | None
    backoff: Backoff | float | timedelta | None
    timeout: float | timedelta | None
    soft_timeout: float | timedelta | None
    max_lost: int | None
    name: str | None
    aliases: Sequence[str]
    atomic: bool
    also_writes_to: Sequence[str]
    schedule: Times | Sequence[Times]
    unique: Unique | None
    collect: Collect | None
    limits: AnyLimit | Sequence[AnyLimit]
    keep: float | timedelta | None
    erase: bool


if TYPE_CHECKING:
    _TaskT = TypeVar("_TaskT", bound=Task)
    #: The type of the function's first parameter: `Context`, or Django's base class of it.
    _ContextT = TypeVar("_ContextT", bound=TaskContext | None, default=Any)

    class ContextTask(Task[P, R], Generic[P, R, _ContextT]):
        """A task with `takes_context=True`. A worker supplies the context, but the caller of `call()` must pass it."""

        def call(self, context: _ContextT, /, *args: P.args, **kwargs: P.kwargs) -> R: ...  # type: ignore[override]
        async def acall(self, context: _ContextT, /, *args: P.args, **kwargs: P.kwargs) -> R: ...  # type: ignore[override]

    class TaskDecorator(Protocol):
        """The type of the decorator that `task(...)` returns."""

        @overload
        def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...
        @overload
        def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...

    class ContextTaskDecorator(Protocol):
        """The type of the decorator that `task(takes_context=True, ...)` returns."""

        @overload
        def __call__(
            self, function: Callable[Concatenate[_ContextT, P], Coroutine[Any, Any, R]], /
        ) -> ContextTask[P, R, _ContextT]: ...
        @overload
        def __call__(self, function: Callable[Concatenate[_ContextT, P], R], /) -> ContextTask[P, R, _ContextT]: ...

    class SubscriberDecorator(Protocol):
        """The type of the decorator that `on(...)` returns."""

        @overload
        def __call__(self, function: _TaskT, /) -> _TaskT: ...
        @overload
        def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...
        @overload
        def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...
