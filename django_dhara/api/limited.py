"""Requests and answers about limits."""

from __future__ import annotations

from uuid import UUID

from pydantic import BaseModel, Field

from django_dhara.api.schemas import MAX_OFFSET, MAX_PAGE, PAGE, Deadline, OfBackend, Sent, Text, Told, Type
from django_dhara.limits import MAX_NUMBER
from django_dhara.stats.limits import Status

_KEY = 'The value of `per`; empty without it. Null while DHARA["REDACT"] is set.'


class OfKey(OfBackend):
    """Parameters of a call about a limit, or about one of its keys."""

    key: Type | None = Field(None, description="Only this value of the limit's `per`.")


class OfKeys(OfKey):
    """The parameters of one limit with its keys."""

    limit: int = Field(PAGE, ge=1, le=MAX_PAGE, description="The most keys.")
    offset: int = Field(0, ge=0, le=2 * MAX_OFFSET, description="Keys to skip.")


class NewNumber(Sent):
    number: int = Field(ge=1, le=MAX_NUMBER, description="In place of the number in the code.")


class NewPause(Sent):
    reason: Text | None = Field(None, description="Shown with each task that waits because of it.")
    until: Deadline | None = Field(None, description="When it ends by itself: a time, or seconds from now.")


class Pause(BaseModel):
    since: Told
    until: Told | None
    reason: str


class Usage(BaseModel):
    """What a limit and a key have in common."""

    status: Status = Field(description="full: all slots are taken, or a rate has no token.")
    number: int | None = Field(description="The number in force.")
    number_set: int | None = Field(description="The number that somebody has set for exactly this limit or key.")
    pause: Pause | None = Field(description="The pause of exactly this limit or key.")
    running: int
    waiting: int
    at_least: bool = Field(description="True: `waiting` stopped at a limit, and there may be more.")
    next_token_seconds: float | None = Field(description="Of a rate, or with `per` of its keys. 0: there is one.")
    throttled_seconds: float


class Limit(Usage):
    """A limit or a rate. With `per`, its counts are those of all keys together."""

    name: str
    backend: str
    number_in_code: int | None
    seconds: float | None = Field(description="The period of a rate. Null: it limits how many run at once.")
    burst: int | None
    per: str | None
    fifo: bool
    types: list[str] = Field(description="The dotted paths of the functions that have it.")


class LimitKey(Usage):
    key: str | None = Field(description=_KEY)


class LimitedTask(BaseModel):
    id: UUID
    type: str
    queue: str
    key: str | None = Field(description=_KEY)
    since: Told = Field(description="The start of its run; or, if it waits, when it is or was due.")
    worker_id: UUID | None


class LimitDetail(Limit):
    """A limit with its keys and tasks. Tasks are left out for users without `view_task`."""

    keys: list[LimitKey] = Field(description="Paused and throttled ones first, then those with waiting tasks.")
    key_count: int = Field(description="How many keys `offset` can reach.")
    more_keys: bool = Field(description="True: there may be others. Ask for them by `key`.")
    holders: list[LimitedTask] = Field(description="The oldest tasks that have a slot; at most 20.")
    waiters: list[LimitedTask] = Field(description="The oldest tasks that wait; at most 20.")


class PausedFunction(BaseModel):
    type: str
    pause: Pause


class Limits(BaseModel):
    limits: list[Limit]
    paused_functions: list[PausedFunction]


class LimitChanged(BaseModel):
    name: str = Field(description="Of the limit, or the path of the function.")
    key: str | None
    backend: str
    changed: bool = Field(description="False: it was so already. A pause still gets its new reason and end.")
