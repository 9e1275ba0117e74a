"""Defines `TaskResult`, which `enqueue()` and `get_result()` return. `django_dhara.results` builds it from a row."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from datetime import UTC, datetime, timedelta
from math import inf
from typing import TYPE_CHECKING, Any, Generic, cast
from uuid import UUID

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.exceptions import SynchronousOnlyOperation
from django.db import OperationalError, connections

from django_dhara.compat import TaskError
from django_dhara.compat import TaskResult as DjangoTaskResult
from django_dhara.database.blocking import blocking, explain
from django_dhara.durations import to_seconds
from django_dhara.encoding import calls
from django_dhara.encoding.tracebacks import OUTPUT_HEADING
from django_dhara.errors import IsolationError, ResultErased, ResultMissing, TaskFailed
from django_dhara.humanize import strip_isolates
from django_dhara.states import ERASED, State
from django_dhara.tasks import celery_hints
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.flow import Flow
from django_dhara.telemetry.task_warnings import TaskWarning

if TYPE_CHECKING:
    from typing_extensions import TypeVar  # for the default; see `static_types.py`

    from django_dhara import models

    #: The function's return type. For an `async def` function, this is the type of the awaited value.
    R = TypeVar("R", default=Any, covariant=True)  # noqa: PLC0105  # the reference shows this name
else:
    from typing import TypeVar

    R = TypeVar("R", covariant=True)  # noqa: PLC0105

#: The fields that `TaskResult.refresh()` leaves alone.
_FIXED_FIELDS = {"task", "id", "backend", "duplicate"}


@dataclass(frozen=True, slots=True, kw_only=True)
class TaskResult(DjangoTaskResult, Generic[R]):  # type: ignore[misc]  # the stubs omit that Django's class is frozen
    """Django's TaskResult, with the exact state, the progress and the number of attempts. `R` is the return type."""

    #: The exact state. Django's `status` has fewer values.
    state: State = field(default=State.PENDING, compare=False)
    #: True if no task was created, because one with the same idempotency key exists or an equal unique task is waiting.
    duplicate: bool = field(default=False, compare=False)
    #: False until the transaction that enqueued the task has committed. Leaving an `atomic()` block without an
    #: exception does not guarantee a commit. With autocommit off, it stays False.
    committed: bool = field(default=True, compare=False)
    #: The last value that the function passed to `context.progress()`.
    progress: Any = field(default=None, compare=False)
    #: The value of `attempts`. It counts failed and lost runs, plus the current or successful run.
    counted: int = field(default=0, compare=False)
    #: The reason for the task's final state. For a CANCELED task: it expired, it raised `Cancel`, or its `when`
    #: condition cannot be met. The value is None if the task was canceled on request. A COMPLETED task has a reason if
    #: its result could not be stored or was erased, and a DEAD task has one if it was given up.
    reason: str | None = field(default=None, compare=False)
    #: True if the task has `erase=True` and its arguments and result have been erased.
    erased: bool = field(default=False, compare=False)
    #: True if the arguments of the task or its original were corrected. `refresh()` then updates `args` and `kwargs`.
    corrected: bool = field(default=False, compare=False)
    # The warnings, or the alias of the database that has them. They are read on demand, so that reading a result
    # neither takes longer nor waits for a lock on their table.
    _warnings: tuple[TaskWarning, ...] | str = field(default=(), compare=False, repr=False)

    if TYPE_CHECKING:  # Django defines these attributes, but has no types for them without django-stubs
        id: str
        enqueued_at: datetime | None
        started_at: datetime | None
        last_attempted_at: datetime | None
        finished_at: datetime | None
        args: list[Any]
        kwargs: dict[str, Any]

        @property
        def is_finished(self) -> bool: ...

    else:
        __getattr__ = celery_hints.missing_attribute

    def __post_init__(self) -> None:
        """Skip Django's normalization, because the arguments are already normalized."""

    def __repr__(self) -> str:
        """Return a representation without the arguments and the return value, which may be large or secret."""
        return f"<TaskResult {self.id} {self.task.module_path} {self.state}>"

    @property
    def return_value(self) -> R:
        """The function's return value.

        Raises:
            ValueError: (as in Django) the task has not succeeded.
            ResultMissing: the task has succeeded, but the value could not be stored. This is a ValueError, too.
            ResultErased: the value was erased. This is a ResultMissing, too. It is not raised if the value was None.
            InstanceMissing: the value contains a model instance that no longer exists.
        """
        if self.state == State.COMPLETED and self.reason:
            error = ResultErased if self.reason == ERASED else ResultMissing
            raise error(f"Task {self.id} of {self.task.module_path} has completed. {self.reason}")
        value = super(TaskResult, self).return_value  # bare super() fails in a dataclass with slots
        try:
            return cast("R", value.restore(self.task) if isinstance(value, calls.TypedResult) else value)
        except SynchronousOnlyOperation as error:
            explain(error, "a return_value that contains a model instance", "await await_result()")
            raise

    def as_argument(self) -> R:
        """Return a stand-in for this task's return value, to pass as an argument to another task.

        The other task receives the actual return value. Type checkers treat the stand-in as having the return value's
        type, so they can check it against the other task's parameter.
        """
        return cast("R", self)

    @property
    def attempts(self) -> int:
        return self.counted

    @property
    def is_canceled(self) -> bool:
        return self.state == State.CANCELED

    @property
    def warnings(self) -> tuple[TaskWarning, ...]:
        """The task's [warnings](warnings.md), oldest first. The first access after a refresh makes a query."""
        if not isinstance(self._warnings, str):
            return self._warnings
        from django_dhara.models import Task as Row

        try:
            row = with_warnings(Row.objects.using(self._warnings).filter(id=self.id).only("id")).first()
        except SynchronousOnlyOperation as error:
            explain(error, "result.warnings", "await result.awarnings()")
            raise
        object.__setattr__(self, "_warnings", warnings := warnings_of(row) if row else ())
        return warnings

    async def awarnings(self) -> tuple[TaskWarning, ...]:
        """Asynchronous version of `warnings`."""
        return await sync_to_async(lambda: self.warnings)()

    @property
    def flow(self) -> Flow:
        """This task and all tasks that are connected to it by dependencies."""
        return Flow(self)

    @blocking()
    def waits_for(self) -> str | None:
        """Return what the task is waiting for, such as "pdf has 5 of 5 permits in use" or "the message “paid”".

        Returns None unless the task is HELD, or is asleep at a sleep, a message or a call.
        """
        text = backend_of(self.task).waits_for(UUID(self.id))
        return None if text is None else strip_isolates(text)

    @blocking("await_result")
    def wait(self, timeout: float | timedelta | None = None) -> R:
        """Wait until the task and its subtasks have ended, refresh this result, and return the task's return value.

        If it has to wait, it uses a separate database connection.

        Args:
            timeout: in seconds, or a timedelta. None waits without a limit.

        Raises:
            WaitTimeout: the task has not ended in time.
            TaskFailed: it is DEAD or CANCELED, or one of its subtasks is, or a dead task holds up its chain or batch.
            ResultMissing: it has completed, but its value could not be stored or was erased.
            NotCommitted: it was enqueued in the transaction that is still open.
        """
        watch, has_ended = self._start_watch(timeout)
        if not has_ended:
            watch.wait()
        return self._return_or_raise(watch)

    async def await_result(self, timeout: float | timedelta | None = None) -> R:  # noqa: ASYNC109
        """Asynchronous version of `wait()`."""
        watch, has_ended = await sync_to_async(self._start_watch)(timeout)
        if not has_ended:
            await watch.await_()
        return await sync_to_async(self._return_or_raise)(watch)

    def _start_watch(self, timeout: object) -> tuple[Any, bool]:
        """Return a watcher for the task, and a flag that is True if the task is already known to have ended."""
        seconds = inf if timeout is None else to_seconds(timeout)
        if not seconds >= 0:
            raise ValueError(f"timeout must be zero or more seconds, a timedelta or None, not {timeout!r}.")
        watch = backend_of(self.task).watch(self.id, seconds)
        if not watch.is_in_transaction:
            return watch, watch.is_over()
        self.refresh()  # in a TestCase, only this connection can see the changes made by `run_all()`
        part = watch.find_obstacle(self.state)
        return watch, part.has_failed if part else self.is_finished

    def _return_or_raise(self, watch: Any) -> R:
        self._refresh_after_wait()
        part = watch.find_obstacle(self.state)
        if self.state == State.COMPLETED and part is None:
            return self.return_value
        if not (part.has_failed if part else self.is_finished):
            raise IsolationError(
                f"Task {self.id} has ended, but this connection reads {'a subtask' if part else 'it'} as "
                f"{(part or self).state}. Unless it was just revived, the transaction is stricter than READ "
                "COMMITTED. Call wait() outside the transaction."
            )
        if part is None:
            raise TaskFailed(f"Task {describe_failure(self)}")
        failure = (
            describe_failure(backend_of(self.task).get_result(part.id)) if part.state else f"{part.id} was deleted."
        )
        status = "cannot start, because task" if self.state == State.HELD else "has completed, but its subtask"
        raise TaskFailed(f"Task {self.id} of {self.task.module_path} {status} {failure}")

    def _refresh_after_wait(self) -> None:
        try:
            self.refresh()
        except OperationalError:  # Django's connection was dropped during the wait
            connection = connections[backend_of(self.task).settings.database]
            if not connection.autocommit:
                raise
            connection.close()
            self.refresh()

    @blocking("arefresh")
    def refresh(self) -> None:
        """Read the task from the database again.

        Raises:
            TaskResultDoesNotExist: (Django's) the task was pruned, or the transaction that enqueued it was rolled back.
        """
        latest_result = cast("TaskResult[R]", self.task.get_backend().get_result(self.id))
        kept = _FIXED_FIELDS if latest_result.corrected else {*_FIXED_FIELDS, "args", "kwargs"}
        for name in {each.name for each in fields(TaskResult)} - kept:
            object.__setattr__(self, name, getattr(latest_result, name))

    async def arefresh(self) -> None:
        """Asynchronous version of `refresh()`."""
        await sync_to_async(self.refresh, thread_sensitive=True)()


