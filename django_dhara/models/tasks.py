"""The task table and its failed runs.

Two rules shape the indexes. No index contains `lease_until`, so that renewing a lease is a HOT update.
`dhara_task_ready` begins with what a claim filters by: backend, queue, priority.
"""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

from django.db import models
from django.db.models import F, Q, Value
from django.db.models.functions import Left, Now, StrIndex
from django.utils.translation import gettext_lazy as _

from django_dhara.models.bounds import MAX_COUNT, MAX_LEASE, MAX_PRIORITY, MIN_PRIORITY, READABLE, all_within, readable
from django_dhara.states import FINAL, QUEUED, REVIVABLE, State

if TYPE_CHECKING:
    from collections.abc import Collection
    from uuid import UUID

#: The SQL conditions of `pending().trusted()` and `pending().suspects()`, for statements that the ORM cannot write.
#: Each has its own index.
WAITING, SUSPECTED = "state = 'PENDING' AND lost = 0", "state = 'PENDING' AND lost > 0"
#: SQL for `awaiting()`, `in_line()` and `limited()`. `FIRST_KEY` is an expression in the index for `limited()`.
AWAITING, IN_LINE = "state = 'HELD' AND awaits IS NOT NULL", "state = 'HELD' AND awaits IS NULL"
LIMITED, FIRST_KEY = "line IS NOT NULL AND awaits IS NULL AND finished_at IS NULL", "left(line, strpos(line, E'\\n'))"

#: The columns that older tables lack.
NEW_COLUMNS = ("line", "awaits", "expires_at", "reason")


class TaskQuerySet(models.QuerySet["Task"]):
    """Named queries for tasks, each defined once."""

    def pending(self) -> TaskQuerySet:
        return self.filter(state=State.PENDING)

    def ready(self) -> TaskQuerySet:
        """Tasks that a worker can claim unless their queue is paused, in the order of claiming."""
        return self.pending().filter(run_at__lte=Now()).order_by("-priority", "run_at", "id")

    def scheduled(self) -> TaskQuerySet:
        """Tasks that wait for their `run_at` because of a delay, a retry or a snooze."""
        return self.pending().filter(run_at__gt=Now())

    def held(self) -> TaskQuerySet:
        """All HELD tasks. No single index covers them, so use `awaiting()` and `in_line()` on large tables."""
        return self.filter(state=State.HELD)

    def awaiting(self) -> TaskQuerySet:
        """Tasks that wait for other tasks."""
        return self.held().filter(awaits__isnull=False)

    def in_line(self) -> TaskQuerySet:
        """Tasks that are waiting for a limit, or because their function was paused."""
        return self.held().filter(awaits__isnull=True)

    def limited(self) -> TaskQuerySet:
        """Unfinished tasks that have limit keys (`line`) and are not waiting for other tasks."""
        return self.filter(line__isnull=False, awaits__isnull=True, finished_at__isnull=True)

    def suspects(self) -> TaskQuerySet:
        """Tasks with a lost run: they were running when a worker died, and may have killed it."""
        return self.filter(lost__gt=0)

    def trusted(self) -> TaskQuerySet:
        return self.filter(lost=0)

    def running(self) -> TaskQuerySet:
        return self.filter(state=State.RUNNING)

    def abandoned(self) -> TaskQuerySet:
        """Runs whose lease has expired: the worker died, or had no connection for longer than its lease."""
        return self.running().filter(lease_until__lt=Now())

    def owned_by(self, worker: UUID) -> TaskQuerySet:
        return self.running().filter(worker_id=worker)

    def finished(self) -> TaskQuerySet:
        return self.filter(state__in=FINAL)

    def cancelable(self) -> TaskQuerySet:
        return self.filter(state__in=(*QUEUED, State.RUNNING))

    def revivable(self) -> TaskQuerySet:
        return self.filter(state__in=REVIVABLE)

    def on_queues(self, include: Collection[str], exclude: Collection[str] = ()) -> TaskQuerySet:
        """Tasks in the queues `include` (all if it is empty), except those in `exclude`."""
        chosen = self.filter(queue__in=include) if include else self
        return chosen.exclude(queue__in=exclude) if exclude else chosen


_Manager = models.Manager.from_queryset(TaskQuerySet)


class TaskManager(_Manager["Task"]):
    def get_queryset(self) -> TaskQuerySet:
        """Defer the new columns, so that queries also work on older tables. Use `defer(None)` to load them."""
        return TaskQuerySet(self.model, using=self._db, hints=self._hints).defer(*NEW_COLUMNS)  # type: ignore[attr-defined]


