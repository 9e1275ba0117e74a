"""Validates a call and turns it into the values of a row, before any SQL runs."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara import hooks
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
from django_dhara.tasks import Call, Task, bind_arguments
from django_dhara.unique import Unique

if TYPE_CHECKING:
    from django_dhara.backend import QueueBackend

try:
    from uuid import uuid7  # type: ignore[attr-defined]  # Python 3.14
except ImportError:
    from uuid_utils.compat import uuid7


def new_id() -> UUID:
    """Return the id of a new task: a UUIDv7, so ids sort by creation time, as far as the clocks agree."""
    return UUID(bytes=uuid7().bytes)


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


def check(backend: QueueBackend, call: Call) -> Row:
    """Validate a call and return the values of its columns.

    Raises:
        InvalidTask, ArgumentsError, PayloadError: it cannot be enqueued.
    """
    task, options = call.task, backend.settings
    backend.validate_task(task)
    bind_arguments(task, call.args, call.kwargs)
    try:
        encoded, input_ids = inputs.encode(call, options)
    except PayloadError as error:
        error.add_note(f"Nothing of this call of {task.module_path} was enqueued.")
        raise
    dhara_task = task if isinstance(task, Task) else None
    key = dhara_task.idempotency_key if dhara_task else None
    unique = dhara_task.unique if dhara_task else None
    if dhara_task and unique and (input_ids or dhara_task.after):
        raise InvalidTask(f"{task.module_path}: a unique task cannot wait for others. Use an idempotency_key instead.")
    row = Row(
        task=task,
        encoded=encoded,
        id=str(uuid7()),
        function=task.module_path,
        key=key,
        hash=payload.canonical_hash(encoded) if key is not None else None,
        metadata=_metadata(task, options),
        max_attempts=(dhara_task and dhara_task.max_attempts) or options.max_attempts,
        timeout=dhara_task.timeout if dhara_task else None,
        delay_seconds=dhara_task.delay.total_seconds() if dhara_task and dhara_task.delay else None,
        unique=unique,
        twin_key=_twin_key(call, unique) if unique else None,
        expires=dhara_task.expires if dhara_task else None,
    )
    if input_ids or (dhara_task and (dhara_task.after or dhara_task.when)):
        _add_upstreams(row, input_ids)
    if dhara_task and dhara_task.limits:
        row.line = _line(dhara_task, row)
    return row


def _metadata(task: DjangoTask, options: Options) -> str | None:
    given = hooks.metadata_of(task, options.hooks) if options.hooks else getattr(task, "metadata", None)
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
