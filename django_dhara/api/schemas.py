"""Request and response schemas. The API uses `type` for a task's function and `status` for its state."""

from __future__ import annotations

import re
from datetime import UTC, datetime, timedelta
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
    StrictBool,
    WithJsonSchema,
    model_validator,
)

from django_dhara.api import body
from django_dhara.api.problems import MAX_ERRORS
from django_dhara.api.warnings import WithWarnings
from django_dhara.durations import SMALLEST_TIMESTAMP
from django_dhara.encoding import user_text
from django_dhara.encoding.payload import check_text
from django_dhara.models import MAX_PRIORITY, MIN_PRIORITY
from django_dhara.operate.arguments import parse_spread
from django_dhara.tasks.after import When
from django_dhara.tasks.options import MAX_DELAY, check_queue

#: The default and the maximum number of items on one page of a list.
PAGE_SIZE, MAX_PAGE_SIZE = 50, 200
MAX_OFFSET = 10_000
MAX_TEXT = 255
#: The range of years that a search accepts. Dates must fit in both a UUIDv7 and a PostgreSQL timestamp.
YEARS = 1970, 9000
MAX_TYPE = 1000
#: In a URL, the plus sign of an offset arrives as a space unless it was escaped.
_LOST_PLUS = re.compile(r"(T[\d:.]++) (?=\d\d(?::?\d\d)?$)")


def _parse_datetime(value: object) -> datetime:
    """Parse an RFC 3339 timestamp. It must include a UTC offset."""
    if not isinstance(value, str):
        raise ValueError("must be a string such as 2030-01-31T08:00:00Z")
    try:
        timestamp = user_text.read_iso_datetime(_LOST_PLUS.sub(r"\1+", value))
    except ValueError:
        raise ValueError("must be a time such as 2030-01-31T08:00:00Z") from None
    if timestamp.tzinfo is None:
        raise ValueError("must include a UTC offset, such as Z or +02:00")
    if not YEARS[0] <= timestamp.year <= YEARS[1]:
        raise ValueError(f"must be between the years {YEARS[0]} and {YEARS[1]}")
    return timestamp


def _parse_deadline(value: object) -> datetime | timedelta:
    if isinstance(value, str):
        return _parse_datetime(value)
    if isinstance(value, bool) or not isinstance(value, (int, float)) or not 0 < value <= MAX_DELAY.total_seconds():
        raise ValueError(
            "must be a time such as 2030-01-31T08:00:00Z, or a positive number of seconds (at most 31 years)"
        )
    if value >= SMALLEST_TIMESTAMP:
        moment = datetime.fromtimestamp(value, UTC).isoformat()
        raise ValueError(f'{value} looks like a Unix timestamp; send "{moment}", or a number of seconds from now')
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
    aware_value = timezone.make_aware(value, timezone.get_default_timezone()) if timezone.is_naive(value) else value
    return aware_value.isoformat()


_TIME, _TEXT = {"type": "string", "format": "date-time"}, {"type": "string"}
#: A timestamp in a request. It must include a UTC offset.
Moment = Annotated[datetime, BeforeValidator(_parse_datetime), WithJsonSchema(_TIME)]
#: A timestamp in a request, or a number of seconds from now.
Deadline = Annotated[
    datetime | timedelta, BeforeValidator(_parse_deadline), WithJsonSchema({"anyOf": [_TIME, {"type": "number"}]})
]
Spread = Annotated[float, BeforeValidator(parse_spread), WithJsonSchema({"anyOf": [{"type": "number"}, _TEXT]})]
_ACCEPT_CHANGES = "Continue with the new code if the steps have changed."
_SPREAD = "Make the tasks due one by one over this duration: seconds, or text such as `10m`."
TaskId = Annotated[UUID, BeforeValidator(_parse_task_id)]
#: A timestamp in a response. It always includes a UTC offset.
Timestamp = Annotated[datetime, PlainSerializer(_format_with_offset, return_type=str), WithJsonSchema(_TIME)]
#: A short, non-empty string in a request, such as a name.
Text = Annotated[str, Field(min_length=1, max_length=MAX_TEXT), AfterValidator(_validate_text)]
QueueName = Annotated[str, Field(min_length=1, max_length=MAX_TEXT), AfterValidator(_validate_queue)]
Type = Annotated[str, Field(min_length=1, max_length=MAX_TYPE), AfterValidator(_validate_text)]
Range = Literal["5m", "1h", "24h", "7d"]
Status = Literal["PENDING", "HELD", "RUNNING", "COMPLETED", "DEAD", "CANCELED"]


