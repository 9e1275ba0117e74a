"""The steps of durable tasks. See `steps/__init__.py` for the design."""

from __future__ import annotations

from django.db import models
from django.db.models import Q

from django_dhara.models.bounds import readable
from django_dhara.states import StepKind, StepState


class Step(models.Model):
    """One step or wait of a task, or a message that was sent to it."""

    # `task_id` is not a foreign key, because checking a foreign key would lock the task's row.
    pk = models.CompositePrimaryKey("task_id", "kind", "name")
    task_id = models.UUIDField()
    kind = models.CharField(choices=StepKind.choices)
    name = models.CharField()
    state = models.CharField(choices=StepState.choices)
    # The value is text, because jsonb would change the order of keys.
    value = models.TextField(null=True, help_text="The step's value, as JSON.")
    types = models.TextField(null=True, help_text="The type note of the value, as JSON, if it is not plain JSON.")
    tasks = models.TextField(null=True, help_text="For a call, the ids of the called tasks, as a JSON list.")
    deadline = models.DateTimeField(null=True, help_text="When a sleep ends or a wait times out.")
    wakes = models.BooleanField(db_default=False, help_text="Whether the task still has to be woken for this message.")
    lease = models.BigIntegerField(null=True, help_text="The run that last changed the step.")
    started_at = models.DateTimeField()
    ended_at = models.DateTimeField(null=True)

    class Meta:
        db_table = "dhara_step"
        default_permissions = ()
        permissions = (("send_message", "Can send messages to tasks"),)
        constraints = (readable("dhara_step_times", "deadline", "started_at", "ended_at"),)
        indexes = (
            models.Index(name="dhara_step_open", fields=("kind", "task_id"), condition=Q(state=StepState.OPEN)),
            models.Index(name="dhara_step_wakes", fields=("task_id",), condition=Q(wakes=True)),
        )

    def __str__(self) -> str:
        return f"{self.name} of {self.task_id}"
