"""Schedules, and a record of what happened at each scheduled time (slot).

A slot is a time at which a schedule is due, such as 3:00 on a particular day.
"""

from __future__ import annotations

from uuid import UUID

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now
from django.utils.translation import gettext_lazy as _

from django_dhara.models.bounds import readable

#: The `task_id` of a slot that was SKIPPED because no worker had started it in time.
MISSED_TASK = UUID(int=0)


class Schedule(models.Model):
    """A function call that is enqueued on a recurring schedule."""

    class Source(models.TextChoices):
        CODE = "CODE", _("Code")
        PROGRAM = "PROGRAM", _("Program")
        ADMIN = "ADMIN", _("Admin")

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField(help_text="The alias (in TASKS) of the backend that runs the schedule.")
    name = models.CharField()
    source = models.CharField(
        choices=Source.choices, help_text="Where the schedule was defined. This determines where it can be edited."
    )
    by_api = models.BooleanField(
        null=True, help_text="Whether a PROGRAM schedule was created through the HTTP API. Null if unknown."
    )
    function = models.CharField(help_text="The dotted path of the function.")
    payload = models.JSONField(help_text='{"args": [...], "kwargs": {...}}')
    options = models.JSONField(default=dict, help_text="The task options that differ from the function's defaults.")

    cron = models.CharField(
        db_default="", help_text="A cron expression, such as 0 3 * * *. Empty if the schedule uses an interval."
    )
    every_seconds = models.FloatField(null=True)
    time_zone = models.CharField(
        db_default="", help_text="A time zone, such as Europe/Berlin. If empty, the TIME_ZONE setting is used."
    )
    starts_at = models.DateTimeField(null=True)
    ends_at = models.DateTimeField(null=True)
    makes_up = models.IntegerField(db_default=1, help_text="How many of the most recent missed runs to catch up on.")
    may_overlap = models.BooleanField(
        db_default=False, help_text="Whether to run even if the previous task has not finished."
    )
    jitter_seconds = models.FloatField(db_default=0.0)

    created_at = models.DateTimeField(db_default=Now())
    changed_at = models.DateTimeField(db_default=Now())
    paused_at = models.DateTimeField(null=True)
    #: Used for optimistic locking. A worker computes the next run time in Python, and saves the result only if the
    #: revision has not changed in the meantime.
    revision = models.BigIntegerField(db_default=1)
    next_slot = models.DateTimeField(
        null=True, help_text="The next scheduled time, or null if the schedule will not run again."
    )
    due_at = models.DateTimeField(null=True, help_text="The next scheduled time plus its random delay (jitter).")
    kept_slots = models.TextField(
        db_default="", help_text="The slots that were due when the times changed, followed by the time of that change."
    )
    last_slot = models.DateTimeField(null=True)
    last_task_id = models.UUIDField(null=True)
    skipped = models.IntegerField(
        db_default=0, help_text="The number of consecutive runs skipped because the previous task had not finished."
    )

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
    """Records what happened at one scheduled run time (a slot)."""

    class Outcome(models.TextChoices):
        STARTED = "STARTED", _("Enqueued")
        SKIPPED = "SKIPPED", _("Skipped: the previous task had not finished")
        BY_HAND = "BY_HAND", _("Run manually")

    id = models.BigAutoField(primary_key=True)
    # This is not a foreign key, because checking a foreign key would lock the schedule's row.
    schedule_id = models.BigIntegerField()
    slot = models.DateTimeField()
    outcome = models.CharField(choices=Outcome.choices)
    task_id = models.UUIDField(null=True)
    at = models.DateTimeField(db_default=Now(), help_text="When a worker processed this scheduled run.")

    class Meta:
        db_table = "dhara_slot"
        constraints = (
            models.UniqueConstraint(name="dhara_slot_once", fields=("schedule_id", "slot")),
            readable("dhara_slot_times", "slot", "at"),
        )
        indexes = (models.Index(name="dhara_slot_missed", fields=("at",), condition=Q(task_id=MISSED_TASK)),)

    def __str__(self) -> str:
        return f"{self.slot} of {self.schedule_id}"

    @property
    def is_missed(self) -> bool:
        return self.task_id == MISSED_TASK
