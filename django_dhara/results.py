"""Builds a `TaskResult` from the row of a task. The class is defined in `tasks/results.py`, and imported from here."""

# ruff: noqa: PLC0414 - other modules import these names from here

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import fields
from datetime import datetime
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.db import connections
from django.utils import timezone

from django_dhara.compat import DjangoTask, TaskError, TaskResultStatus
from django_dhara.database import sql
from django_dhara.database.setup_errors import explain_setup_errors
from django_dhara.encoding import calls, notes, payload, stored_options
from django_dhara.errors import UnknownFunction
from django_dhara.states import State
from django_dhara.tasks import Task, registry
from django_dhara.tasks.definition import copy_task as copy_task
from django_dhara.tasks.hooks import TENANT_SCHEMA, TENANTS, library_hooks
from django_dhara.tasks.options import NoDelay
from django_dhara.tasks.results import TaskResult as TaskResult
from django_dhara.tasks.results import describe_failure as describe_failure
from django_dhara.tasks.results import warnings_of as warnings_of
from django_dhara.tasks.results import with_warnings as with_warnings
from django_dhara.tasks.scopes import without_scope
from django_dhara.telemetry import tracing
from django_dhara.telemetry.task_warnings import TaskWarning as TaskWarning  # for `get_type_hints(TaskResult)`

if TYPE_CHECKING:
    from django_dhara import models

#: Django's status for each of our states. Django has fewer statuses, and its enum cannot be extended.
STATUS = {
    State.PENDING: TaskResultStatus.READY,
    State.HELD: TaskResultStatus.READY,
    State.RUNNING: TaskResultStatus.RUNNING,
    State.COMPLETED: TaskResultStatus.SUCCESSFUL,
    State.DEAD: TaskResultStatus.FAILED,
    State.CANCELED: TaskResultStatus.FAILED,
}


def has_typed_value(result: object) -> bool:
    """Return whether the result's `return_value` has a type note. If so, accessing it may load model instances."""
    return isinstance(getattr(result, "_return_value", None), calls.TypedResult)


def build_result(task: DjangoTask, *, return_value: Any = None, **attributes: Any) -> TaskResult:
    """Build a TaskResult. The return value is set separately, because Django's constructor does not accept it."""
    result = TaskResult(task=task, status=STATUS[attributes["state"]], **attributes)
    object.__setattr__(result, "_return_value", return_value)
    return result


def new_task_result(
    task: DjangoTask, id_: str, now: datetime, encoded: payload.Encoded, backend: str, state: State = State.PENDING
) -> TaskResult:
    """Build the result of a task that has just been inserted, and is not committed yet."""
    args, kwargs = encoded.received
    return TaskResult(
        status=TaskResultStatus.READY,
        task=task,
        id=id_,
        state=state,
        enqueued_at=now,
        started_at=None,
        last_attempted_at=None,
        finished_at=None,
        args=args,
        kwargs=kwargs,
        backend=backend,
        errors=[],
        worker_ids=[],
        committed=False,
    )


def _result_from_row(row: models.Task, text: str, history: list[list[str]], *, imports: bool = True) -> TaskResult:
    """Build the result of a task from its row, and the values of `_PAYLOAD` and `_HISTORY`."""
    has_current = row.state in (State.RUNNING, State.COMPLETED)
    errors = [TaskError(exception_class_path=path, traceback=traceback) for path, traceback, _ in history]
    if row.state == State.CANCELED:
        append_canceled_error(errors)
    worker_ids = [str(worker) for _, _, worker in history]
    if has_current and row.worker_id:
        worker_ids.append(str(row.worker_id))
    task, call = _task_from_row(row, imports=imports), payload.read(text)
    args, kwargs = calls.restore_call_if_possible(task, call.args, call.kwargs, call.types)
    return build_result(
        task,
        id=str(row.id),
        state=State(row.state) if row.state in STATUS else State.HELD,  # a later version may have more states
        reason=row.reason,
        erased=stored_options.retention(row.metadata).erased,
        corrected=stored_options.is_corrected(row.metadata),
        enqueued_at=row.enqueued_at,
        started_at=row.started_at,
        last_attempted_at=row.attempted_at,
        finished_at=row.finished_at,
        args=args,
        kwargs=kwargs,
        backend=row.backend,
        errors=errors,
        worker_ids=worker_ids,
        return_value=calls.stored_result(row.result, _result_note(row.metadata)),
        progress=row.progress,
        counted=row.failures + row.lost + has_current,
        _warnings=row._state.db or (),  # noqa: SLF001 - documented by Django
    )


def _result_note(metadata: Any) -> notes.Note:
    """Return the type note of a result. With django-tenants, it also names the schema that has its instances."""
    note = stored_options.result_type(metadata)
    schema = note and metadata.get(TENANT_SCHEMA)
    return ["schema", note, schema] if schema and TENANTS in library_hooks() and any(notes.models_in(note)) else note


