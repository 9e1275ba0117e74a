"""The `Celery` app class, which holds settings and creates tasks, and the `shared_task` decorator."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime, tzinfo
from functools import cached_property, partial
from pkgutil import resolve_name
from socket import gethostname
from threading import get_ident
from types import SimpleNamespace
from typing import Any, overload

from django.apps import apps

from django_dhara.compat import is_callable
from django_dhara.contrib.celery import _links, _loading, _locks, _lookup, _retries, _state, canvas, result
from django_dhara.contrib.celery._batch import batchable
from django_dhara.contrib.celery._unmapped import missing_attribute
from django_dhara.contrib.celery.app.control import Control
from django_dhara.contrib.celery.app.settings import Settings
from django_dhara.contrib.celery.app.task import Task as BaseTask
from django_dhara.contrib.celery.canvas import _maps
from django_dhara.contrib.celery.signals import Signal
from django_dhara.tasks import registry
from django_dhara.tasks.discovery import import_root
from django_dhara.tasks.recurrence import get_time_zone

Packages = Iterable[str] | Callable[[], Iterable[str]] | None
_BUILT_IN = {
    _links.ERRBACK: _links.relay_failure,
    "celery.map": _maps.call_each,
    "celery.starmap": _maps.call_each_unpacked,
}


class Celery:
    """A Celery app. It does not read settings or import task modules until it is first used.

    Args:
        task_cls: the base class for the app's tasks, or its dotted path.
        settings: Celery settings, such as `include`, which lists the modules that define tasks.
    """

    AsyncResult = result.AsyncResult
    GroupResult = result.GroupResult
    ResultSet = result.ResultSet
    signature = staticmethod(canvas.signature)
    task_cls: Any = BaseTask
    #: True for the default app that is created when the project has none.
    is_implicit = False

    __getattr__ = missing_attribute

    def __init__(
        self,
        main: str | None = None,
        *,
        task_cls: Any = None,
        set_as_current: bool = True,
        config_source: Any = None,
        namespace: str | None = None,
        strict_typing: bool = True,
        **settings: Any,
    ) -> None:
        self.main, self.task_cls, self.strict_typing = main, task_cls or self.task_cls, strict_typing
        self.conf, self.control = Settings(), Control(self)
        #: The prefix of the app's settings. django-celery-beat uses it to find the default time zone of a crontab.
        self.namespace = namespace
        self.conf.read_from(config_source or os.environ.get("CELERY_CONFIG_MODULE") or {}, namespace)
        setting_names = {"broker": "broker_url", "backend": "result_backend"}
        self.conf.update(
            {setting_names.get(name, name): value for name, value in settings.items() if value is not None}
        )
        self.steps: defaultdict[str, set[type]] = defaultdict(set)
        self.on_configure = getattr(self, "on_configure", None) or Signal("on_configure")
        self.on_after_configure, self.on_after_finalize = Signal("on_after_configure"), Signal("on_after_finalize")
        self.loader = SimpleNamespace(import_default_modules=self.import_modules, import_task_module=import_root)
        self.finalized = False
        #: The beat entries that were added with `add_periodic_task`.
        self.periodic_tasks: dict[str, dict[str, Any]] = {}
        self._autodiscover_requests: list[tuple[Packages, str | None]] = []
        _state.declared.apps.append(self)
        if set_as_current:
            self.set_current()

    def __class_getitem__(cls, types: Any) -> type[Celery]:
        return cls

    def __repr__(self) -> str:
        return f"<Celery {self.main} on django_dhara>"

    def set_current(self) -> None:
        _state.declared.current = self

    set_default = set_current

    def config_from_object(
        self, obj: Any, silent: bool = False, force: bool = False, namespace: str | None = None
    ) -> None:
        """Read settings lazily from an object or its import path, such as "django.conf:settings"."""
        self.namespace = namespace or self.namespace
        self.conf.read_from(obj, namespace)

    def autodiscover_tasks(
        self, packages: Packages = None, related_name: str | None = "tasks", force: bool = False
    ) -> None:
        """Lazily import the module `related_name` from each package (by default, from each installed app)."""
        self._autodiscover_requests.append((packages, related_name))
        _state.declared.changes += 1
        if force:
            self.import_modules()

    def import_modules(self) -> None:
        """Import the modules that define tasks."""
        for names in (self.conf.imports, self.conf.include):
            for name in [names] if isinstance(names, str) else names:
                import_root(name)
        for packages, module in self._autodiscover_requests:
            package_names = packages() if callable(packages) else packages
            for package in package_names or [config.name for config in apps.get_app_configs()]:
                _import_if_present(f"{package}.{module}" if module else package)

    def finalize(self, auto: bool = False) -> None:
        """Send the app's configuration signals, unless they were already sent. Receivers often add periodic tasks."""
        if not self.finalized:
            self.finalized = True
            self.on_configure() if callable(self.on_configure) else self.on_configure.send(self)
            self.on_after_configure.send(self, source=self.conf)
            self.on_after_finalize.send(self)

    @cached_property
    def Task(self) -> type[BaseTask]:  # noqa: N802 - Celery's name
        """The base class for tasks that do not pass `base=`."""
        task_class: type[BaseTask] = resolve_name(self.task_cls) if isinstance(self.task_cls, str) else self.task_cls
        return task_class

    @property
    def tasks(self) -> _state.Tasks:
        """The tasks that have been imported so far, keyed by name."""
        return _state.declared.tasks

    @property
    def current_task(self) -> BaseTask | None:
        return _state.get_current_task()

    @property
    def current_worker_task(self) -> BaseTask | None:
        return _state.get_worker_task()

    @property
    def timezone(self) -> tzinfo:
        """The app's time zone. It falls back to TIME_ZONE only if the app is configured from Django's settings."""
        return get_time_zone(str(self.conf.timezone or "UTC"))

    @property
    def oid(self) -> str:
        """An identifier for this thread that is unique across machines."""
        return f"{gethostname()}-{os.getpid()}-{get_ident()}"

    def now(self) -> datetime:
        return datetime.now(self.timezone)

    @overload
    def task(self, function: Callable[..., Any], /, **options: Any) -> Any: ...
    @overload
    def task(self, /, **options: Any) -> Callable[[Callable[..., Any]], Any]: ...

    def task(self, function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
        """Turn a function into a task. All options except `base` and `bind` become task attributes; see `Task`."""
        if function is None:
            return partial(self.task, **options)
        return _create_task(self, function, **{"_app": self, **options})

    def gen_task_name(self, name: str, module: str) -> str:
        return f"{module}.{name}"

    def register_task(self, task: BaseTask | type[BaseTask], **options: Any) -> BaseTask:
        """Register a class-based task, which defines a `run` method."""
        instance = task() if isinstance(task, type) else task
        vars(instance).update(options)
        instance.name = instance.name or self.gen_task_name(instance.__name__, instance.__module__)
        if instance.autoretry_for and "run" not in vars(instance):
            vars(instance)["run"] = _retries.wrap_with_autoretry(instance)
        _locks.install_lock_guard(instance)
        self.tasks[instance.name] = instance
        instance.on_bound(self)
        return instance

    def built_in_task(self, name: str) -> BaseTask:
        """Return a built-in task such as `celery.map`.

        The task inherits from the app's task class, because that class may contain setup code that every run needs. It
        does not inherit that class's queue, rate limit, expiry or `dhara` options.
        """
        built_in, backend = _state.declared.built_in, _lookup.get_backend()
        if name not in built_in:
            # Every call passes its own queue, so this default does not matter, as long as it is a valid queue name.
            queues = backend.queues or {queue for alias, queue, _ in registry.loaded() if alias == backend.alias}
            options = {"queue": min(queues or ["default"]), "rate_limit": 0, "expires": None, "dhara": None}
            built_in[name] = _build_task_class(
                _BUILT_IN[name], self.Task, name, bind=name == _links.ERRBACK, options=options
            )()
        return built_in[name]

    def foreign_task(self, name: str) -> BaseTask:
        """Return a placeholder for a task that this project does not define. It can be enqueued, but not run."""
        task: BaseTask = type("Foreign", (BaseTask,), {"name": name, "is_foreign": True})()
        return task

    @batchable
    def send_task(
        self, name: str, args: Sequence[Any] | None = None, kwargs: Mapping[str, Any] | None = None, **options: Any
    ) -> result.AsyncResult:
        """Enqueue a task by name, even in eager mode. Only a worker that defines the task can run it.

        `Task.apply_async` also calls this method, so a subclass can add options or headers to all calls.
        """
        task = options.pop("task_type", None)
        if task is None or task.name != name:
            task = _loading.task_named(name)
        return _links.send(task, args or (), kwargs or {}, options | {"task_id": options.get("task_id") or None})

    def add_periodic_task(
        self,
        schedule: Any,
        sig: canvas.Signature,
        args: Any = (),
        kwargs: Any = (),
        name: str | None = None,
        **options: Any,
    ) -> str:
        """Add a periodic task, equivalent to an entry in `beat_schedule`, and return its name."""
        call = canvas.signature(sig).clone(args, dict(kwargs), **options)
        name = name or repr(call)
        entry = {key: call[key] for key in ("task", "args", "kwargs", "options")}
        self.periodic_tasks[name] = {"schedule": schedule, **entry}
        _state.declared.changes += 1
        return name


def app_or_default(app: Celery | None = None) -> Celery:
    return _state.get_current_app() if app is None else app


@overload
def shared_task(function: Callable[..., Any], /, **options: Any) -> Any: ...
@overload
def shared_task(**options: Any) -> Callable[[Callable[..., Any]], Any]: ...


def shared_task(function: Callable[..., Any] | None = None, /, **options: Any) -> Any:
    """Like `Celery.task`, but the task belongs to whichever app is current when it is used."""
    if function is None:
        return partial(shared_task, **options)
    return _create_task(_state.get_current_app(), function, **options)


def _create_task(
    app: Celery, function: Any, /, *, name: str | None = None, base: Any = None, bind: bool = False, **options: Any
) -> BaseTask:
    if not is_callable(function):
        raise TypeError(
            f"The task decorator expects a function, not {function!r}. "
            "Pass options as keyword arguments, such as name=..."
        )
    name = name or app.gen_task_name(function.__name__, function.__module__)
    if existing_task := app.tasks.get(name):  # as in Celery, the first registration wins
        if (existing_task.__module__, existing_task.__name__) != (function.__module__, function.__name__):
            _state.declared.shadowed[f"{function.__module__}.{function.__name__}"] = name
        return existing_task
    base = base or app.Task
    if not (isinstance(base, type) and issubclass(base, BaseTask)):
        raise TypeError(
            f"The base class of {name} must inherit from django_dhara.contrib.celery.Task, but {base!r} does not. "
            "Change its import. If it belongs to a library, such as celery-once, call stand_in_for_celery() at the top "
            "of the project's __init__.py, or replace its lock with dhara={'limits': Limit(1, per=...)}."
        )
    task = _build_task_class(function, base, name, bind=bind, options=options)()
    task.__qualname__ = function.__qualname__
    return app.register_task(task)


def _build_task_class(function: Any, base: type[BaseTask], name: str, *, bind: bool, options: Mapping[str, Any]) -> Any:
    run = function if bind else staticmethod(function)
    attributes = {"__module__": function.__module__, "__doc__": function.__doc__, "__wrapped__": run}
    return type(function.__name__, (base,), {"name": name, "run": run, **attributes, **options})


def _import_if_present(name: str) -> None:
    try:
        import_root(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise
