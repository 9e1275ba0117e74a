"""Request and response schemas for limits."""

from __future__ import annotations

from uuid import UUID

from pydantic import BaseModel, Field

from django_dhara.api.schemas import (
    MAX_OFFSET,
    MAX_PAGE_SIZE,
    PAGE_SIZE,
    BackendQuery,
    Deadline,
    RequestBody,
    Text,
    Timestamp,
    Type,
)
from django_dhara.stats.limits import Status
from django_dhara.tasks.limits import MAX_NUMBER

_KEY_DESCRIPTION = "The value of `per`; empty if the limit has no `per`. Null if it is a secret, or with `REDACT`."


class LimitQuery(BackendQuery):
    """The query parameters that select a limit, or one of its keys."""

    key: Type | None = Field(None, description="Restrict the request to this key (a value of the limit's `per`).")


class LimitDetailQuery(LimitQuery):
    """The query parameters for showing a limit and a page of its keys."""

    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE, description="The maximum number of keys to return.")
    offset: int = Field(0, ge=0, le=2 * MAX_OFFSET, description="The number of keys to skip.")


class LimitOverride(RequestBody):
    number: int = Field(ge=1, le=MAX_NUMBER, description="The new value of the limit. It overrides the value in code.")


class NewPause(RequestBody):
    reason: Text | None = Field(None, description="Shown on each task that is waiting because of the pause.")
    until: Deadline | None = Field(None, description="When to resume, as a timestamp or in seconds from now.")


class Pause(BaseModel):
    since: Timestamp
    until: Timestamp | None
    reason: str


class Outage(BaseModel):
    opened_at: Timestamp
    error_class: str
    task_id: UUID | None = Field(description="The task that had the error. Null without `view_task`.")
    next_probe_at: Timestamp | None = Field(description="Null while a probe is running.")


class Usage(BaseModel):
    """The fields that describe the usage of a limit, or of one of its keys."""

    status: Status = Field(
        description="`open` means that tasks may start, and `breaker_open` that only probes may. `full` means that all "
        "permits are in use, or that the rate limit is reached."
    )
    number: int | None = Field(description="The current value of the limit, including any override.")
    number_set: int | None = Field(description="The override that was set for this particular limit or key.")
    pause: Pause | None = Field(description="The pause on this particular limit or key, if any.")
    running: int
    waiting: int
    at_least: bool = Field(description="True if counting stopped early, so more than `waiting` tasks may be waiting.")
    next_token_seconds: float | None = Field(
        description="Seconds until the rate limit allows another task to start, or 0 if one can start now. If the "
        "limit has `per`, this is only set for individual keys."
    )
    throttled_seconds: float
    outage: Outage | None = Field(description="Set while this particular breaker or key is open.")
    recovery_permits: int | None = Field(description="How many tasks may run at once while it recovers.")


class Limit(Usage):
    """A concurrency limit, a rate limit or a breaker. If it has `per`, the counts are totals over all its keys."""

    name: str
    backend: str
    number_in_code: int | None
    seconds: float | None = Field(description="The period of a rate limit. Null for a concurrency limit.")
    burst: int | None
    per: str | None
    fifo: bool
    give_up_after: float | None = Field(description="In seconds. Null unless this is a breaker.")
    open_keys: int
    types: list[str] = Field(description="The dotted paths of the functions that use this limit.")


class LimitKey(Usage):
    key: str | None = Field(description=_KEY_DESCRIPTION)


class LimitedTask(BaseModel):
    id: UUID
    type: str
    queue: str
    key: str | None = Field(description=_KEY_DESCRIPTION)
    since: Timestamp = Field(description="When the task started running or, if it is waiting, when it was due.")
    worker_id: UUID | None


class LimitDetail(Limit):
    """A limit with its keys and tasks. Tasks are omitted for users without the `view_task` permission."""

    keys: list[LimitKey] = Field(description="Open, paused and throttled keys first, then those with waiting tasks.")
    key_count: int = Field(description="The number of keys that can be paged through with `offset`.")
    more_keys: bool = Field(description="True if some keys may not be listed. Use `key` to look one up.")
    holders: list[LimitedTask] = Field(description="Up to 20 of the oldest tasks that hold a permit.")
    waiters: list[LimitedTask] = Field(description="Up to 20 of the oldest waiting tasks.")


class PausedFunction(BaseModel):
    type: str
    pause: Pause


class Limits(BaseModel):
    limits: list[Limit]
    paused_functions: list[PausedFunction]


class LimitChanged(BaseModel):
    name: str = Field(description="The name of the limit, or the dotted path of the function.")
    key: str | None
    backend: str
    changed: bool = Field(
        description="False if the state was already as requested. Pausing again still updates the reason and end time."
    )
