"""Defines `Task`, which holds a task's options as attributes, and `Context`, the class of `Task.request`."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any

from django.core.exceptions import ImproperlyConfigured
from django.db import transaction

from django_dhara import tasks
from django_dhara.contrib.celery import (
    _loading,
    _native,
    _notes,
    _order,
    _retries,
    _running,
    _sending,
    _state,
    _tenants,
    _values,
    result,
    states,
)
from django_dhara.contrib.celery._batch import batchable
from django_dhara.contrib.celery._options import get_setting
from django_dhara.contrib.celery._request import Context
from django_dhara.contrib.celery._unmapped import map_keywords, missing_attribute, unsupported_stub, warn
from django_dhara.contrib.celery.canvas import Signature, chain, chunks, xmap, xstarmap
from django_dhara.contrib.celery.exceptions import Ignore, MaxRetriesExceededError, NotSupported, Retry

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app import Celery
    from django_dhara.run.context import Context as RunContext

__all__ = ["Context", "Task"]

Args = Sequence[Any] | None
Kwargs = Mapping[str, Any] | None


class _AppProperty(property):
    """A property that returns the task's app. It also works on the class, so that class methods can use it."""

    def __get__(self, task: Any, owner: Any = None) -> Celery:  # type: ignore[override]  # also works on the class
        return (owner if task is None else task)._app or _state.get_current_app()  # noqa: SLF001

    def __set__(self, task: Task, app: Celery) -> None:
        vars(task)["_app"] = app


class _Default:
    """The default of an option, which a task takes from its app. On the class, the option has a fixed value."""

    def __init__(self, read: Callable[[Task], Any], fixed: Any) -> None:
        self._read, self._fixed = read, fixed

    def __get__(self, task: Task | None, owner: Any = None) -> Any:
        return self._fixed if task is None or task.is_foreign or (value := self._read(task)) is None else value


def _from_app(read: Callable[[Any], Any], *, fixed: Any = None) -> Any:
    return _Default(read, fixed)