def describe_failure(result: TaskResult) -> str:
    """Describe a DEAD or CANCELED task: its id, its function, and the cause."""
    error = _error_line(result.errors[-1]) if result.errors else None
    cause = (result.is_canceled and result.reason) or error
    return f"{result.id} of {result.task.module_path} is {result.state}: {cause}"


def _error_line(error: TaskError) -> str:
    """Return the line of the traceback that names the exception. Notes or more of its message may follow that line."""
    lines, path = OUTPUT_HEADING.split(error.traceback)[0].strip().splitlines(), error.exception_class_path
    prefix = f"{path.removeprefix('builtins.')}:"
    return next((line for line in reversed(lines) if line.startswith(prefix)), lines[-1] if lines else path)


def with_warnings(rows: Any) -> Any:
    """Have a queryset of tasks also read their warnings, for `warnings_of()`."""
    from django.db.models import JSONField
    from django.db.models.expressions import RawSQL

    from django_dhara.models.logs import WARNINGS_OF_TASK

    return rows.annotate(warning_lines=RawSQL(WARNINGS_OF_TASK, (), JSONField()))  # noqa: S611 - a constant


def warnings_of(row: models.Task) -> tuple[TaskWarning, ...]:
    lines = getattr(row, "warning_lines", None) or ()
    return tuple(
        TaskWarning(kind, message, datetime.fromtimestamp(time, UTC if settings.USE_TZ else None))
        for _, time, _, kind, message in lines
    )
