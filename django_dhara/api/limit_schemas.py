"""Request and response schemas for limits."""

from __future__ import annotations

from uuid import UUID

from pydantic import BaseModel, Field

from django_dhara.api.schemas import (
    MAX_OFFSET,
    MAX_PAGE_SIZE,
    PAGE_SIZE,
    Deadline,
    OfBackend,
    Sent,
    Text,
    Timestamp,
    Type,
)
from django_dhara.limits.options import MAX_NUMBER
from django_dhara.stats.limits import Status

_KEY_DESCRIPTION = 'The value of `per`; empty if the limit has no `per`. Null while DHARA["REDACT"] is set.'


class OfKey(OfBackend):
    """Parameters of a call about a limit, or about one of its keys."""

    key: Type | None = Field(None, description="Restrict the request to this key (a value of the limit's `per`).")


class OfKeys(OfKey):
    """The parameters of one limit with its keys."""

    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE, description="The maximum number of keys to return.")
    offset: int = Field(0, ge=0, le=2 * MAX_OFFSET, description="The number of keys to skip.")


class NewNumber(Sent):
    number: int = Field(ge=1, le=MAX_NUMBER, description="Overrides the number declared in code.")


class NewPause(Sent):
    reason: Text | None = Field(None, description="Shown with each task that waits because of the pause.")
    until: Deadline | None = Field(None, description="When the pause ends automatically: a time, or seconds from now.")


class Pause(BaseModel):
    since: Timestamp
    until: Timestamp | None
    reason: str


class Usage(BaseModel):
    """What a limit and a key have in common."""

    status: Status = Field(description="full: all slots are taken, or the rate limit is reached.")
    number: int | None = Field(description="The number that currently applies.")
    number_set: int | None = Field(description="The override that was set for this particular limit or key.")
    pause: Pause | None = Field(description="The pause of this particular limit or key.")
    running: int
    waiting: int
    at_least: bool = Field(description="True if counting stopped early, so more than `waiting` tasks may be waiting.")
    next_token_seconds: float | None = Field(
        description="Seconds until the rate (with `per`, one of its keys) has a token. 0 if one is available."
    )
    throttled_seconds: float


class Limit(Usage):
    """A limit or a rate. With `per`, its counts are those of all keys together."""

    name: str
    backend: str
    number_in_code: int | None
    seconds: float | None = Field(description="The period of a rate. Null for a concurrency limit.")
    burst: int | None
    per: str | None
    fifo: bool
    types: list[str] = Field(description="The dotted paths of the functions that use this limit.")


class LimitKey(Usage):
    key: str | None = Field(description=_KEY_DESCRIPTION)


class LimitedTask(BaseModel):
    id: UUID
    type: str
    queue: str
    key: str | None = Field(description=_KEY_DESCRIPTION)
    since: Timestamp = Field(description="When the task's run started or, for a waiting task, its due time.")
    worker_id: UUID | None


class LimitDetail(Limit):
    """A limit with its keys and tasks. Tasks are left out for users without `view_task`."""

    keys: list[LimitKey] = Field(description="Paused and throttled keys first, then those with waiting tasks.")
    key_count: int = Field(description="How many keys `offset` can reach.")
    more_keys: bool = Field(description="True if there may be more keys. Look them up with `key`.")
    holders: list[LimitedTask] = Field(description="The oldest tasks that hold a slot; at most 20.")
    waiters: list[LimitedTask] = Field(description="The oldest tasks that wait; at most 20.")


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
        description="False if it was already in this state. A pause still gets the new reason and end time."
    )
