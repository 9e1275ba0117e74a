"""Request and response schemas for steps and messages."""

from __future__ import annotations

from typing import Annotated, Any, Literal
from uuid import UUID

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

from django_dhara.api.schemas import MAX_OFFSET, MAX_PAGE_SIZE, PAGE_SIZE, RequestBody, Text, Timestamp, Type
from django_dhara.errors import StepError
from django_dhara.steps.messages import SendResult
from django_dhara.steps.records import MAX_NAME_LENGTH, check_name

#: The longest value that a list of steps includes, in characters, and the maximum number of called tasks per step.
MAX_VALUE_LENGTH, MAX_CALLS = 100_000, 1000


def _validate_name(name: str) -> str:
    try:
        return check_name(name)
    except StepError as error:
        raise ValueError(str(error)) from None


class NewMessage(RequestBody):
    """A message for a task, which gets the value from `context.receive(name)`."""

    name: Annotated[str, Field(min_length=1, max_length=MAX_NAME_LENGTH), AfterValidator(_validate_name)] = Field(
        examples=["paid"]
    )
    value: Any = Field(None, description="Any JSON value.", examples=[{"fee": "0.30"}])


class NewKeyedMessage(NewMessage):
    """A message for the task that has this function and idempotency key."""

    type: Type = Field(description="The dotted path of the function.", examples=["shop.tasks.fulfill"])
    idempotency_key: Text = Field(examples=["order-42"])
    backend: Text | None = Field(None, description="An alias in TASKS. Defaults to the function's backend.")


class Sent(BaseModel):
    id: UUID = Field(description="The id of the task.")
    name: str
    answer: SendResult = Field(
        description="sent: the task will receive the message. duplicate: a message with this name was sent before, and "
        "the first one counts. late: the wait has timed out. finished: the task has ended; a DEAD or CANCELED task "
        "keeps the message, and receives it if it is retried."
    )


class NamedStep(RequestBody):
    """The step that a request is about."""

    name: str = Field(min_length=1, description="The name, as in the list of the task's steps.", examples=["ship"])


class Skipped(BaseModel):
    id: UUID
    answer: Literal["skipped"]


class StepListQuery(BaseModel):
    """The query parameters for listing a task's steps."""

    model_config = ConfigDict(extra="forbid")

    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    offset: int = Field(0, ge=0, le=MAX_OFFSET, description="The number of steps to skip.")


class Step(BaseModel):
    """A step or a wait of a task, or a message that was sent to it."""

    kind: Literal["STEP", "EACH", "SLEEP", "MESSAGE", "CALL"]
    name: str
    status: Literal["OPEN", "SENT", "DONE", "TIMED_OUT", "FAILED"] = Field(
        description="SENT: the message has arrived or the called tasks have ended, but no run has seen that yet."
    )
    is_waiting: bool = Field(description="True if the task is waiting here. An OPEN step may have been left behind.")
    started_at: Timestamp
    ended_at: Timestamp | None
    deadline: Timestamp | None = Field(description="When a sleep ends or a wait times out. Null without a timeout.")
    value: Any = Field(
        description="The step's value or the message. For a call, the list of results. If FAILED, the error's text."
    )
    value_omitted: bool = Field(
        description=f'True if the value is left out, because DHARA["REDACT"] is set, it has more than '
        f"{MAX_VALUE_LENGTH:,} characters, or it belongs to a call and the token is limited to some queues."
    )
    rows_done: int | None = Field(description="For EACH, the number of rows that have been processed.")
    rows_total: int | None = Field(description="For EACH, the number of all rows, if it is known.")
    tasks: list[UUID] = Field(
        description=f"For a call, the first {MAX_CALLS:,} called tasks. Empty if the token is limited to some queues."
    )


class Steps(BaseModel):
    """One page of a task's steps."""

    steps: list[Step] = Field(description="The steps, in the order in which they began.")
    total: int = Field(description="The number of steps that the task has.")
