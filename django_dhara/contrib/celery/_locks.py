"""Frees the locks of celery-once and celery-singleton for calls that will never run.

Both libraries take a lock outside the database before the enqueue, and release it when the task has run. With a broker,
the task always runs. Here the enqueue can be rolled back, and a whole chain can be canceled.
"""

from __future__ import annotations

import weakref
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, cast

from django import db

from django_dhara import signals
from django_dhara.contrib.celery import _arguments, _lookup, _sending, _state
from django_dhara.contrib.celery._warnings import warn
from django_dhara.contrib.celery.result import AsyncResult
from django_dhara.errors import DharaError
from django_dhara.states import EXPIRED

if TYPE_CHECKING:
    from django_dhara.contrib.celery.app.task import Task
    from django_dhara.results import TaskResult

#: A lock without an expiry gets this temporary one, in case the process dies before its transaction commits.
UNCOMMITTED_SECONDS = 600


class _OnceLock:
    """A celery-once lock. It has a timeout, and does not record which task holds it."""

    key: str

    def __init__(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.backend, self.key = task.once_backend, task.get_key(args, kwargs)

    def free(self, task_id: str | None) -> None:
        with suppress(FileNotFoundError):  # the file backend, if the lock is free already
            self.backend.clear_lock(self.key)

    def free_if_abandoned(self, ended: TaskResult | None = None) -> None:
        # If the task ended in any other way, the library may have freed the lock, and a later call may now hold it.
        if ended is not None and (ended.started_at is None or ended.reason == EXPIRED):
            self.free(ended.id)

    def await_commit(self) -> None:
        pass

    def confirm(self, task_id: str) -> None:
        pass


class _SingletonLock:
    """A lock of celery-singleton. Its value is the id of its task, and by default it never expires."""

    key: str

    def __init__(self, task: Any, args: Sequence[Any], kwargs: Mapping[str, Any]) -> None:
        self.backend, self.key = task.singleton_backend, task.generate_lock(task.name, args, kwargs)
        expires = task.lock_expiry or task.singleton_config.lock_expiry
        self.redis = None if expires else getattr(self.backend, "redis", None)

    def free(self, task_id: str | None) -> None:
        if task_id is not None and self.backend.get(self.key) == task_id:
            self.backend.unlock(self.key)

    def free_if_abandoned(self, ended: TaskResult | None = None) -> None:
        # An unknown holder keeps its lock: its transaction may be open, or Celery may be running it.
        if (holder := self.backend.get(self.key)) and AsyncResult(holder).ready():
            self.free(holder)

    def await_commit(self) -> None:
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
    """If the task inherits from a class of these libraries, insert `_LockGuardMixin` just before that class in its
    MRO."""
    own: Any = type(task)
    for library in () if issubclass(own, _LockGuardMixin) else own.__mro__:
        if lock := _LOCK_CLASSES.get(f"{library.__module__}.{library.__name__}"):
            guarded = type("Guarded", (_LockGuardMixin, library), {"_library": library, "_lock_class": lock})
            task.__class__ = type(own.__name__, (own, guarded), {"__module__": own.__module__, "__doc__": own.__doc__})
            signals.task_canceled.connect(_free_lock_of_ended_task)
            signals.task_dead.connect(_free_lock_of_ended_task)
            return


class _LockGuardMixin:
    """Wraps the library's `apply_async`, so it sees the arguments that form the lock key after any subclass edits."""

    _library: Any
    _lock_class: type[_Lock]
    name: str
    app: Any

    def apply_async(self, args: Any = None, kwargs: Any = None, *more: Any, **options: Any) -> Any:
        locking: Any = super()
        if self.app.conf.task_always_eager or options.get("retries"):
            return locking.apply_async(args, kwargs, *more, **options)
        if self._key_needs_inputs(args or (), kwargs or {}, _sending.get_position(cast("Task", self), options).inputs):
            warn(
                f"{self.name} runs without its lock, because the key depends on the result of an earlier step. "
                "Use .si(), or replace the lock by dhara={'limits': Limit(1, per=...)}."
            )
            behind: Any = super(self._library, self)
            return behind.apply_async(args, kwargs, *more, **options)
        lock = self._lock_class(self, args or (), kwargs or {})
        lock.free_if_abandoned()
        try:
            result = locking.apply_async(args, kwargs, *more, **options)
        except (db.Error, DharaError):  # raised by the enqueue, so the lock is already held
            lock.free(None)
            raise
        if getattr(result, "enqueued", None) is not None and _lookup.uses_database():
            _free_unless_committed(lock, result.id)
        return result

    def _key_needs_inputs(self, args: Sequence[Any], kwargs: Mapping[str, Any], inputs: Sequence[Any]) -> bool:
        if not inputs:
            return False
        try:
            return self._lock_class(self, args, kwargs).key != self._lock_class(self, ["input", *args], kwargs).key
        except (TypeError, KeyError):  # an argument is missing
            return True


def _free_unless_committed(lock: _Lock, task_id: str) -> None:
    """Free the lock if the current transaction is rolled back.

    Django has no rollback hook, but a rollback discards the `on_commit` callbacks, which a finalizer can detect. Django
    also discards them when it rolls back to a savepoint, and when the connection is closed.
    """
    connection = db.connections[_lookup.get_backend().settings.database]
    if connection.in_atomic_block or (connection.connection is not None and not connection.autocommit):
        lock.await_commit()
    if not connection.in_atomic_block:
        return

    def committed() -> None:
        finalizer.detach()
        if _lookup.find(task_id) is None:  # a manual `savepoint_rollback()` keeps the callbacks
            lock.free(task_id)
        else:
            lock.confirm(task_id)

    finalizer = weakref.finalize(committed, lock.free, task_id)
    connection.on_commit(committed, robust=True)


def _free_lock_of_ended_task(task_result: TaskResult, **named: Any) -> None:
    """Free the lock of a CANCELED or DEAD task, because the library's own hooks may not have run."""
    task = cast("object", _state.declared.tasks.get(task_result.task.module_path))
    if isinstance(task, _LockGuardMixin):
        args, kwargs = _arguments.decode_from_result(task_result)
        task._lock_class(task, args, kwargs).free_if_abandoned(task_result)  # noqa: SLF001 - a class of this module
