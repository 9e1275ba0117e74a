"""Request and response schemas for schedules."""

from __future__ import annotations

import re
from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import BaseModel, BeforeValidator, Field, WithJsonSchema

from django_dhara.api.schemas import (
    MAX_PAGE_SIZE,
    PAGE_SIZE,
    BackendQuery,
    Moment,
    Payload,
    QueueName,
    RequestBody,
    Summary,
    Text,
    Timestamp,
    Type,
)
from django_dhara.encoding import user_text
from django_dhara.models import MAX_PRIORITY, MIN_PRIORITY

ScheduleStatus = Literal["ACTIVE", "LATE", "PAUSED", "ENDED"]


def _parse_duration(value: object) -> float:
    """Parse a duration: a number of seconds, or a string such as 5m, 1h30m, PT5M or 00:05:00."""
    try:
        seconds = _parse_duration_text(value) if isinstance(value, str) else value
        if isinstance(seconds, (int, float)) and not isinstance(seconds, bool):
            return float(seconds)
    except OverflowError:
        raise ValueError("is too long") from None
    raise ValueError("must be a number of seconds, or a string such as 5m or 1h30m")


def _parse_duration_text(text: str) -> float | None:
    units = re.findall(r"[A-Za-z]+", text)
    if "M" in units and not re.search(r"^P|HM|MS", "".join(unit[0].upper() for unit in units)):
        raise ValueError(f"M in {text[:60]!r} could mean minutes or months; write min, or use days or cron for months")
    try:
        length = user_text.read_units(" ".join(text.lower().split()))
        return (user_text.read_duration(text.strip()) if length is None else length).total_seconds()
    except user_text.UnclearText:
        raise
    except ValueError:
        return None


def _normalize_choice(value: object) -> object:
    return value.strip().lower() if isinstance(value, str) else value


#: A duration in a request, converted to seconds.
Duration = Annotated[
    float, BeforeValidator(_parse_duration), WithJsonSchema({"anyOf": [{"type": "number"}, {"type": "string"}]})
]


class NewSchedule(RequestBody):
    """A recurring call of a registered function. Set either `cron` or `every`."""

    type: Type = Field(description="The dotted path of the function.", examples=["shop.tasks.send_report"])
    payload: dict[str, Any] | None = Field(
        default_factory=dict,
        description="The arguments, in the same form as for a task. If null, the existing arguments are kept.",
        examples=[{"shop_id": 42}],
    )
    typed: bool | None = Field(
        None,
        description="Whether to convert the arguments to the function's annotated types. By default, new arguments "
        "are converted. For a Celery task, they are converted only if its existing schedule has typed arguments.",
    )
    cron: Text | None = Field(
        None,
        description="Minute, hour, day of month, month and day of week; or a shortcut such as @daily.",
        examples=["0 3 * * *"],
    )
    every: Duration | None = Field(
        None, description="The interval between scheduled runs, in seconds or as a string such as 5m or 1h30m."
    )
    tz: Text | None = Field(
        None, description="The time zone of `cron`, such as Europe/Berlin. Defaults to the project's time zone."
    )
    overlap: Annotated[Literal["skip", "allow"], BeforeValidator(_normalize_choice)] | None = Field(
        None, description="Whether to `skip` or `allow` a scheduled run while the previous task is unfinished."
    )
    missed: Annotated[Literal["latest", "none", "all"] | int, BeforeValidator(_normalize_choice)] | None = Field(
        None,
        description="Which missed runs to catch up on after a period with no running worker: latest, none, all, or a "
        "number.",
    )
    jitter: Duration | None = Field(None, description="The maximum random delay of each scheduled run.")
    start: Moment | None = Field(None, description="No runs are scheduled before this time.")
    end: Moment | None = Field(None, description="No runs are scheduled after this time.")
    queue: QueueName | None = Field(None, description="Defaults to the function's queue.")
    priority: int | None = Field(
        None, ge=MIN_PRIORITY, le=MAX_PRIORITY, description="Highest runs first. Defaults to the function's priority."
    )


class ScheduleListQuery(BackendQuery):
    """The query parameters for listing schedules."""

    status: ScheduleStatus | None = None
    type: Type | None = Field(None, description="The dotted path of the function.")
    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    cursor: str | None = Field(
        None, max_length=2000, description="The `next` value from the previous page. Use the same filters."
    )


class ScheduleSummary(BaseModel):
    """A schedule as it appears in a list."""

    name: str
    backend: str
    type: str = Field(description="The dotted path of the schedule's function.")
    source: Literal["CODE", "PROGRAM", "ADMIN"] = Field(
        description="Where the schedule was created, and therefore where it can be changed."
    )
    status: ScheduleStatus = Field(
        description="LATE: a run has been due for over a minute, and no worker has enqueued it. ENDED: no more runs "
        "are scheduled."
    )
    queue: str | None = Field(description="Null if the function does not exist in this project.")
    cron: str | None
    every: float | None = Field(description="The interval between scheduled runs, in seconds.")
    tz: str | None = Field(description="Null if the project's time zone applies.")
    next_slot: Timestamp | None
    last_slot: Timestamp | None
    skipped: int = Field(
        description="The number of consecutive runs that were skipped because the previous task had not finished."
    )


class Schedule(ScheduleSummary):
    """A schedule, with its next run times, its last task, and any problems."""

    payload: Payload | dict[str, Any] | None = Field(
        description="The arguments, without secrets and redacted values. Null if they are hidden or cannot be read."
    )
    typed: bool = Field(description="True if any argument has a non-JSON type, such as a datetime.")
    priority: int | None = Field(description="Null if the function's priority applies.")
    overlap: Literal["skip", "allow"]
    missed: int = Field(description="The maximum number of missed runs to catch up on (the most recent ones).")
    jitter: float = Field(description="The maximum random delay of each scheduled run, in seconds.")
    start: Timestamp | None
    end: Timestamp | None
    next: list[Timestamp] = Field(description="The next five run times. Empty while the schedule is paused.")
    last_task: Summary | None = Field(
        description="The most recent task. Null if there is none, it was deleted, or you may not view it."
    )
    troubles: list[str] = Field(description="The schedule's current problems, and how to fix them.")
    warnings: list[str] = Field(
        description="An explanation of the cron expression, if it uses syntax that is often misunderstood."
    )


class Schedules(BaseModel):
    """One page of the list of schedules."""

    schedules: list[ScheduleSummary] = Field(description="Sorted by name.")
    next: str | None = Field(description="The cursor for the next page. Null on the last page.")


class ScheduleChanged(BaseModel):
    name: str
    backend: str
    changed: bool = Field(description="False if the schedule was already in the requested state.")


class ScheduleRun(BaseModel):
    name: str
    backend: str
    task_id: UUID
