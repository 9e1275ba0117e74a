"""What the HTTP API accepts and returns for topics and events."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from pydantic import BaseModel, Field

from django_dhara.api.schedule_schemas import Duration
from django_dhara.api.schemas import MAX_PAGE_SIZE, PAGE_SIZE, OfBackend, Payload, Sent, Text, Timestamp


class NewEvent(Sent):
    """An event. Each subscriber of its topic gets a task."""

    topic: Text = Field(examples=["order.placed"])
    payload: dict[str, Any] = Field(
        default_factory=dict, description="The subscribers' arguments, by name.", examples=[{"order_id": 42}]
    )
    keep: Duration | None = Field(
        None,
        description="Keep this event with its arguments for new subscribers: seconds, or a string such as 30d. It is "
        "kept for at least as long as its topic declares.",
    )
    backend: Text | None = Field(
        None, description="The alias in TASKS that stores it. Defaults to the topic's backend, or else the first one."
    )


class Consequence(BaseModel):
    """A task of a subscriber."""

    id: UUID
    type: str = Field(description="The dotted path of the subscriber.")


class Published(BaseModel):
    topic: str
    backend: str
    tasks: list[Consequence] = Field(description="One task for each subscriber. Empty if the topic has no subscribers.")


class Topic(BaseModel):
    name: str
    subscribers: list[str] = Field(description="The dotted paths of the functions that subscribe in this site's code.")
    published_at: Timestamp | None = Field(description="The last event. Null if none is stored.")


class Topics(BaseModel):
    topics: list[Topic] = Field(
        description="Topics with subscribers or stored events, of which at most 1,000 are listed."
    )


class OfTopic(OfBackend):
    """The parameters of the list of events."""

    topic: Text
    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    cursor: str | None = Field(
        None, max_length=2000, description="The `next` value of the previous page, with the same topic."
    )


class Event(BaseModel):
    id: UUID
    topic: str
    backend: str
    published_at: Timestamp
    kept_until: Timestamp
    payload: Payload | dict[str, Any] | None = Field(
        description='As returned by DHARA["REDACT"]. Null if it was not kept, is hidden, or cannot be read.'
    )
    parent_id: UUID | None = Field(description="The task that published it.")
    tasks: list[Consequence]


class Events(BaseModel):
    """One page of a list."""

    events: list[Event] = Field(description="The newest first.")
    next: str | None = Field(description="The cursor of the next page. Null on the last page.")
