"""The logs of runs. See `logs/__init__.py` for the design."""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable


class RunLog(models.Model):
    """The lines that one run of a task has logged."""

    # `task_id` is not a foreign key, because checking a foreign key would lock the task's row.
    pk = models.CompositePrimaryKey("task_id", "lease")
    task_id = models.UUIDField()
    lease = models.BigIntegerField(help_text="The task's lease number during this run.")
    attempt = models.IntegerField(help_text="The attempt number, starting at 1.")
    claimed_at = models.DateTimeField()
    is_complete = models.BooleanField(help_text="False while the run lasts, and if its worker has died.")
    has_failed = models.BooleanField(help_text="Whether the run has ended without completing or snoozing its task.")
    total = models.BigIntegerField(help_text="The number of lines, including those that were left out.")
    lines = models.JSONField(help_text="[[number, Unix time, level, logger, message], ...]")

    class Meta:
        db_table = "dhara_log"
        default_permissions = ()
        permissions = (("view_log", "Can view the logs of tasks"),)
        constraints = (readable("dhara_log_times", "claimed_at"),)

    def __str__(self) -> str:
        return f"log of run {self.lease} of {self.task_id}"
