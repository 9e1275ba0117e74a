"""The models for workers, queues and worker commands."""

from __future__ import annotations

import uuid

from django.db import models
from django.db.models import Q
from django.db.models.functions import Now

from django_dhara.models.bounds import readable


class Worker(models.Model):
    """A worker process.

    These rows are used for monitoring and for sending commands. A dead worker's tasks are rescued without its row, too,
    though later while there is a `Survey`.
    """

    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    backend = models.CharField()
    name = models.CharField()
    host = models.CharField()
    pid = models.IntegerField()
    version = models.CharField()
    queues = models.JSONField(default=list)
    exclude_queues = models.JSONField(default=list)
    concurrency = models.IntegerField()
    lease_seconds = models.FloatField()
    started_at = models.DateTimeField(db_default=Now())
    heartbeat_at = models.DateTimeField(db_default=Now())
    draining_at = models.DateTimeField(null=True)
    stopped_at = models.DateTimeField(null=True)
    memory_bytes = models.BigIntegerField(null=True, help_text="Resident memory of the process and its children.")

    class Meta:
        db_table = "dhara_worker"
        constraints = (readable("dhara_worker_times", "started_at", "heartbeat_at", "draining_at", "stopped_at"),)
        permissions = (
            ("drain_worker", "Can make a worker finish and exit"),
            ("view_stacks", "Can see what the threads of a worker do"),
        )

    def __str__(self) -> str:
        return self.name


class ReaperContact(models.Model):
    """Records when a backend's reaper last reached the database. The reaper rescues tasks whose leases have expired.

    If `seen_at` is long in the past, the database was probably unavailable.
    """

    backend = models.CharField(primary_key=True)
    seen_at = models.DateTimeField()
    grace_until = models.DateTimeField(
        help_text="No tasks are rescued before this time, which gives workers time to renew their leases."
    )

    class Meta:
        db_table = "dhara_reaper"
        constraints = (readable("dhara_reaper_times", "seen_at", "grace_until"),)

    def __str__(self) -> str:
        return self.backend


class Survey(models.Model):
    """What a complete scan of the tasks has found, or a worker's number of tasks. See `stats/survey.py`."""

    id = models.UUIDField(primary_key=True, help_text="The id of the worker, or all zeros for the scan.")
    value = models.JSONField()
    stored_at = models.DateTimeField()
    valid_seconds = models.FloatField()

    class Meta:
        db_table = "dhara_survey"
        default_permissions = ()
        constraints = (readable("dhara_survey_times", "stored_at"),)

    def __str__(self) -> str:
        return f"survey at {self.stored_at}"


class Queue(models.Model):
    """Records whether a queue is paused. A queue without a row is not paused."""

    id = models.BigAutoField(primary_key=True)
    backend = models.CharField()
    name = models.CharField()
    paused_at = models.DateTimeField(null=True)
    resumed_at = models.DateTimeField(null=True, help_text="When the last pause ended.")

    class Meta:
        db_table = "dhara_queue"
        permissions = (("pause_queue", "Can pause and resume queues"),)
        constraints = (
            models.UniqueConstraint(name="dhara_queue_name", fields=("backend", "name")),
            readable("dhara_queue_times", "paused_at"),
            readable("dhara_queue_resumed", "resumed_at"),
        )

    def __str__(self) -> str:
        return self.name


class Command(models.Model):
    """A command sent to a worker. Workers check for commands whenever they claim tasks, at least once per poll."""

    class Verb(models.TextChoices):
        CANCEL = "CANCEL", "Stop running a canceled task"
        DRAIN = "DRAIN", "Stop claiming tasks, finish the running ones and exit"
        STACKS = "STACKS", "Report the stack trace of every thread"

    id = models.BigAutoField(primary_key=True)
    worker_id = models.UUIDField()
    verb = models.CharField(choices=Verb.choices)
    argument = models.JSONField(null=True)
    created_at = models.DateTimeField(db_default=Now())
    answered_at = models.DateTimeField(null=True)
    answer = models.JSONField(null=True)

    class Meta:
        db_table = "dhara_command"
        constraints = (readable("dhara_command_times", "created_at", "answered_at"),)
        indexes = (
            models.Index(name="dhara_command_open", fields=("worker_id",), condition=Q(answered_at__isnull=True)),
        )

    def __str__(self) -> str:
        return f"{self.verb} for {self.worker_id}"
