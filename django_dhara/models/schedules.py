"""Schedules, and the outcome of each of their slots.

A slot is a time at which a schedule is due, such as 3:00 of each day.
"""

from __future__ import annotations

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from django_dhara.models.bounds import readable


class ScheduleManager(models.Manager["Schedule"]):
    def get_queryset(self) -> models.QuerySet[Schedule]:
        """Defer `by_api`, so that queries also work on the previous release's table, which lacks that column."""
        return super().get_queryset().defer("by_api")


class Schedule(models.Model):
    """A call that is enqueued on a recurring schedule."""

    class Source(models.TextChoices):
        CODE = "CODE", _("Code")
        PROGRAM = "PROGRAM", _("Program")
        ADMIN = "ADMIN", _("Admin")

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField(help_text="The alias in TASKS whose workers run it.")
    name = models.CharField()
    source = models.CharField(choices=Source.choices, help_text="Who made it, and may change it.")
    #: This is a separate column rather than another `source` value, which the previous release could not display.
    by_api = models.BooleanField(null=True, help_text="For PROGRAM: the HTTP API made it. Empty: not known.")
    function = models.CharField(help_text="The dotted path of the function.")
    payload = models.JSONField(help_text='{"args": [...], "kwargs": {...}}')
    options = models.JSONField(default=dict, help_text="Of the call, where they differ from the function's own.")

    cron = models.CharField(db_default="", help_text="Such as 0 3 * * *; empty: an interval.")
    every_seconds = models.FloatField(null=True)
    time_zone = models.CharField(db_default="", help_text="Such as Europe/Berlin; empty: TIME_ZONE.")
    starts_at = models.DateTimeField(null=True)
    ends_at = models.DateTimeField(null=True)
    makes_up = models.IntegerField(db_default=1, help_text="How many missed slots run late: the newest.")
    may_overlap = models.BooleanField(db_default=False, help_text="Run even if the last task has not ended.")
    jitter_seconds = models.FloatField(db_default=0.0)

    created_at = models.DateTimeField(db_default=Now())
    changed_at = models.DateTimeField(db_default=Now())
    paused_at = models.DateTimeField(null=True)
    #: For optimistic locking: a worker computes the next slot in Python, and saves it only if the revision is
    #: unchanged.
    revision = models.BigIntegerField(db_default=1)
    next_slot = models.DateTimeField(null=True, help_text="Empty: it does not run again.")
    due_at = models.DateTimeField(null=True, help_text="The next slot with its jitter.")
    last_slot = models.DateTimeField(null=True)
    last_task_id = models.UUIDField(null=True)
    skipped = models.IntegerField(db_default=0, help_text="Slots in a row whose predecessor had not ended.")

    objects = ScheduleManager()

    class Meta:
        db_table = "dhara_schedule"
        permissions = (("run_schedule", "Can run a schedule now"), ("pause_schedule", "Can pause and resume schedules"))
        constraints = (
            models.UniqueConstraint(name="dhara_schedule_name", fields=("backend", "name")),
            models.CheckConstraint(
                name="dhara_schedule_rule",
                condition=(~Q(cron="") & Q(every_seconds__isnull=True)) | Q(cron="", every_seconds__gt=0),
            ),
            readable(
                "dhara_schedule_times",
                "starts_at",
                "ends_at",
                "created_at",
                "changed_at",
                "paused_at",
                "next_slot",
                "due_at",
                "last_slot",
            ),
        )
        indexes = (
            models.Index(name="dhara_schedule_due", fields=("backend", "due_at"), condition=Q(paused_at__isnull=True)),
        )

    def __str__(self) -> str:
        return self.name


class Slot(models.Model):
    """The outcome of one slot of a schedule."""

    class Outcome(models.TextChoices):
        STARTED = "STARTED", _("Enqueued")
        SKIPPED = "SKIPPED", _("Skipped: the last task had not ended")
        BY_HAND = "BY_HAND", _("Run by hand")

    id = models.BigAutoField(primary_key=True)
    # No foreign key: its check would lock the schedule's row.
    schedule_id = models.BigIntegerField()
    slot = models.DateTimeField()
    outcome = models.CharField(choices=Outcome.choices)
    task_id = models.UUIDField(null=True)
    at = models.DateTimeField(db_default=Now(), help_text="When a worker took it.")

    class Meta:
        db_table = "dhara_slot"
        constraints = (
            models.UniqueConstraint(name="dhara_slot_once", fields=("schedule_id", "slot")),
            readable("dhara_slot_times", "slot", "at"),
        )

    def __str__(self) -> str:
        return f"{self.slot} of {self.schedule_id}"
