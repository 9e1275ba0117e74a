"""The apps and tasks of this process, and which of them are current."""

from __future__ import annotations

from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Never

from django_dhara.contrib.celery.exceptions import NotRegistered

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app import Celery
    from django_dhara.contrib.celery.app.task import Context, Task
    from django_dhara.schedules.options import Recurrence


class Tasks(dict[str, "Task"]):
    """Tasks by name."""

    def __missing__(self, name: str) -> Never:
        raise NotRegistered(f"No Celery task is called {name}. Name its module in CELERY_IMPORTS.")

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
    #: Maps each extra name under which the project registered a task to the task's real name.
    aliases: dict[str, str] = field(default_factory=dict)
    #: Maps the path of each function whose task name was already taken to that name.
    shadowed: dict[str, str] = field(default_factory=dict)
    #: The entries of `beat_schedule`, by the name of their task.
    schedules: dict[str, list[Recurrence]] = field(default_factory=dict)
    #: The number of changes to tasks and settings, and how many of them the registry has seen.
    changes: int = 0
    loaded: int = 0


declared = Declarations()
#: The `Celery` class. The package sets it, because importing it here would be circular.
app_class: Any = None
#: The tasks that are being called in this thread, the innermost last.
calls: ContextVar[tuple[tuple[Task, Context], ...]] = ContextVar("dhara_celery_calls", default=())


def get_current_app() -> Celery:
    """The most recently created app. If the project has none, a default app reads the `CELERY_*` settings."""
    if declared.current is None:
        declared.current = app_class("default", config_source="django.conf:settings", namespace="CELERY")
        declared.current.is_implicit = True
    return declared.current


def get_current_task() -> Task | None:
    return next((task for task, _ in reversed(calls.get())), None)


def apps() -> list[Celery]:
    """The apps whose settings apply."""
    return [app for app in declared.apps if not app.is_implicit] or [get_current_app()]


class Proxy:
    """Forwards to the object that `find()` returns, calling it again on each access."""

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
