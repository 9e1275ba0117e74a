"""Defines `@task`, which turns a function into a task, and `Task`, which adds options to Django's task class."""

from __future__ import annotations

from collections.abc import Callable, Coroutine, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from datetime import datetime, timedelta
from functools import cache
from inspect import isfunction
from typing import TYPE_CHECKING, Any, Generic, Literal, Self, TypeVar, Unpack, overload
from uuid import UUID

from asgiref.sync import sync_to_async
from django.apps import apps
from django.utils.module_loading import import_string

from django_dhara.compat import DjangoTask, InvalidTask, task_backends
from django_dhara.conf.default_backend import provide_backend
from django_dhara.durations import to_seconds
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.snapshots import snapshot
from django_dhara.encoding.typed import to_plain
from django_dhara.errors import ScheduleError
from django_dhara.tasks import celery_hints, hooks, registry
from django_dhara.tasks.after import After, When, to_after
from django_dhara.tasks.arguments import bind_arguments
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.backoff import Backoff
from django_dhara.tasks.options import (
    CALL_OPTIONS,
    TaskLimits,
    check_call_options,
    check_collection,
    check_options,
    convert_options,
    time_or_delay,
)
from django_dhara.tasks.results import R, TaskResult
from django_dhara.tasks.static_types import P, TaskOptions

if TYPE_CHECKING:
    from django_dhara.tasks.collect import Collect
    from django_dhara.tasks.limits import AnyLimit
    from django_dhara.tasks.recurrence import Recurrence, Times
    from django_dhara.tasks.static_types import ContextTaskDecorator, TaskDecorator
    from django_dhara.tasks.unique import Unique

#: The maximum size, as JSON, of the arguments of a schedule that is declared in code.
MAX_SCHEDULED_BYTES = 1_000_000

