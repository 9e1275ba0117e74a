"""Request and response schemas. In the API, a task's function is called `type`, and its state `status`."""

from __future__ import annotations

from datetime import datetime, timedelta
from typing import Annotated, Any, Literal
from uuid import UUID

from django.utils import timezone
from pydantic import (
    AfterValidator,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    PlainSerializer,
    WithJsonSchema,
    model_validator,
)

from django_dhara.api import body
from django_dhara.api.problems import MAX_ERRORS
from django_dhara.encoding.payload import check_text
from django_dhara.models import MAX_PRIORITY, MIN_PRIORITY
from django_dhara.states import State
from django_dhara.tasks.after import When
from django_dhara.tasks.options import MAX_DELAY, check_queue

#: Tasks on one page of a list: the default, and the maximum.
PAGE_SIZE, MAX_PAGE_SIZE = 50, 200
MAX_OFFSET = 10_000
MAX_TEXT = 255
#: The years that searches accept. They must fit both the timestamp in a UUIDv7 and a PostgreSQL timestamp.
YEARS = 1970, 9000
MAX_TYPE = 1000


def _parse_datetime(value: object) -> datetime:
    """Read a time with an offset, in the form of RFC 3339."""
    if not isinstance(value, str):
        raise ValueError("must be a string such as 2030-01-31T08:00:00Z")
    try:
        parsed = datetime.fromisoformat(value)
    except ValueError:
        raise ValueError("must be a time such as 2030-01-31T08:00:00Z") from None
    if parsed.tzinfo is None:
        raise ValueError("must have an offset, such as Z or +02:00")
    if not YEARS[0] <= parsed.year <= YEARS[1]:
        raise ValueError(f"must be between the years {YEARS[0]} and {YEARS[1]}")
    return parsed


def _parse_deadline(value: object) -> datetime | timedelta:
    if isinstance(value, str):
        return _parse_datetime(value)
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= MAX_DELAY.total_seconds():
        raise ValueError(
            "must be a time such as 2030-01-31T08:00:00Z, or a positive number of seconds, up to a hundred years"
        )
    return timedelta(seconds=value)


def _parse_task_id(value: object) -> UUID:
    if not body.is_id(value):
        raise ValueError("must be the id of a task")
    return UUID(str(value))


def _validate_text(value: str) -> str:
    return check_text(value, "it", max_length=MAX_TYPE)


def _validate_queue(value: str) -> str:
    check_queue(value, "it")
    return value


def _format_with_offset(value: datetime) -> str:
    aware = timezone.make_aware(value, timezone.get_default_timezone()) if timezone.is_naive(value) else value
    return aware.isoformat()


_TIME = {"type": "string", "format": "date-time"}
#: A time in a request.
Moment = Annotated[datetime, BeforeValidator(_parse_datetime), WithJsonSchema(_TIME)]
#: A time in a request, or a number of seconds from now.
Deadline = Annotated[
    datetime | timedelta, BeforeValidator(_parse_deadline), WithJsonSchema({"anyOf": [_TIME, {"type": "number"}]})
]
TaskId = Annotated[UUID, BeforeValidator(_parse_task_id)]
#: A time in a response.
Timestamp = Annotated[datetime, PlainSerializer(_format_with_offset, return_type=str), WithJsonSchema(_TIME)]
#: A name in a request.
Text = Annotated[str, Field(min_length=1, max_length=MAX_TEXT), AfterValidator(_validate_text)]
QueueName = Annotated[str, Field(min_length=1, max_length=MAX_TEXT), AfterValidator(_validate_queue)]
Type = Annotated[str, Field(min_length=1, max_length=MAX_TYPE), AfterValidator(_validate_text)]
Range = Literal["5m", "1h", "24h", "7d"]
Status = Literal["PENDING", "HELD", "RUNNING", "COMPLETED", "DEAD", "CANCELED"]


class Sent(BaseModel):
    """A request body. Unknown fields and values of another type are errors."""

    model_config = ConfigDict(extra="forbid", strict=True)

    @model_validator(mode="before")
    @classmethod
    def _trim_unknown_fields(cls, given: object) -> object:
        return body.trim_unknown_fields(given, cls.model_fields)


class NewTask(Sent):
    """A call of a registered function."""

    type: Type = Field(description="The dotted path of the function.", examples=["shop.tasks.send_receipt"])
    payload: dict[str, Any] = Field(
        default_factory=dict,
        description='Its arguments by name. Or `{"args": [...], "kwargs": {...}}`, without other keys.',
        examples=[{"order_id": 42}],
    )
    queue: QueueName | None = Field(None, description="Defaults to the function's queue.")
    priority: int | None = Field(
        None, ge=MIN_PRIORITY, le=MAX_PRIORITY, description="Higher runs sooner. Defaults to the function's priority."
    )
    run_at: Moment | None = Field(None, description="The earliest start.")
    max_attempts: int | None = Field(None, ge=1, le=10_000, description="The task is DEAD after this many failed runs.")
    idempotency_key: Text | None = Field(
        None,
        description="If a task of this function already has this key, finished or not, that task is returned and "
        "nothing is enqueued.",
    )
    after: Annotated[list[TaskId], BeforeValidator(body.limit_id_list)] | None = Field(
        None, description=f"The ids of the tasks that it waits for; at most {body.MAX_AFTER:,}."
    )
    when: When | None = Field(
        None, description="Start when all tasks in `after` have succeeded (default), all have ended, or one is dead."
    )
    expires: Deadline | None = Field(
        None, description="A time, or seconds from now. The task is CANCELED if it has not started by then."
    )


