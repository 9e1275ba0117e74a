"""The logs of runs. See `logs/__init__.py` for the design.

The table also holds the warnings of tasks: each is a log of one line, with a negative number in place of a lease, and
its kind in place of a logger. So they cost the task table nothing, and are pruned and erased like logs.
"""

from __future__ import annotations

from django.db import models

from django_dhara.models.bounds import readable
from django_dhara.models.retention import PostgresExpression

IS_WARNING, WARNING_KIND, WARNING_MESSAGE = "lease < 0", "(lines -> 0 ->> 3)", "(lines -> 0 ->> 4)"
#: SQL for the lines of all warnings of a row of `dhara_task`, or NULL. OFFSET makes the planner use the primary key.
WARNINGS_OF_TASK = f"""SELECT jsonb_agg(lines -> 0 ORDER BY claimed_at)
FROM (SELECT * FROM dhara_log WHERE task_id = dhara_task.id OFFSET 0) AS own WHERE {IS_WARNING}"""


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
        indexes = (
            models.Index(
                PostgresExpression(WARNING_KIND, placeholder="lease"),
                models.F("claimed_at"),
                name="dhara_log_warnings",
                condition=models.Q(lease__lt=0),
            ),
        )

    def __str__(self) -> str:
        return f"log of run {self.lease} of {self.task_id}"
