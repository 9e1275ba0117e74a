"""What the HTTP API accepts and returns for schedules."""

from __future__ import annotations

from typing import Annotated, Any, Literal
from uuid import UUID

from django.utils.dateparse import parse_duration
from pydantic import BaseModel, BeforeValidator, Field, WithJsonSchema

from django_dhara import search
from django_dhara.api.schemas import (
    MAX_PAGE_SIZE,
    PAGE_SIZE,
    Moment,
    OfBackend,
    Payload,
    QueueName,
    Sent,
    Summary,
    Text,
    Timestamp,
    Type,
)
from django_dhara.models import MAX_PRIORITY, MIN_PRIORITY

ScheduleStatus = Literal["ACTIVE", "LATE", "PAUSED", "ENDED"]


def _parse_duration(value: object) -> float:
    """Read a duration: a number of seconds, or a text such as 5m, 1h30m, PT5M or 00:05:00."""
    try:
        seconds = _parse_duration_text(value) if isinstance(value, str) else value
        if isinstance(seconds, (int, float)) and not isinstance(seconds, bool):
            return float(seconds)
    except OverflowError:
        raise ValueError("is too long") from None
    raise ValueError("must be a number of seconds, or a string such as 5m or 1h30m")


def _parse_duration_text(text: str) -> float | None:
    try:
        return search.parse_duration_seconds(text.replace(" ", "").lower())
    except ValueError:
        length = parse_duration(text.strip())
        return None if length is None else length.total_seconds()


def _normalize_choice(value: object) -> object:
    return value.strip().lower() if isinstance(value, str) else value


#: A length of time in a request.
Duration = Annotated[
    float, BeforeValidator(_parse_duration), WithJsonSchema({"anyOf": [{"type": "number"}, {"type": "string"}]})
]


class NewSchedule(Sent):
    """A recurring call of a registered function. Give `cron` or `every`."""

    type: Type = Field(description="The dotted path of the function.", examples=["shop.tasks.send_report"])
    payload: dict[str, Any] = Field(
        default_factory=dict, description="Its arguments, as for a task.", examples=[{"shop_id": 42}]
    )
    cron: Text | None = Field(
        None,
        description="Minute, hour, day of month, month and day of week; or a nickname such as @daily.",
        examples=["0 3 * * *"],
    )
    every: Duration | None = Field(
        None, description="The time between two slots: seconds, or a string such as 5m or 1h30m."
    )
    tz: Text | None = Field(
        None, description="The time zone of `cron`, such as Europe/Berlin. Defaults to the project's time zone."
    )
    overlap: Annotated[Literal["skip", "allow"], BeforeValidator(_normalize_choice)] | None = Field(
        None, description="skip: a slot is skipped if the previous task has not ended. allow: the slot runs anyway."
    )
    missed: Annotated[Literal["latest", "none", "all"] | int, BeforeValidator(_normalize_choice)] | None = Field(
        None,
        description="Which slots run late if no worker was running when they were due: latest, none, all, or a number.",
    )
    jitter: Duration | None = Field(None, description="The maximum random delay of each slot.")
    start: Moment | None = Field(None, description="The schedule has no slots before this time.")
    end: Moment | None = Field(None, description="The schedule has no slots after this time.")
    queue: QueueName | None = Field(None, description="Defaults to the function's queue.")
    priority: int | None = Field(
        None, ge=MIN_PRIORITY, le=MAX_PRIORITY, description="Higher runs sooner. Defaults to the function's priority."
    )


class OfSchedules(OfBackend):
    """The parameters of the list of schedules."""

    status: ScheduleStatus | None = None
    type: Type | None = Field(None, description="The dotted path of the function.")
    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    cursor: str | None = Field(
        None, max_length=2000, description="The `next` value of the previous page, with the same filters."
    )


class ScheduleSummary(BaseModel):
    """A schedule, as lists show it."""

    name: str
    backend: str
    type: str = Field(description="The dotted path of its function.")
    source: Literal["CODE", "PROGRAM", "ADMIN"] = Field(
        description="Where the schedule was created, and therefore where it can be changed."
    )
    status: ScheduleStatus = Field(
        description="LATE: no worker has taken a slot that was due a minute ago. ENDED: the schedule has no more slots."
    )
    queue: str | None = Field(description="Null if this project does not have the function.")
    cron: str | None
    every: float | None = Field(description="In seconds.")
    tz: str | None = Field(description="Null if the project's time zone applies.")
    next_slot: Timestamp | None
    last_slot: Timestamp | None
    skipped: int = Field(
        description="The number of consecutive slots that were skipped because the previous task had not ended."
    )


class Schedule(ScheduleSummary):
    """A schedule, with its next slots, its last task, and any problems."""

    payload: Payload | dict[str, Any] | None = Field(
        description='As returned by DHARA["REDACT"]. Null if it is hidden or cannot be read.'
    )
    priority: int | None = Field(description="Null if the function's priority applies.")
    overlap: Literal["skip", "allow"]
    missed: int = Field(description="How many of the most recent missed slots run late.")
    jitter: float = Field(description="In seconds.")
    start: Timestamp | None
    end: Timestamp | None
    next: list[Timestamp] = Field(description="The next five slots. Empty while it is paused.")
    last_task: Summary | None = Field(
        description="Null if there is none, it was deleted, or you do not have permission to see it."
    )
    troubles: list[str] = Field(description="What is wrong, and what to do.")
    warnings: list[str] = Field(
        description="An explanation of the cron line, if it is of a kind that is often misread."
    )


class Schedules(BaseModel):
    """One page of a list."""

    schedules: list[ScheduleSummary] = Field(description="Sorted by name.")
    next: str | None = Field(description="The cursor of the next page. Null on the last page.")


class ScheduleChanged(BaseModel):
    name: str
    backend: str
    changed: bool = Field(description="False if it was already in this state.")


class ScheduleRun(BaseModel):
    name: str
    backend: str
    task_id: UUID