class Task:
    """A task with Celery's API. All runs in a process share one instance. Options set to None use the app's setting."""

    MaxRetriesExceededError = MaxRetriesExceededError
    AsyncResult = result.AsyncResult

    name: str = ""
    queue: Any = None
    priority: int | None = _from_app(lambda task: task.app.conf.task_default_priority)
    expires: float | datetime | None = None
    time_limit: float | None = _from_app(lambda task: get_setting(task, "time_limit"))
    soft_time_limit: float | None = _from_app(lambda task: get_setting(task, "soft_time_limit"))
    #: If True, the task runs again when its worker is lost.
    acks_late: bool | None = _from_app(lambda task: bool(get_setting(task, "acks_late")))
    #: If True together with `acks_late`, the task also runs again when only its child process crashes.
    reject_on_worker_lost: bool | None = _from_app(lambda task: get_setting(task, "reject_on_worker_lost"))
    #: Whether to check the arguments against the function's signature before enqueuing.
    typing: bool | None = _from_app(lambda task: task.app.strict_typing)
    #: The maximum number of runs after the first one, or None for no limit.
    max_retries: int | None = 3
    default_retry_delay: float = 180
    autoretry_for: Sequence[type[BaseException]] = ()
    dont_autoretry_for: Sequence[type[BaseException]] = ()
    retry_kwargs: Kwargs = None
    retry_backoff: float = False
    retry_backoff_max: int = 600
    retry_jitter: bool = True
    #: Further options for `django_dhara.task`, such as `limits`, `unique` and `aliases`.
    dhara: Kwargs = None

    # These options are only accepted for compatibility: results and start times are always stored.
    ignore_result: bool = _from_app(lambda task: task.app.conf.task_ignore_result, fixed=False)
    track_started: bool = _from_app(lambda task: task.app.conf.task_track_started, fixed=False)
    #: If False, `AsyncResult.children` does not list the tasks that this task starts.
    trail = True
    #: Expected errors. They make the task DEAD, but are neither reported nor counted among the dead letters.
    throws: Sequence[type[BaseException]] = ()
    #: A rate such as "10/m". The limit is shared by all workers.
    rate_limit: str | float | None = _from_app(lambda task: task.app.conf.task_default_rate_limit)
    # This option has no effect. A system check suggests an alternative.
    serializer: str | None = _from_app(lambda task: task.app.conf.task_serializer)

    #: True if this object is a placeholder that `send_task` created from a task name. Placeholders represent tasks that
    #: belong to another project or are not Celery tasks.
    is_foreign = False
    _app: Celery | None = None
    #: The decorated function. Class-based tasks do not have this attribute.
    __wrapped__: Callable[..., Any]

    # These need explicit stubs. Celery defines them as class methods, and `__getattr__` only handles lookups on
    # instances.
    add_around, annotate, bind = unsupported_stub("add_around"), unsupported_stub("annotate"), unsupported_stub("bind")
    __getattr__ = missing_attribute

    def __class_getitem__(cls, types: Any) -> type[Task]:
        return cls

    def __repr__(self) -> str:
        return f"<@task: {self.name}>"

    def __reduce__(self) -> tuple[Any, ...]:
        return _loading.task_named, (self.name,)

    @property
    def __name__(self) -> str:
        return str(type(self).__name__)

    app = _AppProperty()

    @classmethod
    def _get_app(cls) -> Celery:
        """Return the app. This method is private in Celery, but third-party task classes call it."""
        return cls.app

    @property
    def native(self) -> tasks.Task:
        """The underlying django_dhara task, for use with `@on`, `schedules.set()` and test assertions."""
        return _native.get_native_task(self)

    def run_in_worker(self, context: RunContext, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:
        """Run the task in a worker. The `native` task's function calls this method."""
        return _running.in_worker(self, context, args, kwargs)

    def run(self, *args: Any, **kwargs: Any) -> Any:
        """The body of the task."""
        raise NotImplementedError(
            f"The task {self.name or self.__name__} does not define a run() method in this project."
        )

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if not self.request.called_directly:
            return _running.call_in_run(self, args, kwargs)
        self.push_request(args=args, kwargs=kwargs)
        try:
            return self.run(*args, **kwargs)
        finally:
            self.pop_request()

    # ------------------------------------------------------------------------------------------------------ for callers

    def delay(self, /, *args: Any, **kwargs: Any) -> result.AsyncResult:
        return self.apply_async(args, kwargs)

    @batchable
    def apply_async(  # noqa: PLR0917 - same parameters as in Celery
        self,
        args: Args = None,
        kwargs: Kwargs = None,
        task_id: str | None = None,
        producer: None = None,
        link: Any = None,
        link_error: Any = None,
        shadow: str | None = None,
        **options: Any,
    ) -> result.AsyncResult:
        """Enqueue a call in the caller's transaction, or run it now if tasks are eager.

        Args:
            options: countdown, eta, expires, queue, priority, headers, time_limit and soft_time_limit.

        Raises:
            TypeError: the arguments do not match the function's signature, or cannot be stored.
            NotSupported: an option has no equivalent in django_dhara.
        """
        options |= {"task_id": task_id, "link": link, "link_error": link_error, "shadow": shadow}
        if self.is_foreign or not self.app.conf.task_always_eager:
            return self.app.send_task(self.name, args, kwargs, task_type=self, **options)
        return self.apply(*_sending.prepare_eager_arguments(self, args or (), kwargs or {}, options), **options)

    def delay_on_commit(self, /, *args: Any, **kwargs: Any) -> None:
        """Enqueue the task after the transaction commits.

        Prefer `delay()`, which enqueues the task inside the transaction and therefore cannot lose it.
        """
        transaction.on_commit(partial(self.delay, *args, **kwargs))

    def apply_async_on_commit(self, *args: Any, **options: Any) -> None:
        transaction.on_commit(partial(self.apply_async, *args, **options))

    def apply(self, args: Args = None, kwargs: Kwargs = None, **options: Any) -> result.EagerResult:
        """Run the task now, with hooks, signals and immediate retries.

        An exception is stored in the result, unless `throw` is true.
        """
        return _running.run_eagerly(self, args or (), kwargs or {}, options)

    def signature(self, args: Args = None, *more: Any, **options: Any) -> Signature:
        return Signature(self, args, *more, **options)

    subtask = signature

    def s(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return a signature. In a chain, the task also receives the previous step's result as its first argument."""
        return self.signature(args, kwargs)

    def si(self, /, *args: Any, **kwargs: Any) -> Signature:
        """Return an immutable signature. The task receives only these arguments, and not the previous step's result."""
        return self.signature(args, kwargs, immutable=True)

    def map(self, it: Iterable[Any]) -> Signature:
        """Return the signature of a single task that calls this function with each item."""
        return xmap(self.s(), it)

    def starmap(self, it: Iterable[Any]) -> Signature:
        """Like `map`, but each item is a list of arguments."""
        return xstarmap(self.s(), it)

    def chunks(self, it: Iterable[Any], n: int) -> Signature:
        """Like `starmap`, but as a group of tasks with `n` items each."""
        return chunks(self.s(), it, n)

    # ------------------------------------------------------------------------------------------------- for the function

    @property
    def request(self) -> Context:
        """The current request in this thread. Outside a run, this is a default request that tests may modify."""
        current_request = next((request for task, request in reversed(_state.calls.get()) if task is self), None)
        return current_request if current_request is not None else vars(self).setdefault("_default_request", Context())

    @property
    def _old_schema(self) -> Any:
        """tenant-schemas-celery keeps here the schema to go back to after a run. Threads must not share it."""
        return self.request.old_schema  # type: ignore[attr-defined]  # the library expects an AttributeError

    @_old_schema.setter
    def _old_schema(self, schema: Any) -> None:
        self.request.update(old_schema=schema)

    def push_request(self, *values: Any, **named: Any) -> None:
        request = Context(vars(self.request) | dict(*values, **named))
        _state.calls.set((*_state.calls.get(), (self, request)))

    def pop_request(self) -> None:
        calls = _state.calls.get()
        last_call = next((call for call in reversed(calls) if call[0] is self), None)
        _state.calls.set(tuple(call for call in calls if call is not last_call))

    def retry(  # noqa: PLR0917 - same parameters as in Celery
        self,
        args: Args = None,
        kwargs: Kwargs = None,
        exc: BaseException | None = None,
        throw: bool = True,
        eta: datetime | None = None,
        countdown: float | None = None,
        max_retries: int | None = None,
        **options: Any,
    ) -> Retry:
        """End this run by raising `Retry`, and schedule the task to run again.

        With `throw=False`, the exception is returned instead, and each call schedules one more run.

        Raises:
            BaseException: `exc`, if no retries are left or the task was called directly.
            MaxRetriesExceededError: no retries are left, and `exc` was not passed.
        """
        request = self.request
        args, kwargs = _retries.snapshot(_retries.merge_arguments(self, args, kwargs))
        _retries.check_allowed(self, exc, max_retries, args, kwargs)
        if options.get("link") or options.get("link_error"):
            warn(f"A retry of {self.name} ignores `link` and `link_error`. Pass them when you first call the task.")
        next_call = self.signature(args, kwargs, _retries.snapshot(options))
        when = countdown or eta or (self.default_retry_delay if countdown is None else countdown)
        retry = Retry(exc=exc, when=when, is_eager=request.is_eager, sig=next_call)
        _retries.record_retry(request, retry)
        if request.dhara is not None:
            request.captured_contexts[id(retry)] = _tenants.capture_context()
        if throw:
            raise retry
        return retry

    def replace(self, sig: Signature) -> Any:
        """End this run and replace the task with `sig`. The result of `sig` becomes this task's result."""
        if type(sig) is chain and not sig.tasks:
            raise ImproperlyConfigured(
                f"Cannot replace a task with an empty chain. Return a value from {self.name} instead."
            )
        return self.on_replace(sig)

    def on_replace(self, sig: Signature) -> Any:
        """Replace the task with `sig`. A task class can override this method to modify the signature first."""
        if self.request.is_eager:
            return sig.apply().get()
        if self.request.dhara is None:
            sig.delay()
        else:
            # Don't enqueue the replacement until the run has ended. If it were enqueued here, raising `Ignore` would
            # roll it back along with any open transaction.
            self.request.replaced_by = sig
            self.request.captured_contexts[id(sig)] = _tenants.capture_context()
        raise Ignore(f"Replaced by {sig!r}.")

    @map_keywords(request=None, traceback=None)
    def update_state(self, task_id: str | None = None, state: str | None = None, meta: Any = None) -> None:
        """Report progress. Until the run ends, `AsyncResult.state` is `state` and `AsyncResult.info` is `meta`.

        If the function then raises `Ignore`, the reported state is kept.

        Raises:
            NotSupported: `state` is a final state, or `task_id` names another task.
        """
        request = self.request
        if task_id is not None and _state.get_worker_task() is None:  # a thread that the function has started
            request = _state.running.get(task_id, request)
        if state in states.READY_STATES or task_id not in (None, request.id):
            raise NotSupported(
                f"{self.name} called update_state(state={state!r}), but a task can only report its own progress. "
                "To end the task, return a value or raise an exception. Store permanent state in a model."
            )
        if request.dhara is not None:
            progress = {"state": state, "meta": _values.encode(meta, "meta"), "attempt": request.dhara.attempt}
            order = _order.build_note(progress["meta"])
            _notes.replace_progress(request.dhara, progress | {"order": order} if order else progress)

    # ------------------------------------------------------------------------------------------------------------ hooks

    @classmethod
    def on_bound(cls, app: Celery) -> None:
        """Called when the task is registered."""

    def before_start(self, task_id: str, args: Any, kwargs: Any) -> None:
        """Called before each run. An exception raised here is handled as if the task's function had raised it."""

    def on_success(self, retval: Any, task_id: str, args: Any, kwargs: Any) -> None:
        """Called when the function has returned."""

    def on_retry(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """Called when the function has requested a retry."""

    def on_failure(self, exc: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """Called when the function has raised an exception and will not be retried."""

    def after_return(self, status: str, retval: Any, task_id: str, args: Any, kwargs: Any, einfo: Any) -> None:
        """Called after `on_success` or `on_failure`."""