class NewTasks(Sent):
    """Tasks to enqueue together: either all are enqueued, or none."""

    tasks: Annotated[list[NewTask], Field(min_length=1), BeforeValidator(body.check_bulk_size)]


class Selection(Sent):
    """The filters that select tasks. Without a filter, all tasks match."""

    type: Type | None = Field(None, description="The dotted path of the function.")
    queue: Text | None = None
    retrying: bool | None = Field(
        None, description="If true, only waiting tasks that have failed before. If false, only other tasks."
    )
    created_after: Moment | None = Field(None, description="Enqueued at this time or later.")
    created_before: Moment | None = Field(None, description="Enqueued before this time.")
    backend: Text | None = Field(None, description="An alias in TASKS; by default the first.")


class CancelSelection(Selection):
    status: Literal["PENDING", "HELD", "RUNNING"]


class RetrySelection(Selection):
    status: Literal["DEAD", "CANCELED"]


class OfBackend(BaseModel):
    """Parameters of a call about one backend."""

    model_config = ConfigDict(extra="forbid")

    backend: Text | None = Field(None, description="An alias in TASKS; by default the first.")


class Listing(OfBackend):
    """The parameters of the list of tasks."""

    status: Status | None = None
    type: Type | None = Field(None, description="The dotted path of the function.")
    queue: Text | None = None
    retrying: bool | None = Field(
        None, description="If true, only waiting tasks that have failed before. If false, only other tasks."
    )
    created_after: Moment | None = Field(None, description="Enqueued at this time or later.")
    created_before: Moment | None = Field(None, description="Enqueued before this time.")
    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    cursor: str | None = Field(
        None, max_length=2000, description="The `next` value of the previous page, with the same filters."
    )
    offset: int = Field(0, ge=0, le=MAX_OFFSET, description="The number of tasks to skip. A cursor is more efficient.")


class OfRange(OfBackend):
    """The parameters of the statistics."""

    range: Range = Field("1h", description="The period to report on, ending now.")


class Summary(BaseModel):
    """A task, as lists show it."""

    id: UUID
    type: str = Field(description="The dotted path of its function.")
    status: Status
    queue: str
    priority: int
    backend: str = Field(description="The alias in TASKS with which it was enqueued.")
    attempts: int = Field(description="Runs that failed or were lost, and the current or successful one.")
    max_attempts: int
    retrying: bool = Field(description="True if the task is PENDING or HELD after a failed or lost run.")
    cancel_requested: bool = Field(description="True if the task is running and was asked to stop.")
    idempotency_key: str | None
    error: str | None = Field(description="The class of its last error.")
    enqueued_at: Timestamp
    run_at: Timestamp
    started_at: Timestamp | None
    attempted_at: Timestamp | None = Field(description="The start of its last run.")
    finished_at: Timestamp | None
    expires_at: Timestamp | None = Field(description="The task is canceled if it has not started by then.")
    when: When | None = Field(
        description="The condition on the tasks that it waits for. Set until the task is released."
    )
    reason: str | None = Field(
        description="Why the task was canceled, unless that was on request; `…` if redacted. A COMPLETED task has a "
        "reason if its result could not be stored, and a DEAD task if it was discarded."
    )


class Payload(BaseModel):
    args: list[Any]
    kwargs: dict[str, Any]


class Run(BaseModel):
    """A run that failed or was lost."""

    attempt: int
    ended: Literal["FAILED", "TIMED_OUT", "LOST", "INTERRUPTED"]
    error: str = Field(description="The class of the exception.")
    message: str
    traceback: str
    worker_id: UUID
    started_at: Timestamp
    ended_at: Timestamp


class Task(Summary):
    """A task, with its large fields."""

    payload: Payload | dict[str, Any] | None = Field(
        description='As returned by DHARA["REDACT"]. Null if it is hidden or cannot be read.'
    )
    result: Any = Field(description="What its function returned.")
    progress: Any = Field(description="The last progress that its function reported.")
    metadata: dict[str, Any] | None
    timeout: float | None = Field(description="In seconds. Null if the backend's default applies.")
    parent_id: UUID | None = Field(description="The task that enqueued it.")
    worker_id: UUID | None = Field(description="The worker of its last run.")
    errors: list[Run] = Field(description="The last failed and lost runs, oldest first.")
    limits: dict[str, str] = Field(description="Its key under each limit: empty without `per`, `…` if redacted.")
    waits_for: str | None = Field(
        description="What a HELD task waits for, in words. Null for a new task, or if it takes too long to find out."
    )


