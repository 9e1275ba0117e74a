"""The dependencies between tasks. See `flows/__init__.py` for the design."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class Link(models.Model):
    """A dependency between two tasks: the owner task waits for the upstream task.

    Either side may also be a set of tasks. A set has no row of its own, and exists only as an id in this table.
    """

    class Kind(models.TextChoices):
        AFTER = "AFTER", "The owner task starts after the upstream task"
        PART = "PART", "Tasks that wait for the owner task also wait for the upstream task"
        WATCH = "WATCH", "A process is waiting for the upstream task's result"
        CALL = "CALL", "The owner task has called the upstream task in one of its steps"

    class Status(models.IntegerChoices):
        """The combined outcome of the upstream task and any tasks that are linked to it with `Kind.PART`.

        Only COMPLETED is final. A link with any other status may not reflect the current state of those tasks.
        """

        OPEN = 0
        DEAD = 1
        CANCELED = 2
        COMPLETED = 3

    # The ids are not foreign keys, because checking a foreign key would lock the referenced task row.
    pk = models.CompositePrimaryKey("upstream_id", "owner_id")
    upstream_id = models.UUIDField()
    owner_id = models.UUIDField()
    kind = models.CharField(choices=Kind.choices)
    is_set = models.BooleanField(db_default=False, help_text="Whether `upstream_id` refers to a set of tasks.")
    argument = models.UUIDField(
        null=True, help_text="The id that stands in for the upstream task in the owner task's arguments."
    )
    status = models.SmallIntegerField(choices=Status.choices, db_default=0)

    class Meta:
        db_table = "dhara_link"
        default_permissions = ()
        # The first column of this index is `status`. To use the index, a query for all links of an owner must also
        # filter on `status`, listing every possible value.
        indexes = (models.Index(name="dhara_link_owner", fields=("status", "owner_id", "upstream_id")),)

    def __str__(self) -> str:
        return f"{self.owner_id} waits for {self.upstream_id}"


class Sweep(models.Model):
    """Stores the progress of the periodic scan of `Link` rows, and the time of the next scan. The table has one row."""

    id = models.SmallIntegerField(primary_key=True)
    place = models.JSONField(
        null=True, help_text="The position at which the scan resumes, or null to start from the beginning."
    )
    due_at = models.DateTimeField()

    class Meta:
        db_table = "dhara_sweep"
        default_permissions = ()
        constraints = (readable("dhara_sweep_times", "due_at"),)

    def __str__(self) -> str:
        return f"sweep at {self.due_at}"
