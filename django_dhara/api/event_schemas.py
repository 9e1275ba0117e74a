"""Request and response schemas for topics and events."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from pydantic import BaseModel, Field

from django_dhara.api.schedule_schemas import Duration
from django_dhara.api.schemas import MAX_PAGE_SIZE, PAGE_SIZE, BackendQuery, Payload, RequestBody, Text, Timestamp


class NewEvent(RequestBody):
    """An event to publish. A task is enqueued for each subscriber of its topic."""

    topic: Text = Field(examples=["order.placed"])
    payload: dict[str, Any] = Field(
        default_factory=dict, description="The keyword arguments for the subscribers.", examples=[{"order_id": 42}]
    )
    typed: bool | None = Field(
        None,
        description="Whether to convert the arguments to each subscriber's annotated types. "
        "They are converted by default.",
    )
    keep: Duration | None = Field(
        None,
        description="How long to keep this event and its arguments for future subscribers, in seconds or as a string "
        "such as 30d. If the topic declares a longer period, that period applies.",
    )
    backend: Text | None = Field(
        None,
        description="The alias in TASKS of the backend that stores the event. Defaults to the topic's backend or, if "
        "the topic is not declared, to the first backend.",
    )


class SubscriberTask(BaseModel):
    """A task that was enqueued for a subscriber of an event."""

    id: UUID
    type: str = Field(description="The dotted path of the subscriber.")


class Published(BaseModel):
    topic: str
    backend: str
    tasks: list[SubscriberTask] = Field(
        description="One task for each subscriber. Empty if the topic has no subscribers."
    )


class Topic(BaseModel):
    name: str
    subscribers: list[str] = Field(description="The dotted paths of the topic's subscribers in this project.")
    published_at: Timestamp | None = Field(description="When the last event was published. Null if no event is stored.")


class Topics(BaseModel):
    topics: list[Topic] = Field(
        description="The topics that have subscribers, and up to 1,000 topics that have stored events."
    )


class EventListQuery(BackendQuery):
    """The query parameters for listing events."""

    topic: Text
    limit: int = Field(PAGE_SIZE, ge=1, le=MAX_PAGE_SIZE)
    cursor: str | None = Field(
        None, max_length=2000, description="The `next` value from the previous page. Use the same topic."
    )


class Event(BaseModel):
    id: UUID
    topic: str
    backend: str
    published_at: Timestamp
    kept_until: Timestamp
    payload: Payload | dict[str, Any] | None = Field(
        description="The arguments, without secrets and redacted values. Null if not stored, hidden or unreadable."
    )
    parent_id: UUID | None = Field(description="The id of the task that published this event.")
    tasks: list[SubscriberTask]


class Events(BaseModel):
    """One page of the list of events."""

    events: list[Event] = Field(description="The events, newest first.")
    next: str | None = Field(description="The cursor for the next page. Null on the last page.")
