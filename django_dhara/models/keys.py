"""The keys of unique tasks."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class UniqueKey(models.Model):
    """The newest task with a key; see `Unique` and `lifecycle/twins.py`."""

    key = models.BinaryField(primary_key=True, help_text="A hash of the function and of chosen arguments.")
    task_id = models.UUIDField()
    patience = models.FloatField(help_text="Seconds past its time until another task may take the key.")
    expires_at = models.DateTimeField()

    class Meta:
        db_table = "dhara_unique"
        constraints = (readable("dhara_unique_times", "expires_at"),)
        indexes = (models.Index(name="dhara_unique_expires", fields=("expires_at",)),)

    def __str__(self) -> str:
        return bytes(self.key).hex()