class RequestBody(BaseModel):
    """The base class of request bodies. Unknown fields and values of the wrong type are rejected."""

    model_config = ConfigDict(extra="forbid", strict=True)

    @model_validator(mode="before")
    @classmethod
    def _trim_unknown_fields(cls, data: object) -> object:
        return body.trim_unknown_fields(data, cls.model_fields)


class NewTask(RequestBody):
    """A call of a registered function."""

    type: Type = Field(description="The dotted path of the function.", examples=["shop.tasks.send_receipt"])
    payload: dict[str, Any] = Field(
        default_factory=dict,
        description='The keyword arguments. To pass positional arguments, send `{"args": [...], "kwargs": {...}}` '
        "with no other keys.",
        examples=[{"order_id": 42}],
    )
    typed: bool | None = Field(
        None,
        description="Whether to convert the arguments to the function's annotated types. They are converted by "
        "default, except for Celery's tasks.",
    )
    queue: QueueName | None = Field(None, description="Defaults to the function's queue.")
    priority: int | None = Field(
        None, ge=MIN_PRIORITY, le=MAX_PRIORITY, description="Highest runs first. Defaults to the function's priority."
    )
    run_at: Moment | None = Field(None, description="The earliest time at which the task may start.")
    max_attempts: int | None = Field(None, ge=1, le=10_000, description="The task is DEAD after this many failed runs.")
    idempotency_key: Text | None = Field(
        None,
        description="If this function already has a task with this key, even a finished one, that task is returned and "
        "nothing is enqueued.",
    )
    after: Annotated[list[TaskId], BeforeValidator(body.limit_id_list)] | None = Field(
        None, description=f"The ids of up to {body.MAX_AFTER:,} tasks that this task waits for."
    )
    when: When | None = Field(
        None, description="When to start: once all `after` tasks succeed (default), all finish, or one is DEAD."
    )
    expires: Deadline | None = Field(
        None, description="A timestamp, or seconds from now. The task is CANCELED if it has not started by then."
    )
    backend: Text | None = Field(None, description="The shard, for a sharded function. By default, the router chooses.")


class NewTasks(RequestBody):
    """A list of tasks to enqueue atomically."""

    tasks: Annotated[list[NewTask], Field(min_length=1), BeforeValidator(body.check_bulk_size)]


class CorrectedArguments(RequestBody):
    """New values for some of a task's arguments."""

    arguments: dict[str, Any] = Field(
        description="The values by parameter name. They are converted to the function's annotated types. Arguments "
        "that are left out, or sent back in their redacted form, are kept.",
        examples=[{"order_id": 42}],
    )
    from_step: Text | None = Field(None, description="A step whose stored failure is forgotten, as with `retry-from`.")
    finished_at: Moment | None = Field(
        None, description="The `finished_at` that you have read. If the task has been retried since, the status is 409."
    )


class Selection(RequestBody):
    """The filters that select tasks. Without a filter, all tasks match."""

    type: Type | None = Field(None, description="The dotted path of the function, or several with commas between.")
    queue: Text | None = Field(None, description="The name of the queue, or several with commas between.")
    has_warnings: bool | None = Field(None, description="Only tasks with warnings, or only those without.")
    retrying: bool | None = Field(
        None, description="If true, match only waiting tasks that have failed before. If false, exclude them."
    )
    created_after: Moment | None = Field(None, description="Match tasks enqueued at or after this time.")
    created_before: Moment | None = Field(None, description="Enqueued before this time.")
    backend: Text | None = Field(None, description="An alias in TASKS. Defaults to the first Dhara backend.")


_SUBTASKS = "Whether to cancel subtasks and called tasks too. They are canceled by default."


class CancelSelection(Selection):
    status: Literal["PENDING", "HELD", "RUNNING"]
    subtasks: StrictBool | None = Field(None, description=_SUBTASKS)


class RetryQuery(BaseModel):
    accept_changes: bool | None = Field(None, description=_ACCEPT_CHANGES)


class CancelQuery(BaseModel):
    subtasks: bool | None = Field(None, description=_SUBTASKS)


class RetrySelection(Selection):
    status: Literal["DEAD", "CANCELED"]
    accept_changes: bool | None = Field(None, description=_ACCEPT_CHANGES)
    spread: Spread | None = Field(None, description=_SPREAD)


class RunNowSelection(Selection):
    status: Literal["PENDING", "HELD"] | None = Field(None, description="Defaults to both.")
    spread: Spread | None = Field(None, description=_SPREAD)


class BackendQuery(BaseModel):
    """The query parameter that selects a backend."""

    model_config = ConfigDict(extra="forbid")

    backend: Text | None = Field(None, description="An alias in TASKS. Defaults to the first Dhara backend.")


