"""The registry of tasks. A worker calls only registered functions, no matter which path is stored in a row."""

from __future__ import annotations

import json
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from importlib import import_module
from inspect import iscoroutinefunction
from threading import RLock
from traceback import walk_tb
from typing import TYPE_CHECKING, Any

from django_dhara.compat import DjangoTask, InvalidTask
from django_dhara.errors import UnknownFunction
from django_dhara.tasks import discovery
from django_dhara.tasks.shards import can_store, expand

if TYPE_CHECKING:
    from django_dhara.tasks.definition import Task
    from django_dhara.tasks.limits import AnyLimit

_tasks: dict[str, DjangoTask] = {}
#: The paths of the registered tasks, split into `async def` functions and synchronous functions.
async_paths: set[str] = set()
plain_paths: set[str] = set()
#: Maps each (function, final state) to the tasks that `@on` enqueues when the function reaches that state; see
#: `topics.on`.
followers: dict[tuple[str, str], dict[str, Task]] = {}
#: The tasks that have limits, by path.
limited: dict[str, Task] = {}
#: The breakers among their limits, by name.
breakers: dict[str, AnyLimit] = {}
#: The `per` of each named limit, including the rates that no task declares.
key_names: dict[str, str] = {}
#: The paths of the tasks that only Dhara itself enqueues. The API and the admin do not offer them.
internal: set[str] = set()
#: Maps each alias to the task's current name.
_aliases: dict[str, str] = {}
#: Callbacks that register tasks after their modules have been imported. They run repeatedly, and must be idempotent.
loaders: list[Callable[[], None]] = []
_discovery = RLock()
_discovered = False
#: The error message, if a module that declares tasks could not be imported.
_import_error = ""


def register(task: Task) -> None:
    """Register a decorated task. A copy made by `using()` does not replace the registered task.

    Raises:
        InvalidTask: (Django's) another function has its name or one of its aliases.
    """
    path = task.module_path
    registered_task = _tasks.get(path)
    if registered_task is None or registered_task.func is not task.func:
        _check_names_are_free(task)
        discovery.record_setup()
        _remember(path, task)
        _aliases.update(dict.fromkeys(task.aliases, path))
        limited.pop(path, None)
        if task.limits:
            limited[path] = task
            breakers.update({limit.name: limit for limit in task.limits if limit.give_up_after})


def path_of(task: DjangoTask) -> str:
    """Return the dotted path of the task's function, even if the task has a custom name."""
    return f"{task.func.__module__}.{task.func.__qualname__}"


def names_of(task: DjangoTask) -> list[str]:
    """Return all names under which this task may be stored in the database."""
    return [task.module_path, *getattr(task, "aliases", ())]


def all_names(name: str) -> list[str]:
    """Return this name, and the other names of the function that has it."""
    task = find(name)
    return [*dict.fromkeys([name, *(names_of(task) if task else ())])]


def renames_as_json() -> str:
    """Return a JSON object that maps each alias to the function's current name."""
    return json.dumps(_aliases.copy()) if _aliases else "{}"


def _check_names_are_free(task: Task) -> None:
    for name in names_of(task):
        other = known(name)
        if other is not None and name in names_of(other) and path_of(other) != path_of(task):
            raise InvalidTask(
                f"{path_of(other)} and {path_of(task)} both have the name {name!r}. Rename one with `name=`."
            )


def _remember(path: str, task: DjangoTask) -> None:
    matching_paths, other_paths = (
        (async_paths, plain_paths) if iscoroutinefunction(task.func) else (plain_paths, async_paths)
    )
    matching_paths.update([path, *names_of(task)])
    other_paths.difference_update([path, *names_of(task)])
    _tasks[path] = task  # last, because another thread may run the task at once, and must know whether it is async


def paths() -> Iterator[str]:
    """Return the sorted paths of all tasks in this project."""
    discover()
    yield from sorted(_tasks)


def known(path: str) -> DjangoTask | None:
    """Return the task at `path` if its module is already imported, or None otherwise. Nothing is imported."""
    task = _tasks.get(path) or _tasks.get(_aliases.get(path, ""))
    return task and _get_module_level_task(task)


def _get_module_level_task(task: DjangoTask) -> DjangoTask:
    """Return the task that is currently bound to the function's name in its module.

    After `report = report.using(priority=5)`, this is the copy that `using()` returned.
    """
    attribute = getattr(sys.modules.get(task.func.__module__), task.func.__qualname__, None)
    return attribute if isinstance(attribute, DjangoTask) and attribute.func is task.func else task  # type: ignore[misc]