_T = TypeVar("_T", bound=DjangoTask)


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(DjangoTask, Generic[P, R]):
    """A function that can be enqueued. Create it with `@task`; `using()` returns a copy with other options.

    It has the fields of Django's Task (func, priority, backend, queue_name, run_after, takes_context) plus the fields
    below. An option that is None falls back to the backend's OPTIONS. In `Task[P, R]`, `P` is the function's parameters
    and `R` is its return type.
    """

    #: Number of failed runs after which the task is DEAD. If it is 1, `max_lost` also defaults to 1.
    max_attempts: int | None = field(default=None, compare=False)
    #: `backoff(exception, task_result)` returns the time until the next attempt, or None for no retry. See `retry`.
    backoff: Backoff | None = field(default=None, compare=False)
    #: How long one run may take, in seconds.
    timeout: float | None = field(default=None, compare=False)
    #: Seconds after which `SoftTimeout` is raised in the function. None disables it.
    soft_timeout: float | None = field(default=None, compare=False)
    #: Number of lost runs after which the task is DEAD. If it is 1, an interrupted run is not repeated either.
    max_lost: int | None = field(default=None, compare=False)
    #: Run the function and settle the task in one transaction on the queue's database.
    atomic: bool = field(default=False, compare=False)
    #: The other databases to which an atomic task or step may write. A failed run does not roll those writes back.
    also_writes_to: Sequence[str] = field(default=(), compare=False)
    #: A JSON object for your own use. It is available in the task's context and shown in the admin.
    metadata: Mapping[str, Any] | None = field(default=None, compare=False)
    #: If this function already has a task with this key, even a completed one, `enqueue()` returns that task.
    idempotency_key: str | None = field(default=None, compare=False)
    #: The time between enqueuing and the earliest start, if `run_after` was relative. It is measured by the database's
    #: clock.
    delay: timedelta | None = field(default=None, compare=False)
    #: Recurring schedules, from `cron()` or `every()`. If there are several, each needs a name.
    schedule: Sequence[Recurrence] = field(default=(), compare=False)
    #: If set, no new task is added while an equal one is waiting. See `Unique`.
    unique: Unique | None = field(default=None, compare=False)
    #: The `collect` given to `@task`, which says how the calls of `collect()` become tasks. See `Collect`.
    collection: Collect | None = field(default=None, compare=False)
    #: Limits on how many of the function's tasks run at once, and how often they start. See `Limit` and `Rate`.
    limits: Sequence[AnyLimit] = field(default=(), compare=False)
    #: The tasks that must end before this one starts.
    after: After | None = field(default=None, compare=False)
    #: The outcome required of the tasks in `after`: "succeeded" (the same as None), "dead" or "ended".
    when: When | None = field(default=None, compare=False)
    #: The task is CANCELED if it has not started by this time, and is not retried after it. A timedelta is measured
    #: from when the task is enqueued.
    expires: datetime | timedelta | None = field(default=None, compare=False)
    #: Seconds for which the task is kept once it has COMPLETED. A DEAD or CANCELED task is kept at least this long.
    keep: float | None = field(default=None, compare=False)
    #: Erase the arguments and the result once the task has COMPLETED and no other task needs them.
    erase: bool = field(default=False, compare=False)
    #: The `name` given to `@task`, which is stored in rows instead of the function's path.
    stored_name: str | None = field(default=None, compare=False)
    #: Earlier names or paths of the function. Tasks that were enqueued under those names still run this function.
    aliases: Sequence[str] = field(default=(), compare=False)
    # True once `ROUTES` has been applied. Copies inherit it, so that routing does not override `using()`.
    _is_routed: bool = field(default=False, compare=False, repr=False)
    # True if Django's own `@task` has made this task, so that its values are converted as Django documents it.
    _is_lenient: bool = field(default=True, compare=False, repr=False)
    # The options that `using()` has set, for `assert_enqueued()`. Their values may equal the declared ones.
    _named: tuple[str, ...] = field(default=(), compare=False, repr=False)
    # The mark that `chain()` or `batch()` stores in its tasks; see `flows/groups.py`.
    _group: Mapping[str, Any] | None = field(default=None, compare=False, repr=False)

    if TYPE_CHECKING:  # Django implements these methods, but has no types for them without django-stubs

        def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskResult[R]: ...
        async def aenqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> TaskResult[R]: ...
        def call(self, /, *args: P.args, **kwargs: P.kwargs) -> R: ...
        async def acall(self, /, *args: P.args, **kwargs: P.kwargs) -> R: ...
        def get_result(self, result_id: str) -> TaskResult[R]: ...
        async def aget_result(self, result_id: str) -> TaskResult[R]: ...

    else:  # hidden from type checkers, so that they still report unknown attributes and calls

        def __new__(cls, **options: Any) -> Self:
            """Reject Celery's options here, because Django 6.1's own `@task` forwards any option to this class."""
            celery_hints.refuse_options("@task", options, cls.__dataclass_fields__)
            return object.__new__(cls)

        __getattr__ = celery_hints.missing_attribute
        __call__ = celery_hints.refuse_call
        do_not_call_in_templates = True

    def __post_init__(self) -> None:
        convert_options(self)
        check_options(self)
        if not self._is_routed:
            _apply_route(self)
        # In a dataclass with slots, super() without arguments fails: it refers to the class before slots were added.
        DjangoTask.__post_init__(self)
        if self.schedule:
            object.__setattr__(self, "schedule", _clean_schedules(self))
        if self.limits and not isinstance(self.limits, TaskLimits):
            object.__setattr__(self, "limits", _clean_limits(self))
        if self.collection is not None:
            check_collection(self)
        registry.register(self)

    def __repr__(self) -> str:
        return f"<Task {self.module_path}>"

    @property
    def module_path(self) -> str:
        """The function's name in rows, logs and the admin: its dotted path, unless `@task` has given it a name."""
        return self.stored_name or f"{self.func.__module__}.{self.func.__qualname__}"

    def get_backend(self) -> Any:
        return task_backends[self.backend]  # Django's own method repeats an import on every call

    @celery_hints.reject_celery_options
    def using(
        self,
        *,
        priority: int | None = None,
        queue_name: str | None = None,
        run_after: datetime | timedelta | float | None = None,
        backend: str | None = None,
        idempotency_key: str | UUID | int | None = None,
        max_attempts: int | None = None,
        timeout: float | timedelta | None = None,
        soft_timeout: float | timedelta | None = None,
        max_lost: int | None = None,
        metadata: Mapping[str, Any] | None = None,
        unique: Unique | None = None,
        after: Any = None,
        when: When | None = None,
        expires: datetime | timedelta | float | None = None,
        keep: float | timedelta | None = None,
        erase: bool | None = None,
    ) -> Self:
        """Return a copy with other options. None leaves an option unchanged.

        Args:
            run_after: the earliest time to run, as an aware datetime, or as a delay in seconds or a timedelta.
            idempotency_key: up to 255 characters, unique for the function. While a task with this key exists, the same
                call returns that task instead of adding a new one. A finished task exists for at least
                RETAIN_KEYED_SECONDS. Arguments are compared as they are written: `enqueue(7)` and `enqueue(order_id=7)`
                differ. A UUID or an integer is stored as text. The key of a CANCELED task raises `KeyCanceled`.
            timeout, soft_timeout: seconds or a timedelta.
            unique: such as `Unique("product_id")`. If an equal task is already waiting, no new one is added.
            after: the tasks to wait for: a result, its id, the return value of `enqueue_many`, or a list of these.
            when: the condition on the tasks in `after`. "succeeded" (the default): all have succeeded. "ended": all
                have ended, in any state. "dead": at least one is DEAD.
            expires: the task is CANCELED if it has not started by then: an aware datetime, or seconds or a timedelta
                measured from when it is enqueued.
            keep, erase: see `task`.

        Raises:
            InvalidTask: (Django's) the backend cannot accept a value; the message names it.
        """
        options = {
            "priority": priority,
            "queue_name": queue_name,
            "backend": backend,
            "idempotency_key": idempotency_key,
            "max_attempts": max_attempts,
            "timeout": timeout,
            "soft_timeout": soft_timeout,
            "max_lost": max_lost,
            "metadata": metadata,
            "unique": unique,
            "after": None if after is None else to_after(after),
            "when": when,
            "expires": expires,
            "keep": keep,
            "erase": erase,
        }
        changes: dict[str, Any] = {name: value for name, value in options.items() if value is not None}
        if soft_timeout is None and self.soft_timeout and to_seconds(timeout) < self.soft_timeout:
            changes["soft_timeout"] = timeout
        if run_after is not None:
            start = time_or_delay(run_after, "run_after")
            changes["delay"], changes["run_after"] = (start, None) if isinstance(start, timedelta) else (None, start)
        copy = copy_task(self, _named=tuple({*self._named, *changes}), **changes)
        if type(self) is Task and changes.keys() <= CALL_OPTIONS:
            check_call_options(copy)
            if copy.run_after:
                copy.get_backend().validate_task(copy)
        else:
            copy.__post_init__()
        return copy

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the function by its path, as Django 6.1 does.

        `backoff` and `limits` are left out, because they may contain lambdas.
        """
        left_out = "func", "backoff", "limits"
        options = {f.name: getattr(self, f.name) for f in fields(self) if f.name not in left_out}
        return _unpickled, (registry.path_of(self), options)

    def bind(self, /, *args: P.args, **kwargs: P.kwargs) -> Call[R]:
        """Combine this task with arguments for `enqueue_many`, which checks them.

        Lists, dicts and the like are copied, so later changes to them do not affect the call. It also keeps the current
        language, time zone and tenant.

        Args:
            args, kwargs: the function's arguments, without the context.
        """
        return Call(self, args and snapshot(args), kwargs and snapshot(kwargs), _bound_in=hooks.capture(self))

    def collect(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Store a call in the current transaction, to be joined with others into one task; see `Collect`.

        Args:
            args, kwargs: the function's arguments, without the context. The list may have any length.

        Raises:
            InvalidTask: (Django's) the function has no `Collect`, or `using()` has set a key, a time or `after`.
            ArgumentsError, PayloadError: as in `enqueue()`.
        """
        backend_of(self).collect(self, args, kwargs)

    async def acollect(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Asynchronous version of `collect()`."""
        await sync_to_async(self.collect, thread_sensitive=True)(*args, **kwargs)


def _apply_route(task: Task) -> None:
    if not apps.apps_ready:  # the package of a project or of an earlier app defines this task
        provide_backend()
    route = getattr(task.get_backend(), "route", None)
    options = route(task.module_path) if route and isfunction(task.func) else {}
    for name, value in {**options, "_is_routed": True}.items():
        object.__setattr__(task, name, value)


def _unpickled(path: str, options: dict[str, Any]) -> Task:
    try:
        decorated = import_string(path)
    except ImportError as error:
        # A `command()` task cannot be imported by path, so look it up in the registry by name.
        decorated = registry.known(options.get("stored_name") or "")
        if decorated is None:
            raise ValueError(f"Expected {path!r} to point to a Task instance.") from error
    if not isinstance(decorated, Task):
        raise ValueError(f"Expected {path!r} to point to a Task instance.")
    return replace(decorated, **options)


def copy_task(task: _T, **changes: Any) -> _T:
    """Copy a task with different options. They are not validated, since they may come from other code or settings."""
    task_class: Any = type(task)
    copy: _T = object.__new__(task_class)
    for name in _field_names(task_class):
        object.__setattr__(copy, name, changes[name] if name in changes else getattr(task, name))
    return copy


@cache
def _field_names(task_class: Any) -> list[str]:
    return [task_field.name for task_field in fields(task_class)]


@dataclass(frozen=True, slots=True)
class Call(Generic[R]):
    """A task together with the arguments to enqueue it with. `Task.bind()` creates it."""

    task: DjangoTask
    args: tuple[Any, ...] = ()
    kwargs: Mapping[str, Any] = field(default_factory=dict)
    # For Dhara's own tasks: text that is stored beside the arguments and never shown; see `encoding/private.py`.
    private: str = field(default="", repr=False, kw_only=True)
    # The context that `bind()` has kept, if that has created this call; see `hooks.capture()`.
    _bound_in: str | None = field(default=None, repr=False, compare=False, kw_only=True)

    def __repr__(self) -> str:
        from django_dhara.tasks.sensitive import hide_secrets

        shown = hide_secrets(self.task, {"args": [*map(to_plain, self.args)], "kwargs": to_plain({**self.kwargs})})
        return f"Call(task={self.task!r}, args={tuple(shown['args'])!r}, kwargs={shown['kwargs']!r})"


@overload
def task(function: Callable[P, Coroutine[Any, Any, R]], /) -> Task[P, R]: ...
@overload
def task(function: Callable[P, R], /) -> Task[P, R]: ...
@overload
def task(*, takes_context: Literal[False] = False, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
@overload
def task(*, takes_context: Literal[True], **options: Unpack[TaskOptions]) -> ContextTaskDecorator: ...
@overload
def task(*, takes_context: bool, **options: Unpack[TaskOptions]) -> Callable[[Callable[..., Any]], Task]: ...


@celery_hints.reject_celery_options
def task(
    function: Callable[..., Any] | None = None,
    /,
    *,
    priority: int = 0,
    queue_name: str = "default",
    backend: str = "default",
    takes_context: bool = False,
    max_attempts: int | None = None,
    backoff: Backoff | float | timedelta | None = None,
    timeout: float | timedelta | None = None,
    soft_timeout: float | timedelta | None = None,
    max_lost: int | None = None,
    name: str | None = None,
    aliases: Sequence[str] = (),
    atomic: bool = False,
    also_writes_to: Sequence[str] = (),
    schedule: Times | Sequence[Times] = (),
    unique: Unique | None = None,
    collect: Collect | None = None,
    limits: AnyLimit | Sequence[AnyLimit] = (),
    keep: float | timedelta | None = None,
    erase: bool = False,
) -> Task | Callable[[Callable[..., Any]], Task]:
    """Turn a module-level function into a task. It works with any supported Django version and tasks backend.

    Args:
        priority: -100 to 100; tasks with a higher priority run first.
        backend: an alias in TASKS.
        takes_context: pass a `Context` as the function's first parameter, which must be called `context`.
        name: the name to store in rows instead of the dotted path, so that the function can be moved or renamed.
        aliases: earlier names or paths, which waiting tasks may still have.
        max_attempts, max_lost, atomic, also_writes_to: see `Task`.
        backoff: the wait before each retry, as seconds or a timedelta, or a policy from `retry`.
        timeout, soft_timeout: seconds or a timedelta; see `Task`.
        schedule: a recurring schedule: `cron("0 3 * * *")`, `every(minutes=5)`, or a list of them. A plain
            cron line, seconds or a timedelta also work.
        unique: such as `Unique("product_id")`. If an equal task is already waiting, no new one is added.
        collect: such as `Collect("ids")`, which lets `collect()` join the lists of many calls into one task.
        limits: `Limit(5)`, `Rate(10, seconds=1, per="account_id")`, or a list of them.
        keep: how long to keep the task once it has COMPLETED, as seconds or a timedelta, instead of
            RETAIN_COMPLETED_SECONDS. It may be 0. It can extend the retention of a DEAD or CANCELED task, or of a task
            with an idempotency key, but never shortens it.
        erase: erase the arguments and the result once the task has COMPLETED and no other task needs them.

    Raises:
        InvalidTask: (Django's) an option or the function is not valid.
    """

    # `Task` converts these to the types of its fields, as it does for Django's own `@task`.
    converted: dict[str, Any] = {
        "backoff": backoff,
        "timeout": timeout,
        "soft_timeout": soft_timeout,
        "schedule": schedule,
        "limits": limits,
        "keep": keep,
    }

    def decorate(func: Callable[..., Any]) -> Task:
        return Task(
            func=func,
            priority=priority,
            backend=backend,
            queue_name=queue_name,
            run_after=None,
            takes_context=takes_context,
            max_attempts=max_attempts,
            max_lost=max_lost,
            stored_name=name,
            aliases=(aliases,) if isinstance(aliases, str) else aliases,
            atomic=atomic,
            also_writes_to=also_writes_to,
            erase=erase,
            unique=unique,
            collection=collect,
            _is_lenient=False,
            **converted,
        )

    return decorate if function is None else decorate(function)


def _clean_schedules(task: Task) -> tuple[Recurrence, ...]:
    from django_dhara.tasks.recurrence import to_recurrences  # a site without schedules does not need it

    try:
        schedules = to_recurrences(task.schedule)  # Django's own `@task` passes the value on unchecked
    except ScheduleError as error:
        raise InvalidTask(f"{task.module_path}: {error}") from None
    for schedule in schedules:
        # Skip the value checks, which may import modules, because the task's module is still being imported.
        bind_arguments(task, tuple(schedule.args), schedule.kwargs, values=False)
        encode_call(task, schedule.args, schedule.kwargs, max_bytes=MAX_SCHEDULED_BYTES)
    names = [schedule.name for schedule in schedules]
    if len(schedules) > 1 and ("" in names or len({*names}) < len(names)):
        raise InvalidTask(
            f"{task.module_path} has several schedules: give each one a different name with cron(..., name=...)."
        )
    return schedules


def _clean_limits(task: Task) -> TaskLimits:
    from django_dhara.tasks.limits import of_task  # a site without limits does not need it

    try:
        return of_task(task, task.limits)
    except ValueError as error:
        raise InvalidTask(f"{task.module_path}: {error}") from None