def to_django_datetime(value: datetime | None, alias: str) -> datetime | None:
    """Convert a datetime read by the worker's own session to the form that Django's connection would return."""
    if value is None or timezone.is_naive(value):
        return value
    zone = connections[alias].timezone
    return timezone.make_naive(value, timezone.get_default_timezone()) if zone is None else value.astimezone(zone)


def append_canceled_error(errors: list[TaskError]) -> None:
    """Append TaskCanceled to the errors of a canceled task, unless it is already the last error."""
    path = "django_dhara.errors.TaskCanceled"
    if not errors or errors[-1].exception_class_path != path:
        errors.append(TaskError(exception_class_path=path, traceback=""))


def _task_from_row(row: models.Task, *, imports: bool) -> DjangoTask:
    """Build the Task for a row. It is not validated, since the row may have been written by other code or settings."""
    options = {
        "priority": row.priority,
        "queue_name": row.queue,
        "backend": row.backend,
        "run_after": row.run_at if row.run_at > row.enqueued_at else None,
    }
    task: DjangoTask
    try:
        task = registry.resolve(row.function) if imports else registry.known(row.function) or missing_task(row.function)
    except Exception:
        task = missing_task(row.function)
    if isinstance(task, Task):
        keep, erase, _ = stored_options.retention(row.metadata)
        options |= {
            "metadata": tracing.without_carrier(row.metadata),
            "idempotency_key": without_scope(row.idempotency_key),
            "keep": keep,
            "erase": erase,
            "delay": NoDelay(),  # `run_after` already includes the delay
        }
    return copy_task(task, **options)


def missing_task(path: str) -> DjangoTask:
    """Build a placeholder for a task whose function does not exist here. Calling it raises UnknownFunction."""

    def missing(*args: Any, **kwargs: Any) -> None:
        raise UnknownFunction(f"{path} does not exist in this process.")

    missing.__module__, _, missing.__qualname__ = path.rpartition(".")
    missing.__name__ = missing.__qualname__
    task = object.__new__(Task)
    values = {
        "func": missing,
        "priority": 0,
        "queue_name": "default",
        "backend": "default",
        "run_after": None,
        "delay": NoDelay(),
        "stored_name": path,
        "aliases": (),
        "_named": (),
    }
    for f in fields(Task):
        object.__setattr__(task, f.name, values.get(f.name, False if f.type == "bool" else None))
    return task


def enqueued_task(task: DjangoTask, **changes: Any) -> DjangoTask:
    """Return `task` as it was stored, with a relative `run_after` replaced by the absolute time."""
    is_relative = isinstance(task, Task) and not isinstance(task.delay, NoDelay)
    return copy_task(task, delay=NoDelay(), **changes) if is_relative else task


#: Selects the failed and lost runs of a task, oldest first.
_HISTORY = """ARRAY(SELECT ARRAY[error_class, traceback, worker_id::text] FROM dhara_attempt
    WHERE task_id = dhara_task.id ORDER BY id)"""
#: The payload is read as text and decoded by `payload.decode`. Django would use Python's json module, which fails on
#: some values that a row from another program may contain.
_PAYLOAD = "dhara_task.payload::text"
#: The other columns that `_result_from_row` needs, in the order of the model's fields.
_COLUMNS = (
    *("id", "backend", "function", "queue", "priority", "idempotency_key", "metadata", "enqueued_at", "run_at"),
    *("failures", "lost", "state", "worker_id", "result", "progress", "started_at", "attempted_at", "finished_at"),
    "reason",
)
_SELECT_ONE = (
    f"/* dhara:result */ SELECT {_PAYLOAD}, {_HISTORY}, {', '.join(_COLUMNS)} FROM dhara_task WHERE id = %(id)s"
)


def read_results(rows: models.TaskQuerySet, *, imports: bool = True) -> Iterator[tuple[models.Task, TaskResult]]:
    """Read tasks and their results in one statement.

    Without `imports`, `missing_task` stands for a function that this process has not loaded yet.
    """
    from django.db.models import Field
    from django.db.models.expressions import RawSQL

    columns = {"text": RawSQL(_PAYLOAD, (), Field()), "history": RawSQL(_HISTORY, (), Field())}  # noqa: S611
    with explain_setup_errors(rows.db):
        task_rows: list[Any] = list(rows.annotate(**columns).defer("payload"))
    return ((row, _result_from_row(row, row.text, row.history, imports=imports)) for row in task_rows)


def read_result(database: str, id_: UUID) -> TaskResult | None:
    """Read one task. This is raw SQL, because compiling a queryset takes several times as long as running it."""
    from django_dhara.models import Task as Row

    for text, history, *values in sql.on(database)(_SELECT_ONE, {"id": id_}):
        row = Row.from_db(database, _COLUMNS, values)
        for name in ("metadata", "result", "progress"):
            setattr(row, name, (value := getattr(row, name)) and json.loads(value))
        return _result_from_row(row, text, history)
    return None
