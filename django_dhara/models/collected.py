"""The calls of `collect()` whose values are not in a task yet."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class CollectedCall(models.Model):
    """A call whose values wait for others of their group; see `collected/`.

    It has everything that its task needs, so that any worker can create that task, even without the function.
    """

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    group_key = models.UUIDField(help_text="A hash of everything that the calls of a group have in common.")
    number = models.PositiveIntegerField(help_text="How many values still wait. They are the last ones in the list.")
    length = models.PositiveIntegerField(help_text="The number of characters in the payload.")
    due_at = models.DateTimeField(help_text="When the values have waited long enough.")
    is_new = models.BooleanField(db_default=True, help_text="Whether the call may have filled its group.")
    size = models.PositiveIntegerField(help_text="The most values in one task.")
    is_distinct = models.BooleanField()

    function = models.CharField()
    queue = models.CharField()
    priority = models.SmallIntegerField()
    payload = models.JSONField()
    max_attempts = models.IntegerField()
    timeout = models.FloatField(null=True)
    metadata = models.JSONField()
    line = models.TextField(null=True)

    class Meta:
        db_table = "dhara_collected"
        default_permissions = ()
        constraints = (readable("dhara_collected_times", "due_at"),)
        indexes = (
            # The condition always holds. It keeps the planner from scanning this whole index to find an id.
            models.Index(name="dhara_collected_group", fields=("group_key", "id"), condition=models.Q(size__gt=0)),
            models.Index(name="dhara_collected_due", fields=("backend", "is_new", "due_at")),
        )

    def __str__(self) -> str:
        return f"{self.function} {self.id}"
