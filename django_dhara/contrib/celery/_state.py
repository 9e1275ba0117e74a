"""Tracks the Celery apps and tasks declared in this process, and the current app and task."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Never

from django_dhara.contrib.celery.exceptions import NotRegistered

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app import Celery
    from django_dhara.contrib.celery.app.task import Context, Task
    from django_dhara.tasks.recurrence import Recurrence


class Tasks(dict[str, "Task"]):
    """A registry that maps task names to tasks."""

    def __missing__(self, name: str) -> Never:
        raise NotRegistered(f"There is no Celery task named {name}. Add its module to CELERY_IMPORTS.")

    def __setitem__(self, name: str, task: Task) -> None:
        super().__setitem__(name, task)
        if name != task.name:
            declared.aliases[name] = task.name
        declared.changes += 1

    def register(self, task: Task | type[Task]) -> None:
        get_current_app().register_task(task)

    def unregister(self, task: Task | str) -> None:
        del self[task if isinstance(task, str) else task.name]


@dataclass(slots=True)
class Declarations:
    """The project's apps and tasks. All apps share one set of tasks, since a row stores only the task's name."""

    apps: list[Celery] = field(default_factory=list)
    current: Celery | None = None
    tasks: Tasks = field(default_factory=Tasks)
    #: This package's built-in tasks, created on first use.
    built_in: dict[str, Task] = field(default_factory=dict)
    #: Maps each task alias to the task's real name.
    aliases: dict[str, str] = field(default_factory=dict)
    #: Functions that were not registered because their task name was already taken, as {function path: task name}.
    shadowed: dict[str, str] = field(default_factory=dict)
    #: The names of the receivers of `before_task_publish` that have changed a message; see `_publishing`.
    header_writers: set[str] = field(default_factory=set)
    #: The entries of `beat_schedule`, keyed by task name.
    schedules: dict[str, list[Recurrence]] = field(default_factory=dict)
    #: `changes` is incremented whenever a task or setting changes. `loaded` is the value that `changes` had when the
    #: tasks were last registered.
    changes: int = 0
    loaded: int = 0


declared = Declarations()
#: The `Celery` class. It is assigned from outside this module to avoid a circular import.
app_class: Any = None
#: The stack of (task, request) pairs for the calls in progress in this thread, with the innermost call last.
calls: ContextVar[tuple[tuple[Task, Context], ...]] = ContextVar("dhara_celery_calls", default=())
#: The requests that are running in this process, by their ids.
running: dict[str, Context] = {}
#: The settings that have been read within `cached_settings()`.
read_settings: ContextVar[dict[Any, Any] | None] = ContextVar("dhara_celery_settings", default=None)


@contextmanager
def cached_settings() -> Iterator[None]:
    """Read each setting from its source only once in this block. Every call of a task reads about twenty."""
    token = read_settings.set({})
    try:
        yield
    finally:
        read_settings.reset(token)


def get_current_app() -> Celery:
    """Return the current app, usually the last one created. If there is none, create one from `CELERY_*` settings."""
    if declared.current is None:
        declared.current = app_class("default", config_source="django.conf:settings", namespace="CELERY")
        declared.current.is_implicit = True
    return declared.current


def get_current_task() -> Task | None:
    return next((task for task, _ in reversed(calls.get())), None)


def get_worker_task() -> Task | None:
    """Return the running task, skipping tasks that were called as functions."""
    return next((task for task, _ in reversed(calls.get()) if not task.request.called_directly), None)


def apps() -> list[Celery]:
    """Return the apps that the project has created, or the default app if it has created none."""
    return [app for app in declared.apps if not app.is_implicit] or [get_current_app()]


class Proxy:
    """Forwards attribute access to the object that `find()` returns. `find()` is called again on each access."""

    _get_current_object: Callable[[], Any]

    def __init__(self, find: Callable[[], Any]) -> None:
        object.__setattr__(self, "_get_current_object", find)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._get_current_object(), name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self._get_current_object(), name, value)

    def __delattr__(self, name: str) -> None:
        delattr(self._get_current_object(), name)

    def __bool__(self) -> bool:
        return self._get_current_object() is not None

    def __repr__(self) -> str:
        return repr(self._get_current_object())


current_app: Any = Proxy(get_current_app)
current_task: Any = Proxy(get_current_task)
