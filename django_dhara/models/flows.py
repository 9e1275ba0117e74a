"""The dependencies between tasks. See `flows/__init__.py` for the design."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class Link(models.Model):
    """A dependency in which the owner waits for the upstream.

    Either side may be a task or a set. A set exists only as an id in this table.
    """

    class Kind(models.TextChoices):
        AFTER = "AFTER", "The owner starts after the upstream"
        PART = "PART", "Who waits for the owner also waits for the upstream"
        WATCH = "WATCH", "A process waits for the result of the upstream"

    class Status(models.IntegerChoices):
        """The outcome of the upstream, including its parts. Only COMPLETED is final; the others may be out of date."""

        OPEN = 0
        DEAD = 1
        CANCELED = 2
        COMPLETED = 3

    # No foreign keys: their checks would lock the rows of tasks.
    pk = models.CompositePrimaryKey("upstream_id", "owner_id")
    upstream_id = models.UUIDField()
    owner_id = models.UUIDField()
    kind = models.CharField(choices=Kind.choices)
    is_set = models.BooleanField(db_default=False, help_text="Is the upstream a set?")
    argument = models.UUIDField(null=True, help_text="The id by which the owner's arguments name the upstream.")
    status = models.SmallIntegerField(choices=Status.choices, db_default=0)

    class Meta:
        db_table = "dhara_link"
        default_permissions = ()
        # To use this index for all links of an owner, a query has to list every status.
        indexes = (models.Index(name="dhara_link_owner", fields=("status", "owner_id", "upstream_id")),)

    def __str__(self) -> str:
        return f"{self.owner_id} waits for {self.upstream_id}"


class Sweep(models.Model):
    """The position and the next due time of the periodic sweep over links. The table has a single row."""

    id = models.SmallIntegerField(primary_key=True)
    place = models.JSONField(null=True, help_text="Empty: at the beginning.")
    due_at = models.DateTimeField()

    class Meta:
        db_table = "dhara_sweep"
        default_permissions = ()
        constraints = (readable("dhara_sweep_times", "due_at"),)

    def __str__(self) -> str:
        return f"sweep at {self.due_at}"