class Enqueued(Task):
    duplicate: bool = Field(
        description="True if a task with this idempotency key, or an equal unique task, already existed."
    )


class EnqueuedTasks(BaseModel):
    tasks: list[Enqueued] = Field(description="In the order of the request.")


class Tasks(BaseModel):
    """One page of a list."""

    tasks: list[Summary]
    next: str | None = Field(
        description="The cursor of the next page, even if this one is not full. Null on the last page."
    )


class Canceled(BaseModel):
    id: UUID
    answer: Literal["canceled", "requested", "finished"] = Field(
        description="canceled: it will not start. requested: it is running, was asked to stop, and will not start "
        "again. finished: it had already ended, and is unchanged."
    )


class Retried(BaseModel):
    id: UUID
    answer: Literal["retried"]


class Flow(BaseModel):
    id: UUID = Field(description="The task that was used to look up the flow.")
    total: int
    counts: dict[str, int] = Field(description="The number of its tasks in each status.")


class FlowChanged(BaseModel):
    id: UUID
    changed: int = Field(description="How many tasks were canceled or asked to stop, retried, or deleted.")


class Change(BaseModel):
    """A change of all tasks that match a search, and its progress."""

    id: UUID
    verb: str = Field(description="cancel or retry. Changes started in the admin can have other verbs.")
    search: str = Field(description="The selected tasks, as a query in the admin's search syntax.")
    counts: dict[str, int] = Field(
        description="Tasks by result. canceled, requested, retried: changed. refused: their status did not allow it. "
        "busy: another transaction had locked them. missing: they were deleted."
    )
    more: bool = Field(description="True if the change has not finished and must be continued.")
    begun_by: str
    begun_at: Timestamp
    stopped_at: Timestamp | None
    finished_at: Timestamp | None


class Queue(BaseModel):
    name: str
    backend: str
    paused: bool
    paused_at: Timestamp | None
    ready: int = Field(description="Due tasks, even if the queue is paused.")
    scheduled: int = Field(description="Tasks whose `run_at` is in the future.")
    retrying: int = Field(description="Scheduled tasks that have failed before.")
    running: int
    suspects: int = Field(
        description="PENDING tasks that were running when a worker died. No other count includes them."
    )
    awaiting: int = Field(description="HELD tasks that wait for other tasks.")
    in_line: int = Field(description="HELD tasks that wait under a limit, or for a paused function.")
    at_least: bool = Field(description="True if counting stopped early, so there may be more tasks.")
    oldest_ready_at: Timestamp | None = Field(description="When the oldest ready task became due.")


class Queues(BaseModel):
    queues: list[Queue]


class Paused(BaseModel):
    name: str
    backend: str
    paused: bool
    changed: bool = Field(description="False if it was already in this state.")
    known: bool = Field(
        description="False if no task, function, worker or setting uses a queue of this name. It may be misspelled."
    )


class Worker(BaseModel):
    id: UUID
    name: str
    backend: str
    host: str
    pid: int
    version: str
    status: Literal["ALIVE", "DRAINING", "LATE", "LOST", "STOPPED"]
    queues: list[str] = Field(description="The queues that it serves. Empty if it serves all queues.")
    exclude_queues: list[str]
    concurrency: int
    started_at: Timestamp
    heartbeat_at: Timestamp
    stopped_at: Timestamp | None
    memory_bytes: int | None


class Workers(BaseModel):
    workers: list[Worker] = Field(description="Live workers first; at most 500.")


class Now(BaseModel):
    """Current tasks of the backend. Each count stops at 10,000."""

    ready: int
    scheduled: int
    running: int
    suspects: int
    dead: int
    awaiting: int = Field(description="HELD tasks that wait for other tasks.")
    in_line: int = Field(description="HELD tasks that wait under a limit, or for a paused function.")


class FunctionStats(BaseModel):
    """What happened to one function in one queue. Times are in seconds."""

    queue: str
    type: str = Field(description="The dotted path of the function.")
    completed: int
    failed: int = Field(description="Runs that ended with an error or a timeout.")
    dead: int
    canceled: int
    lost: int = Field(description="Runs whose lease expired.")
    snoozed: int
    interrupted: int
    latency_p50: float | None = Field(description="The time from when the task was due until a worker claimed it.")
    latency_p95: float | None
    latency_p99: float | None
    run_p50: float | None = Field(description="The duration of a run.")
    run_p95: float | None
    run_p99: float | None


class Stats(BaseModel):
    backend: str
    range: Range
    now: Now | None
    functions: list[FunctionStats]


class Error(BaseModel):
    field: str
    message: str


class ProblemDocument(BaseModel):
    """What went wrong (RFC 9457)."""

    model_config = ConfigDict(extra="allow")

    type: str
    title: str
    status: int
    detail: str
    field: str = Field("", description="The invalid value, if there is one, such as `tasks[2].priority`.")
    errors: list[Error] = Field(
        default_factory=list,
        description=f"Up to {MAX_ERRORS} malformed values, or else the first value that the project rejects.",
    )


#: All states; a test compares them with `Status`.
STATUSES = tuple(State.values)
