"""The state of alerts, and the messages that have not been delivered yet. See the `alerts` package."""

from __future__ import annotations

from django.db import models
from django.db.models.functions import Now

from django_dhara.models.bounds import readable


class AlertState(models.Model):
    """The problems that workers have seen in this database. The table has at most one row."""

    id = models.IntegerField(primary_key=True)
    checked_at = models.DateTimeField(help_text="When the latest check began.")
    incidents = models.JSONField()

    class Meta:
        db_table = "dhara_alert_state"
        default_permissions = ()
        constraints = (readable("dhara_alert_state_times", "checked_at"),)

    def __str__(self) -> str:
        return f"check of {self.checked_at}"


class AlertMessage(models.Model):
    """A message that one channel has yet to accept."""

    id = models.BigAutoField(primary_key=True)
    channel = models.CharField()
    content = models.JSONField()
    failures = models.IntegerField(db_default=0)
    created_at = models.DateTimeField(db_default=Now())
    due_at = models.DateTimeField(db_default=Now())
    lease_until = models.DateTimeField(null=True, help_text="Until then, one process is sending the message.")

    class Meta:
        db_table = "dhara_alert"
        default_permissions = ()
        constraints = (readable("dhara_alert_times", "created_at", "due_at", "lease_until"),)

    def __str__(self) -> str:
        return f"alert {self.pk} by {self.channel}"


class HeartbeatTurn(models.Model):
    """When a worker last requested a heartbeat URL or reported an error. The id is a hash of the URL or error."""

    id = models.BigIntegerField(primary_key=True)
    requested_at = models.DateTimeField()

    class Meta:
        db_table = "dhara_heartbeat"
        default_permissions = ()
        constraints = (readable("dhara_heartbeat_times", "requested_at"),)

    def __str__(self) -> str:
        return f"heartbeat of {self.requested_at}"