def queues(backend: str) -> set[str]:
    """Return the default queues of this backend's tasks.

    If a module cannot be imported, its queues are left out and no error is raised, so that an operator can still pause
    a queue while the code is broken.
    """
    return {task.queue_name for task in importable() if can_store(backend, task.backend)}


def importable() -> list[DjangoTask]:
    """Return all tasks, except those whose module cannot be imported. `import_error()` tells if any are missing."""
    try_discover()
    return [*map(_get_module_level_task, list(_tasks.values()))]


def find(path: str) -> DjangoTask | None:
    """Return the task at `path` if it is among the `importable()` tasks. The path itself is never imported."""
    if not _discovered:
        importable()
    return known(path)


def import_error() -> str:
    """Return why a module that declares tasks could not be imported, or an empty string."""
    return _import_error


def loaded() -> set[tuple[str, str, str]]:
    """Return (backend, default queue, path) for each task whose module is already imported. Imports nothing."""
    return {(alias, task.queue_name, path) for path, task in list(_tasks.items()) for alias in expand(task.backend)}


def with_schedules(backend: str) -> list[Any]:
    """Return this backend's tasks that have schedules, without importing anything."""
    scheduled_tasks = [task for task in list(_tasks.values()) if getattr(task, "schedule", None)]
    return [task for task in scheduled_tasks if can_store(backend, task.backend)]


def collects(backend: str) -> bool:
    """Return whether one of this backend's tasks has the option `collect`, without importing anything."""
    return any(getattr(task, "collection", None) and can_store(backend, task.backend) for task in list(_tasks.values()))


def imported(backend: str) -> list[str]:
    """Return the paths of this backend's tasks. Only modules that are already imported are considered."""
    return [path for path, task in list(_tasks.items()) if can_store(backend, task.backend)]


def aliases(backend: str) -> list[str]:
    """Return the aliases of this backend's tasks. Only modules that are already imported are considered."""
    own_paths = set(imported(backend))
    return [alias for alias, path in list(_aliases.items()) if path in own_paths]


def discover() -> None:
    """Import the modules that declare tasks, once per process."""
    global _discovered, _import_error
    with _discovery:
        if not _discovered:
            _discovered = True
            try:
                discovery.import_modules()
            except Exception as error:
                _import_error = f"{type(error).__name__}: {error}{describe_import_place(error)}"
                raise
    _load()


def describe_import_place(error: Exception) -> str:
    """Name the innermost module that was being imported, which may belong to a library."""
    frames = [(frame, line) for frame, line in walk_tb(error.__traceback__) if frame.f_locals is frame.f_globals]
    return "".join(f" (in {frame.f_globals.get('__name__')}, line {line})" for frame, line in frames[-1:])


def _load() -> None:
    for loader in loaders:
        loader()


def try_discover() -> None:
    """Like `discover()`, but ignore a module that cannot be imported."""
    with suppress(Exception):
        discover()


def discover_all() -> None:
    """Like `discover()`, but also raise if an earlier call failed to import a module.

    Raises:
        ImportError: a module that declares tasks could not be imported.
    """
    discover()
    if _import_error:
        raise ImportError(f"A module could not be imported, so some tasks are missing: {_import_error}")


def resolve(path: str) -> DjangoTask:
    """Return the task at `path`, such as "shop.tasks.send_receipt".

    Raises:
        UnknownFunction: the module or the name does not exist in this release, or is not a task.
        Exception: any other exception from the import of the module.
    """
    task = known(path)
    if task is None:
        discover()
        task = known(path) or _imported(path)
    return task


def try_resolve(path: str) -> Any:
    """Return the task function with this dotted path, or None if this process cannot import it."""
    with suppress(Exception):  # importing a project module can raise anything
        return resolve(path)
    return None


def is_reachable(path: str) -> bool:
    """Whether another process can import this path. False for lambdas and for functions in `__main__`."""
    module_name, _, _ = path.rpartition(".")
    return module_name not in ("", "__main__") and all(part.isidentifier() for part in path.split("."))


def _imported(path: str) -> DjangoTask:
    module_name, _, name = path.rpartition(".")
    if not is_reachable(path):
        raise UnknownFunction(f"{path!r} is not the dotted path of a function.")
    try:
        module = import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is None or not f"{module_name}.".startswith(f"{error.name}."):
            raise  # the module exists, but something that it imports does not
        raise UnknownFunction(f"{path}: there is no module {error.name!r} in this process.") from None
    _load()
    if (task := known(path)) is not None:
        return task
    attribute = getattr(module, name, None)
    if not isinstance(attribute, DjangoTask):  # type: ignore[misc]  # a plain class at run time
        raise UnknownFunction(f"{path}: {module_name} has no task {name!r} in this process.")
    _remember(path, attribute)
    return attribute