class Task(models.Model):
    """One enqueued call of a function."""

    id = models.UUIDField(primary_key=True, default=uuid.uuid4, editable=False, help_text="A UUIDv7, made at enqueue.")
    backend = models.CharField(help_text="The alias in TASKS that enqueued it.")
    function = models.CharField(help_text="The dotted path of the function.")
    queue = models.CharField()
    priority = models.SmallIntegerField(db_default=0, help_text="-100 to 100; larger runs sooner.")
    payload = models.JSONField(help_text='{"args": [...], "kwargs": {...}}')
    payload_hash = models.BinaryField(null=True, help_text="Of the canonical payload, for keyed tasks.")
    idempotency_key = models.CharField(null=True, help_text="Unique for its function while the row exists.")
    max_attempts = models.IntegerField(db_default=5)
    timeout = models.FloatField(null=True, help_text="Seconds; empty: the backend's TIMEOUT.")
    metadata = models.JSONField(null=True, help_text="The caller's own, and trace context.")
    parent_id = models.UUIDField(null=True, help_text="The task whose run enqueued this one.")
    enqueued_at = models.DateTimeField(db_default=Now())

    # Frequently updated columns come last, because PostgreSQL writes an updated row to the WAL from its first changed
    # byte onward.
    run_at = models.DateTimeField(db_default=Now(), help_text="Not before this time.")
    failures = models.IntegerField(db_default=0, help_text="Runs ended by an error or a timeout.")
    lost = models.IntegerField(db_default=0, help_text="Runs whose lease ran out.")
    interrupted = models.IntegerField(db_default=0, help_text="Runs released by a stopping worker.")
    snoozed = models.IntegerField(db_default=0, help_text="Runs that asked to run again later.")
    lease = models.BigIntegerField(db_default=0, help_text="Number of the newest run; it fences every write of a run.")
    state = models.CharField(choices=State.choices, db_default=State.PENDING)
    lease_until = models.DateTimeField(null=True)
    worker_id = models.UUIDField(null=True, help_text="The worker of the newest run.")
    cancel_requested_at = models.DateTimeField(null=True)

    result = models.JSONField(null=True)
    progress = models.JSONField(null=True)
    checkpoint = models.JSONField(null=True, help_text="Kept across attempts.")
    error_class = models.CharField(null=True, help_text="Dotted path of the newest error's class.")
    error_fingerprint = models.CharField(null=True, help_text="Equal for errors of the same class and place.")

    started_at = models.DateTimeField(null=True, help_text="Start of the first run.")
    attempted_at = models.DateTimeField(null=True, help_text="Start of the newest run.")
    finished_at = models.DateTimeField(null=True)

    line = models.CharField(null=True, help_text="The keys of its limits; see `limiting/lines.py`.")
    awaits = models.CharField(null=True, help_text="The `when` of a task after others, until it is released.")
    expires_at = models.DateTimeField(null=True, help_text="It is canceled if it has not started by then.")
    reason = models.CharField(null=True, help_text="Why it was canceled, unless somebody asked for that.")

    objects = TaskManager()

    class Meta:
        db_table = "dhara_task"
        permissions = (
            ("cancel_task", "Can cancel tasks"),
            ("revive_task", "Can retry dead and canceled tasks"),
            ("run_task_now", "Can make a task run now"),
            ("move_task", "Can change the queue and the priority of tasks"),
            ("snooze_task", "Can put pending tasks off"),
        )
        constraints = (
            # This also stops the first release from reviving a task as PENDING while it has to wait for other tasks.
            models.CheckConstraint(
                name="dhara_task_state",
                condition=Q(state__in=(State.PENDING, State.RUNNING, State.COMPLETED, State.DEAD), awaits__isnull=True)
                | Q(state__in=(State.HELD, State.CANCELED)),
            ),
            models.CheckConstraint(
                name="dhara_task_running_has_lease",
                condition=~Q(state=State.RUNNING) | Q(worker_id__isnull=False, lease_until__isnull=False, lease__gt=0),
            ),
            models.CheckConstraint(
                name="dhara_task_final_has_finished_at",
                condition=Q(state__in=FINAL, finished_at__isnull=False)
                | (~Q(state__in=FINAL) & Q(finished_at__isnull=True)),
            ),
            models.CheckConstraint(
                name="dhara_task_priority", condition=Q(priority__gte=MIN_PRIORITY, priority__lte=MAX_PRIORITY)
            ),
            models.CheckConstraint(
                name="dhara_task_budgets",
                condition=all_within((0, MAX_COUNT), "max_attempts", "failures", "lost", "interrupted", "snoozed")
                & Q(max_attempts__gte=1, lease__range=(0, MAX_LEASE)),
            ),
            models.CheckConstraint(
                name="dhara_task_times",
                condition=all_within(
                    READABLE,
                    "run_at",
                    "enqueued_at",
                    "started_at",
                    "attempted_at",
                    "finished_at",
                    "cancel_requested_at",
                    "expires_at",
                ),
            ),
            readable("dhara_task_lease_time", "lease_until"),
            models.CheckConstraint(name="dhara_task_names", condition=~Q(function="") & ~Q(queue="") & ~Q(backend="")),
            # No CHECK uses the payload: PostgreSQL would read it from TOAST at every renewal of a lease.
            models.UniqueConstraint(
                name="dhara_task_key",
                fields=("function", "idempotency_key"),
                condition=Q(idempotency_key__isnull=False),
            ),
        )
        indexes = (
            models.Index(
                name="dhara_task_ready",
                fields=("backend", "queue", "priority", "run_at", "id"),
                condition=Q(state=State.PENDING, lost=0),
            ),
            models.Index(
                F("backend"),
                F("priority").desc(),
                F("run_at"),
                F("id"),
                name="dhara_task_suspects",
                condition=Q(state=State.PENDING, lost__gt=0),
            ),
            models.Index(name="dhara_task_children", fields=("parent_id", "id"), condition=Q(parent_id__isnull=False)),
            models.Index(name="dhara_task_running", fields=("worker_id",), condition=Q(state=State.RUNNING)),
            models.Index(
                name="dhara_task_finished", fields=("state", "finished_at"), condition=Q(finished_at__isnull=False)
            ),
            # Covers every column that dead letters are grouped by, so counting 50,000 of them is an index-only scan.
            models.Index(
                name="dhara_task_dead",
                fields=("backend", "function", "error_class", "error_fingerprint", "finished_at"),
                condition=Q(state=State.DEAD),
            ),
            # The remaining indexes contain only tasks that use limits, flows or expiry.
            models.Index(
                name="dhara_task_lines",
                fields=("backend", "queue", "function", "priority", "line", "run_at", "id"),
                condition=Q(state=State.HELD, awaits__isnull=True),
            ),
            models.Index(
                F("backend"),
                F("state"),
                Left("line", StrIndex("line", Value("\n"))),
                F("enqueued_at"),
                F("id"),
                name="dhara_task_limited",
                condition=Q(line__isnull=False, awaits__isnull=True, finished_at__isnull=True),
            ),
            models.Index(
                name="dhara_task_awaiting", fields=("id",), condition=Q(state=State.HELD, awaits__isnull=False)
            ),
            models.Index(
                name="dhara_task_expiring",
                fields=("backend", "expires_at"),
                condition=Q(expires_at__isnull=False, started_at__isnull=True, finished_at__isnull=True),
            ),
        )

    def __str__(self) -> str:
        return f"{self.function} {self.id}"


class Attempt(models.Model):
    """One failed or lost run of a task."""

    class Ended(models.TextChoices):
        FAILED = "FAILED", _("Failed")
        TIMED_OUT = "TIMED_OUT", _("Timed out")
        LOST = "LOST", _("Lost")
        INTERRUPTED = "INTERRUPTED", _("Interrupted once too often")

    id = models.BigAutoField(primary_key=True)
    # No foreign key: its check would lock the task's row at each insert.
    task_id = models.UUIDField()
    lease = models.BigIntegerField(help_text="The lease of the run.")
    number = models.IntegerField(help_text="Which attempt it was, from 1.")
    worker_id = models.UUIDField()
    started_at = models.DateTimeField()
    ended_at = models.DateTimeField(db_default=Now())
    ended = models.CharField(choices=Ended.choices)
    error_class = models.CharField()
    message = models.TextField(db_default="")
    traceback = models.TextField(db_default="")

    class Meta:
        db_table = "dhara_attempt"
        indexes = (models.Index(name="dhara_attempt_task", fields=("task_id", "id")),)
        constraints = (readable("dhara_attempt_times", "started_at", "ended_at"),)

    def __str__(self) -> str:
        return f"attempt {self.number} of {self.task_id}"
