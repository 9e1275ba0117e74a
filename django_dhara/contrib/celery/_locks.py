"""Takes and releases the locks of celery-once and celery-singleton where the libraries cannot do so themselves.

Both libraries acquire an external lock before enqueuing a task, and release it after the task has run. They assume that
an enqueued task always runs, as it does with a broker. In django_dhara, a task may never run, because the transaction
can be rolled back or the whole chain can be canceled. The task of a schedule, and a task that waits for others, take
their locks when they start.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from time import time
from typing import TYPE_CHECKING, Any, cast

from django import db

from django_dhara import signals
from django_dhara.contrib.celery import _arguments, _lookup, _metadata, _notes, _sending, _state, _tenants
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.errors import Cancel, DharaError
from django_dhara.states import EXPIRED

if TYPE_CHECKING:
    from django_dhara.contrib.celery._request import Context
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult

#: A temporary timeout for locks that normally never expire. It ensures that the lock is released if the process crashes
#: before its transaction commits.
UNCOMMITTED_SECONDS = 600


class _OnceLock:
    """A celery-once lock. It has a timeout, and does not record which task holds it."""

    key: str
    names_holder = False

    def __init__(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.backend, self.key = task.once_backend, task.get_key(args, kwargs)
        self.spans_run = not task.once.get("unlock_before_run")
        self.timeout = task.once.get("timeout", task.default_timeout)

    def take(self, task: Any, task_id: str) -> bool:
        try:
            self.backend.raise_or_lock(self.key, timeout=self.timeout)
        except Exception as error:
            if type(error).__name__ != "AlreadyQueued":
                raise
            return False
        return True

    def free(self, task_id: str | None) -> None:
        with suppress(FileNotFoundError):  # raised by the file backend if the lock was already released
            self.backend.clear_lock(self.key)

    def free_if_abandoned(self, finished_task: TaskResult | None = None) -> None:
        # Release the lock only if the task never started, has expired, or was cut off by a stopping worker. Otherwise
        # the library may already have released it, and a later call may hold it by now.
        if finished_task is None or self._may_have_timed_out(finished_task):
            return
        is_interrupted = any(
            each.exception_class_path.endswith(".TaskInterrupted") for each in finished_task.errors[-1:]
        )
        if finished_task.started_at is None or finished_task.reason == EXPIRED or (is_interrupted and self.spans_run):
            self.free(finished_task.id)

    def _may_have_timed_out(self, task: TaskResult) -> bool:
        taken_at = task.started_at if _needs_lock(_metadata.get_metadata(task)) else task.enqueued_at
        seconds = float(self.timeout or 0)  # without a timeout, the lock stays
        return taken_at is not None and 0 < seconds <= time() - taken_at.timestamp()

    def expire_unless_confirmed(self) -> None:
        pass

    def confirm(self, task_id: str) -> None:
        pass


class _SingletonLock:
    """A celery-singleton lock. Its value is the id of the task that holds it, and by default it never expires."""

    key: str
    names_holder = True

    def __init__(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.backend, self.key = task.singleton_backend, task.generate_lock(task.name, args, kwargs)
        expires = task.lock_expiry or task.singleton_config.lock_expiry
        self.redis = None if expires else getattr(self.backend, "redis", None)

    def take(self, task: Any, task_id: str) -> bool:
        is_taken = task.aquire_lock(self.key, task_id)  # the library's spelling
        return bool(is_taken or self.backend.get(self.key) == task_id)

    def free(self, task_id: str | None) -> None:
        if task_id is not None and self.backend.get(self.key) == task_id:
            self.backend.unlock(self.key)

    def free_if_abandoned(self, finished_task: TaskResult | None = None) -> None:
        # Keep the lock if the task that holds it cannot be found. The transaction that enqueued the task may still be
        # open, or the task may be running on a real Celery worker.
        if (holder := self.backend.get(self.key)) and AsyncResult(holder).ready():
            self.free(holder)

    def expire_unless_confirmed(self) -> None:
        if self.redis is not None:
            self.redis.expire(self.key, UNCOMMITTED_SECONDS)

    def confirm(self, task_id: str) -> None:
        if self.redis is not None and self.backend.get(self.key) == task_id:
            self.redis.persist(self.key)


_Lock = _OnceLock | _SingletonLock
_LOCK_CLASSES: dict[str, type[_Lock]] = {
    "celery_once.tasks.QueueOnce": _OnceLock,
    "celery_singleton.singleton.Singleton": _SingletonLock,
}


def install_lock_guard(task: Task) -> None:
    """Insert `_LockGuardMixin` into the task's MRO, just before a celery-once or celery-singleton base class."""
    task_class: Any = type(task)
    for library in () if issubclass(task_class, _LockGuardMixin) else task_class.__mro__:
        if lock := _LOCK_CLASSES.get(f"{library.__module__}.{library.__name__}"):
            guarded_class = type("Guarded", (_LockGuardMixin, library), {"_library": library, "_lock_class": lock})
            attributes = {"__module__": task_class.__module__, "__doc__": task_class.__doc__}
            task.__class__ = type(task_class.__name__, (task_class, guarded_class), attributes)
            signals.task_canceled.connect(_free_finished_task_lock)
            signals.task_dead.connect(_free_finished_task_lock)
            return


