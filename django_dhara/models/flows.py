"""The dependencies between tasks. See `flows/__init__.py` for the design."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class Link(models.Model):
    """A dependency between two tasks: one (the owner) waits for the other (the upstream).

    Either side may also be a set of tasks. A set has no row of its own, and exists only as an id in this table.
    """

    class Kind(models.TextChoices):
        AFTER = "AFTER", "The owner starts after the upstream"
        PART = "PART", "Tasks that wait for the owner also wait for the upstream"
        WATCH = "WATCH", "A process waits for the result of the upstream"

    class Status(models.IntegerChoices):
        """The outcome of the upstream and its PART links. Only COMPLETED is final; other values may be stale."""

        OPEN = 0
        DEAD = 1
        CANCELED = 2
        COMPLETED = 3

    # The ids are not foreign keys, because checking a foreign key would lock the referenced task row.
    pk = models.CompositePrimaryKey("upstream_id", "owner_id")
    upstream_id = models.UUIDField()
    owner_id = models.UUIDField()
    kind = models.CharField(choices=Kind.choices)
    is_set = models.BooleanField(db_default=False, help_text="Whether the upstream is a set of tasks.")
    argument = models.UUIDField(null=True, help_text="The id that refers to the upstream in the owner's arguments.")
    status = models.SmallIntegerField(choices=Status.choices, db_default=0)

    class Meta:
        db_table = "dhara_link"
        default_permissions = ()
        # To use this index for all links of an owner, a query has to list every status.
        indexes = (models.Index(name="dhara_link_owner", fields=("status", "owner_id", "upstream_id")),)

    def __str__(self) -> str:
        return f"{self.owner_id} waits for {self.upstream_id}"


class Sweep(models.Model):
    """Stores the progress of the periodic scan of `Link` rows, and when it is next due. The table has one row."""

    id = models.SmallIntegerField(primary_key=True)
    place = models.JSONField(null=True, help_text="Where the scan continues, or null to start from the beginning.")
    due_at = models.DateTimeField()

    class Meta:
        db_table = "dhara_sweep"
        default_permissions = ()
        constraints = (readable("dhara_sweep_times", "due_at"),)

    def __str__(self) -> str:
        return f"sweep at {self.due_at}"
