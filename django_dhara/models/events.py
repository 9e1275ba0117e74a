"""Published events, and the tasks that they started."""

from __future__ import annotations

import uuid

from django.db import models
from django.db.models.functions import Now

from django_dhara.models.bounds import readable


class Event(models.Model):
    """A published event, with one task per subscriber. The row lists the subscribers, so none gets the event twice."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4, editable=False, help_text="A UUIDv7.")
    backend = models.CharField(help_text="The alias in TASKS that stores it.")
    topic = models.CharField()
    payload = models.JSONField(null=True, help_text="The arguments; empty: they are not kept.")
    published_at = models.DateTimeField(db_default=Now())
    kept_until = models.DateTimeField()
    parent_id = models.UUIDField(null=True, help_text="The task whose run published it.")
    tasks = models.JSONField(default=dict, help_text="The path of each subscriber, and the id of its task.")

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