class _LockGuardMixin:
    """Wraps the library's `apply_async` to release the lock if enqueuing fails or is rolled back.

    This mixin comes after the project's subclasses in the MRO. It therefore computes the lock key from the final
    arguments, after any changes made by those subclasses.
    """

    _library: Any
    _lock_class: type[_Lock]
    name: str
    app: Any

    def apply_async(self, args: Any = None, kwargs: Any = None, *extra_args: Any, **options: Any) -> Any:
        with_lock: Any = super()
        without_lock: Any = super(self._library, self)
        position = _sending.get_position(cast("Task", self), options)
        if position.retry_of:  # it continues under the lock of its first run
            return without_lock.apply_async(args, kwargs, *extra_args, **options)
        if self.app.conf.task_always_eager or options.get("retries"):
            return with_lock.apply_async(args, kwargs, *extra_args, **options)
        if position.after or position.inputs:  # in Celery, a step is sent only when the earlier tasks have ended
            options["dhara_place"] = replace(position, needs_lock=True)
            return without_lock.apply_async(args, kwargs, *extra_args, **options)
        lock = self._lock_class(self, args or (), kwargs or {})
        lock.free_if_abandoned()
        try:
            result = with_lock.apply_async(args, kwargs, *extra_args, **options)
        except (db.Error, DharaError):  # raised while enqueuing, which happens after the library acquires the lock
            lock.free(None)
            raise
        if type(result) is AsyncResult and result.enqueued is None:
            result.is_duplicate = True
        elif (enqueued := getattr(result, "enqueued", None)) is not None and _lookup.uses_database():
            if enqueued.duplicate and _lookup.is_waiting_for_lock(enqueued.id):  # the equal unique task will take it
                lock.free(result.id)
            else:
                _free_on_rollback(lock, result.id)
        return result


def lock_at_start(task: object, request: Context) -> None:
    """Take the lock if the enqueue has not taken it, or cancel the task if another call holds the lock."""
    if not (isinstance(task, _LockGuardMixin) and (context := request.dhara)):
        return
    if (
        (context.slot or _needs_lock(context.metadata))
        and not request.retries
        and context.checkpoint in (None, _notes.PAUSED)
    ):
        lock = task._lock_class(task, request.args, request.kwargs)  # noqa: SLF001 - defined in this module
        lock.free_if_abandoned()
        # An atomic task cannot note that it has the lock, so after an earlier run, an anonymous lock may be its own.
        is_atomic = _notes.get_run(context).is_atomic
        may_be_own = is_atomic and not lock.names_holder and request.delivery_info["redelivered"]
        if not (lock.take(task, request.id) or may_be_own):
            raise Cancel("Another call of this task holds its lock.")
        if not is_atomic:
            context.save_checkpoint(_notes.LOCKED)


def _free_on_rollback(lock: _Lock, task_id: str) -> None:
    """Free the lock if the current transaction is rolled back.

    Django has no rollback hook. However, a rollback discards the `on_commit` callbacks, so this function registers a
    callback and uses a finalizer to detect when it is discarded. Django also discards the callbacks when it rolls back
    to a savepoint, and when the connection is closed.
    """
    connection = db.connections[_lookup.get_backend().settings.database]
    if connection.in_atomic_block or (connection.connection is not None and not connection.autocommit):
        lock.expire_unless_confirmed()
    if not connection.in_atomic_block:
        return

    def on_commit() -> None:
        finalizer.detach()
        # The task may be missing even after a commit: `savepoint_rollback()` removes its row but keeps the `on_commit`
        # callbacks.
        if _lookup.find(task_id) is None:
            lock.free(task_id)
        else:
            lock.confirm(task_id)

    finalizer = weakref.finalize(on_commit, lock.free, task_id)
    connection.on_commit(on_commit, robust=True)


def _free_finished_task_lock(task_result: TaskResult, **signal_kwargs: Any) -> None:
    """Free the lock of a CANCELED or DEAD task, because the library's own hooks may not have run."""
    task = cast("object", _state.declared.tasks.get(task_result.task.module_path))
    if isinstance(task, _LockGuardMixin):
        metadata = _metadata.get_metadata(task_result)
        needs_lock, lock_class = _needs_lock(metadata), task._lock_class  # noqa: SLF001 - defined in this module
        if needs_lock and task_result.started_at is None:
            return
        if not lock_class.names_holder and _lookup.is_waiting_for_lock(task_result.id):
            return
        if needs_lock:
            args, kwargs = _arguments.decode_from_result(task_result)
        else:  # in table format 3, a step has no lock if its key needs a result, so the placeholder has to stay
            args, kwargs = _arguments.decode(task_result.args, task_result.kwargs, metadata)
        lock = _tenants.call_in_schema_of(task, metadata, lambda: lock_class(task, args, kwargs))
        lock.free_if_abandoned(task_result)


def _needs_lock(metadata: Mapping[str, Any]) -> bool:
    return bool(_metadata.get_section(metadata, _metadata.FLOW).get("needs_lock"))