class TaskListQuery(BackendQuery):
    """The query parameters for listing tasks."""

    status: Status | None = None
    type: Type | None = Field(None, description="The dotted path of the function, or several with commas between.")
    queue: Text | None = Field(None, description="The name of the queue, or several with commas between.")
    has_warnings: bool | None = Field(None, description="Only tasks with warnings, or only those without.")
    retrying: bool | None = Field(
        None, description="If true, match only waiting tasks that have failed before. If false, exclude them."
    )
    created_after: Moment | None = Field(None, description="Match tasks enqueued at or after this time.")
    created_before: Moment | None = Field(None, description="Enqueued before this time.")
    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    cursor: str | None = Field(
        None, max_length=2000, description="The `next` value from the previous page. Use the same filters."
    )
    offset: int = Field(0, ge=0, le=MAX_OFFSET, description="The number of tasks to skip. A cursor is more efficient.")


class StatsQuery(BackendQuery):
    """The query parameters for the statistics."""

    range: Range = Field("1h", description="The period to report on, ending now.")


class Summary(BaseModel):
    """A task as it appears in a list."""

    id: UUID
    type: str = Field(description="The dotted path of the task's function.")
    status: Status
    queue: str
    priority: int
    backend: str = Field(description="The TASKS alias of the backend that enqueued the task.")
    attempts: int = Field(description="Attempts used by failed and lost runs, plus the current or successful run.")
    max_attempts: int
    retrying: bool = Field(description="True if the task is PENDING or HELD after a failed or lost run.")
    cancel_requested: bool = Field(description="True if the task is running and was asked to stop.")
    idempotency_key: str | None
    error: str | None = Field(description="The exception class of the task's last error.")
    enqueued_at: Timestamp
    run_at: Timestamp = Field(description="When the task is due. During a wait without a timeout, only a placeholder.")
    started_at: Timestamp | None
    attempted_at: Timestamp | None = Field(description="When the task's last run started.")
    finished_at: Timestamp | None
    expires_at: Timestamp | None = Field(description="The task is canceled if it has not started by then.")
    when: When | None = Field(description="The required outcome of its dependencies. Null once the wait is over.")
    reason: str | None = Field(
        description="Why the task was canceled, unless a user canceled it; `…` if redacted. A COMPLETED task has a "
        "reason if its result could not be stored or was erased, and a DEAD task has one if it was given up."
    )


class Payload(BaseModel):
    args: list[Any]
    kwargs: dict[str, Any]


class Run(BaseModel):
    """A run that failed or was lost. A breaker that gives up on the task adds an entry too, without a run."""

    attempt: int = Field(description="A number can repeat, because a breaker's failed probe uses no attempt.")
    ended: Literal["FAILED", "TIMED_OUT", "LOST", "INTERRUPTED"]
    error: str = Field(description="The class of the exception.")
    message: str
    traceback: str
    worker_id: UUID
    started_at: Timestamp
    ended_at: Timestamp


class Correction(BaseModel):
    """A change of a task's arguments."""

    at: Timestamp
    by: str
    changes: dict[str, list[str | None] | None] = Field(
        description="The old and the new value of each changed argument, as shortened JSON text, or null for a value "
        "that was not passed. The whole pair is null if it is redacted or erased."
    )
    removed: int = Field(description="The number of arguments that were removed because they had no parameter.")


class TaskWarning(BaseModel):
    """Damage that a worker has noticed, and that the status of the task does not show."""

    kind: str = Field(description="What has happened, such as `failed_after_commit`.")
    message: str | None = Field(description="The details. Empty once erased, and null if they cannot be redacted.")
    at: Timestamp


class Task(Summary):
    """A task with all its details, including the payload and the result."""

    payload: Payload | dict[str, Any] | None = Field(
        description="The arguments, without secrets and redacted values. Null if they are hidden or cannot be read."
    )
    result: Any = Field(description="The return value of the task's function.")
    progress: Any = Field(description="The most recent progress that the task reported.")
    metadata: dict[str, Any] | None
    timeout: float | None = Field(description="The timeout in seconds. Null if the backend's default applies.")
    keep: float | None = Field(description="The retention period in seconds. Null if the backend's default applies.")
    erase: bool = Field(description="True if the payload and the result are erased once the task has completed.")
    erased: bool = Field(description="True once erased. The payload is then empty, and the result is null.")
    parent_id: UUID | None = Field(description="The id of the task that enqueued this task.")
    worker_id: UUID | None = Field(description="The id of the worker that last ran this task.")
    errors: list[Run] = Field(description="The most recent failed and lost runs, oldest first.")
    warnings: list[TaskWarning] = Field([], description="The warnings of the task, oldest first.")
    corrections: list[Correction] = Field([], description="The most recent corrections, oldest first.")
    limits: dict[str, str] = Field(
        description="The task's key for each limit. A key is empty if the limit has no `per`, and `…` if redacted."
    )
    waits_for: str | None = Field(
        description="What a HELD task, or a task at a sleep, a message or a call, is waiting for. Null for a newly "
        "enqueued task, or if the lookup times out."
    )


