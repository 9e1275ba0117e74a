"""Validates a call and turns it into the values of a row, before any SQL runs."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from django_dhara import hooks
from django_dhara.arguments import bind_arguments
from django_dhara.compat import DjangoTask, InvalidTask
from django_dhara.conf import Options
from django_dhara.dependencies import inputs
from django_dhara.dependencies.after import After
from django_dhara.encoding import payload, rare_options
from django_dhara.errors import PayloadError
from django_dhara.lifecycle.insert import NewTask
from django_dhara.limiting.lines import line_of
from django_dhara.results import TaskResult
from django_dhara.states import State
from django_dhara.tasks import Call, Task
from django_dhara.unique import Unique

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend

try:
    from uuid import uuid7  # type: ignore[attr-defined]  # Python 3.14
except ImportError:
    from uuid_utils import uuid7


def new_id() -> UUID:
    """Return the id of a new task: a UUIDv7, so ids sort by creation time, as far as the clocks agree."""
    return UUID(bytes=uuid7().bytes)


def new_id_as_text() -> str:
    return str(uuid7())


@dataclass(slots=True)
class Row:
    """A validated call, with the values of its columns."""

    task: DjangoTask
    encoded: payload.Encoded
    id: str
    function: str
    key: str | None
    hash: bytes | None
    metadata: str | None
    max_attempts: int
    timeout: float | None
    delay_seconds: float | None
    unique: Unique | None = None
    #: Calls with the same key are alike.
    twin_key: bytes | None = None
    #: The tasks that it waits for: those of `after`, and those whose results are among its arguments.
    after: After | None = None
    inputs: tuple[str, ...] = ()
    awaits: str | None = None
    line: str | None = None
    expires: datetime | timedelta | None = None
    #: When the row was inserted. None before that, and if another task has its key.
    enqueued_at: datetime | None = None
    committed: bool = False
    result: TaskResult | None = None

    @property
    def queue(self) -> str:
        return self.task.queue_name

    @property
    def state(self) -> State:
        return State.PENDING if self.line is None and self.awaits is None else State.HELD


def check(backend: QueueBackend, call: Call, *, has_caller: bool = True) -> Row:
    """Validate a call and return the values of its columns. Without a caller, hooks add no metadata.

    Raises:
        InvalidTask, ArgumentsError, PayloadError: it cannot be enqueued.
    """
    return _row(call, _common(backend, call.task, has_caller=has_caller), backend.settings)


def check_all(backend: QueueBackend, calls: Sequence[Call]) -> list[Row]:
    """The same for many calls. What depends only on their task is done once."""
    tasks, options = {id(call.task): call.task for call in calls}, backend.settings
    common = {key: _common(backend, task) for key, task in tasks.items()}
    return [_row(call, common[id(call.task)], options) for call in calls]


class _Common(NamedTuple):
    """What all calls of a task have in common."""

    #: The fields of `Row` from `function` to `delay_seconds`.
    fields: tuple[str, str | None, None, str | None, int, float | None, float | None]
    has_conditions: bool


def _common(backend: QueueBackend, task: DjangoTask, *, has_caller: bool = True) -> _Common:
    backend.validate_task(task)
    options = backend.settings
    metadata = _metadata(task, options, options.hooks if has_caller else ())
    if not isinstance(task, Task):
        return _Common((task.module_path, None, None, metadata, options.max_attempts, None, None), False)
    key, delay = task.idempotency_key, task.delay.total_seconds() if task.delay else None
    fields = (task.module_path, key, None, metadata, task.max_attempts or options.max_attempts, task.timeout, delay)
    return _Common(fields, bool(key or task.unique or task.after or task.when or task.limits or task.expires))


def _row(call: Call, common: _Common, options: Options) -> Row:
    task = call.task
    bind_arguments(task, call.args, call.kwargs)
    try:
        encoded, input_ids = inputs.encode(call, options)
    except PayloadError as error:
        error.add_note(f"Nothing of this call of {task.module_path} was enqueued.")
        raise
    row = Row(task, encoded, new_id_as_text(), *common.fields)
    if common.has_conditions and isinstance(task, Task):
        _add_conditions(row, task, call, input_ids)
    elif input_ids:
        _add_upstreams(row, input_ids)
    return row


def _add_conditions(row: Row, task: Task, call: Call, input_ids: tuple[str, ...]) -> None:
    """Add what decides whether the task is inserted, and when it may start."""
    if task.unique and (input_ids or task.after):
        raise InvalidTask(f"{task.module_path}: a unique task cannot wait for others. Use an idempotency_key instead.")
    row.expires = task.expires
    if row.key is not None:
        row.hash = payload.canonical_hash(row.encoded)
    if task.unique:
        row.unique, row.twin_key = task.unique, _twin_key(call, task.unique)
    if input_ids or task.after or task.when:
        _add_upstreams(row, input_ids)
    if task.limits:
        row.line = _line(task, row)


def _metadata(task: DjangoTask, options: Options, paths: tuple[str, ...]) -> str | None:
    given = hooks.metadata_of(task, paths) if paths else getattr(task, "metadata", None)
    text = None if given is None else payload.encode_metadata(given, max_bytes=options.max_payload_bytes)
    return rare_options.added(text, task)


def _add_upstreams(row: Row, input_ids: tuple[str, ...]) -> None:
    row.after, row.inputs, when = getattr(row.task, "after", None), input_ids, getattr(row.task, "when", None)
    if row.after is None and not input_ids:
        raise InvalidTask(f"{row.function}: when={when!r} needs tasks to wait for: add after=...")
    if input_ids or row.after != After() or when == "dead":
        row.awaits = when or "succeeded"


def _line(task: Task, row: Row) -> str:
    try:
        line = line_of(task, row.encoded.args, row.encoded.kwargs)
    except Exception as error:
        error.add_note(f"It was raised by the per=... of a limit of {row.function}. Nothing was enqueued.")
        raise
    if row.inputs and f'"{inputs.MARK}"' in line:
        raise InvalidTask(f"{row.function}: the key of a limit cannot be a result, which is not known yet.")
    return line


def _twin_key(call: Call, unique: Unique) -> bytes:
    args = (None, *call.args) if call.task.takes_context else call.args
    return unique.key(call.task.module_path, call.task.func, args, call.kwargs)


def _in_utc(when: datetime | None) -> datetime | None:
    """Convert a time to UTC.

    Python allows offsets of 16 hours and more. PostgreSQL rejects them, which would abort the caller's transaction.
    """
    return when.astimezone(UTC) if when is not None and when.tzinfo is not None else when


def new_task(row: Row) -> NewTask:
    return NewTask(
        row.id,
        row.function,
        row.task.queue_name,
        int(row.task.priority),
        _in_utc(row.task.run_after),
        row.delay_seconds,
        row.encoded.text,
        row.hash,
        row.key,
        row.max_attempts,
        row.timeout,
        row.metadata,
        row.line,
        row.awaits,
        _in_utc(row.expires) if isinstance(row.expires, datetime) else None,
        row.expires.total_seconds() if isinstance(row.expires, timedelta) else None,
    )
