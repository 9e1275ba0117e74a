"""Published events, and the tasks that they started."""

from __future__ import annotations

import uuid

from django.db import models
from django.db.models.functions import Now

from django_dhara.models.bounds import readable


class Event(models.Model):
    """A published event. It records each subscriber's task, so that no subscriber receives the event twice."""

    id = models.UUIDField(
        primary_key=True, default=uuid.uuid4, editable=False, help_text="A version 7 (time-ordered) UUID."
    )
    backend = models.CharField(help_text="The alias (in TASKS) of the backend that stores the event.")
    topic = models.CharField()
    payload = models.JSONField(null=True, help_text="The event's arguments, or null if they are not stored.")
    published_at = models.DateTimeField(db_default=Now())
    kept_until = models.DateTimeField()
    parent_id = models.UUIDField(null=True, help_text="The id of the task that published the event.")
    tasks = models.JSONField(default=dict, help_text="Maps each subscriber's dotted path to the id of its task.")

    class Meta:
        db_table = "dhara_event"
        permissions = (("replay_event", "Can send events again"),)
        constraints = (readable("dhara_event_times", "published_at", "kept_until"),)
        indexes = (
            models.Index(name="dhara_event_topic", fields=("backend", "topic", "published_at", "id")),
            models.Index(name="dhara_event_kept", fields=("kept_until",)),
        )

    def __str__(self) -> str:
        return f"{self.topic} {self.id}"