class Enqueued(Task):
    duplicate: bool = Field(description="True if an existing task matched the idempotency key or unique key.")


class EnqueuedTasks(BaseModel):
    tasks: list[Enqueued] = Field(description="The tasks, in the same order as in the request.")


class Tasks(BaseModel):
    """One page of the list of tasks."""

    tasks: list[Summary]
    next: str | None = Field(
        description="The cursor for the next page. It may be set even if this page is not full. Null on the last page."
    )


class Canceled(BaseModel):
    id: UUID
    answer: Literal["canceled", "requested", "finished"] = Field(
        description="canceled: the task, or the rest of its job, will not start. requested: the task is running, was "
        "asked to stop, and will not start again. finished: the task had already ended, and is unchanged."
    )


class Retried(WithWarnings):
    id: UUID
    answer: Literal["retried"]


class Flow(BaseModel):
    id: UUID = Field(description="The task that was used to look up the flow.")
    total: int
    counts: dict[str, int] = Field(description="The number of tasks in the flow, by status.")


class FlowChanged(WithWarnings):
    id: UUID
    changed: int = Field(description="The number of tasks that were canceled, asked to stop, retried or deleted.")


class Change(WithWarnings):
    """The progress of a bulk change, which applies an operation to all tasks that match a search."""

    id: UUID
    verb: str = Field(description="The operation: `cancel`, `retry` or `run_now`. The admin can start others, too.")
    search: str = Field(description="The selected tasks, as a query in the admin's search syntax.")
    counts: dict[str, int] = Field(
        description="The number of tasks with each outcome. canceled, requested, retried, hastened: the task was "
        "changed. refused: its status did not allow the change. busy: another transaction had locked it. missing: it "
        "had been deleted. doomed: it would have been canceled again at once."
    )
    spread: float = Field(0, description="In seconds.")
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
    ready: int = Field(description="Tasks that are due. They are counted even if the queue is paused.")
    scheduled: int = Field(description="Tasks that are not due yet, including those at a sleep, a message or a call.")
    retrying: int = Field(description="Scheduled tasks that are waiting to be retried. Limited ones are `in_line`.")
    running: int
    suspects: int = Field(
        description="PENDING tasks that were running when a worker died. No other count includes them."
    )
    awaiting: int = Field(description="HELD tasks that are waiting for other tasks.")
    in_line: int = Field(description="HELD tasks that are waiting because of a limit or a paused function.")
    collected: int = Field(description="Values from `collect()` that are not in a task yet.")
    at_least: bool = Field(description="True if counting stopped early, so there may be more tasks.")
    oldest_ready_at: Timestamp | None = Field(description="When the oldest ready task became due.")


class Queues(BaseModel):
    queues: list[Queue]


class Paused(BaseModel):
    name: str
    backend: str
    paused: bool
    changed: bool = Field(description="False if the queue was already in the requested state.")
    known: bool = Field(
        description="False if no task, function, worker or setting uses this queue, which suggests a misspelled name."
    )


class Worker(BaseModel):
    id: UUID
    name: str
    backend: str
    host: str
    pid: int
    version: str
    status: Literal["ALIVE", "DRAINING", "LATE", "LOST", "STOPPED"]
    queues: list[str] = Field(description="The queues that the worker serves. Empty if it serves all queues.")
    exclude_queues: list[str]
    concurrency: int
    started_at: Timestamp
    heartbeat_at: Timestamp
    stopped_at: Timestamp | None
    memory_bytes: int | None


class Workers(BaseModel):
    workers: list[Worker] = Field(description="Up to 500 workers. Live workers are listed first.")


class Now(BaseModel):
    """The backend's current task counts. Each count is capped at 10,000."""

    ready: int
    scheduled: int
    running: int
    suspects: int
    dead: int
    awaiting: int = Field(description="HELD tasks that are waiting for other tasks.")
    in_line: int = Field(description="HELD tasks that are waiting because of a limit or a paused function.")


class FunctionStats(BaseModel):
    """The statistics of one function in one queue. Times are in seconds."""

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
    """An error response in the RFC 9457 "problem details" format."""

    model_config = ConfigDict(extra="allow")

    type: str
    title: str
    status: int
    detail: str
    field: str = Field("", description="The path of the invalid field, if any, such as `tasks[2].priority`.")
    errors: list[Error] = Field(
        default_factory=list,
        description=f"Up to {MAX_ERRORS} fields that failed schema validation or, if there are none, those of the "
        "first task that was rejected.",
    )
