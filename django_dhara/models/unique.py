"""The keys of unique tasks."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class UniqueKey(models.Model):
    """Records the most recent task for each unique key. See `Unique` and `unique/keys.py`."""

    key = models.BinaryField(
        primary_key=True, help_text="A hash of the function and the arguments that make the task unique."
    )
    task_id = models.UUIDField()
    patience = models.FloatField(
        help_text="How long the task may be overdue, in seconds, before a new task can take over its key."
    )
    expires_at = models.DateTimeField()

    class Meta:
        db_table = "dhara_unique"
        constraints = (readable("dhara_unique_times", "expires_at"),)
        indexes = (models.Index(name="dhara_unique_expires", fields=("expires_at",)),)

    def __str__(self) -> str:
        return bytes(self.key).hex()


class UniqueStart(models.Model):
    """Records the newest started task for each `Unique(replace=True)` key, so that older tasks do not run after it."""

    key = models.BinaryField(primary_key=True)
    task_id = models.UUIDField()
    enqueued_at = models.DateTimeField(
        help_text="When the task was enqueued. This is a copy, because the task's row may be pruned."
    )
    kept_until = models.DateTimeField()

    class Meta:
        db_table = "dhara_unique_start"
        default_permissions = ()
        constraints = (readable("dhara_unique_start_times", "enqueued_at", "kept_until"),)
        indexes = (models.Index(name="dhara_unique_start_kept", fields=("kept_until",)),)

    def __str__(self) -> str:
        return bytes(self.key).hex()
