"""Celery's exceptions. Where django_dhara has an equivalent exception, Celery's name is an alias for it."""

from __future__ import annotations

from datetime import datetime
from typing import Any

from django.core import exceptions
from django.db import utils

from django_dhara import errors

SoftTimeLimitExceeded = errors.SoftTimeout
TimeLimitExceeded = errors.TaskTimeout
WorkerLostError = errors.WorkerLost
TaskRevokedError = Terminated = errors.TaskCanceled
TimeoutError = errors.WaitTimeout  # noqa: A001 - Celery's name
EncodeError = errors.PayloadError
ImproperlyConfigured = exceptions.ImproperlyConfigured
#: Celery raises this for broker errors. In django_dhara, the database takes the place of the broker.
OperationalError = utils.OperationalError


class CeleryError(errors.DharaError):
    """The base class of the exceptions below."""


class NotSupported(CeleryError, NotImplementedError):
    """Raised for a Celery feature that has no equivalent in django_dhara. The message suggests an alternative."""


class UncommittedTimeout(errors.NotCommitted, errors.WaitTimeout):
    """Raised at once by `get(timeout=...)` for a task that cannot start before the caller's transaction commits."""


class TaskError(CeleryError):
    """Raised when a task cannot run. It also replaces a stored exception that this process cannot rebuild."""


class NotRegistered(TaskError, KeyError):
    """Raised when no task is registered under the given name."""


class ChordError(TaskError):
    """Passed to the errback of a chord's body if a task in the header failed.

    `get()` does not raise this error. It raises the exception of the task that failed.
    """


class MaxRetriesExceededError(TaskError):
    """Raised when `retry()` is called without an exception and no retries are left."""

    def __init__(self, *args: Any, task_args: Any = (), task_kwargs: Any = None) -> None:
        super().__init__(*args)
        self.task_args, self.task_kwargs = task_args, task_kwargs or {}


class TaskPredicate(CeleryError):
    """The base class of the exceptions that a function raises to control what happens to its task."""


class Retry(TaskPredicate):
    """Raised by `Task.retry`. `sig` is the signature to run, and `when` is a datetime or a delay in seconds."""

    #: When `Task.retry` was called, by the monotonic clock. The delay counts from then.
    requested_at: float | None = None
    #: True if it comes from a task that was called as a function. It must not repeat the task that made the call.
    is_from_direct_call = False

    def __init__(
        self,
        message: str | None = None,
        exc: BaseException | None = None,
        when: float | datetime | None = None,
        is_eager: bool = False,
        sig: Any = None,
    ) -> None:
        time = f"at {when}" if isinstance(when, datetime) else f"in {when or 0}s"
        super().__init__(message or f"Retry {time}" + (f": {exc!r}" if exc else ""))
        self.message, self.exc, self.when, self.is_eager, self.sig = message, exc, when, is_eager, sig


class Ignore(TaskPredicate):
    """Raise this to end a task without a result. The task and the rest of its chain become CANCELED."""


class Reject(TaskPredicate):
    """Raise this to reject a task. The task becomes DEAD, or runs again if both `requeue` and `acks_late` are set."""

    def __init__(self, reason: object = None, requeue: bool = False) -> None:
        super().__init__(reason)
        self.reason, self.requeue = reason, requeue


# This package never raises the classes below. They exist for projects' `except` clauses and warning filters.


class AlreadyRegistered(TaskError): ...


class IncompleteStream(TaskError): ...


class InvalidTaskError(TaskError): ...


class QueueNotFound(TaskError, KeyError): ...


class SecurityError(CeleryError): ...


class BackendError(CeleryError): ...


class BackendGetMetaError(BackendError): ...


class BackendStoreError(BackendError): ...


class CeleryWarning(UserWarning): ...


class CDeprecationWarning(DeprecationWarning): ...


class CPendingDeprecationWarning(PendingDeprecationWarning): ...


AlwaysEagerIgnored = DuplicateNodenameWarning = DuplicateTaskNameWarning = CeleryWarning
FixupWarning = NotConfigured = SecurityWarning = CeleryWarning
