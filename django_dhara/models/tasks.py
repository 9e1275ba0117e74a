"""The models for tasks and their failed runs.

The indexes follow two rules. First, no index contains `lease_until`, so that PostgreSQL can renew a lease without
updating any index (a HOT update). Second, `dhara_task_ready` starts with the columns that workers filter on when they
claim tasks: backend, queue and priority.
"""

from __future__ import annotations

import uuid
from typing import TYPE_CHECKING

from django.db import models
from django.db.models import F, Q, Value
from django.db.models.functions import Left, Now, StrIndex
from django.utils.translation import gettext_lazy as _

from django_dhara.models.bounds import MAX_COUNT, MAX_LEASE, MAX_PRIORITY, MIN_PRIORITY, READABLE, all_within, readable
from django_dhara.models.retention import HAS_OWN_RETENTION, KEPT_UNTIL, SECTION, GinIndex, PostgresExpression
from django_dhara.states import FINAL, NOT_NEEDED, QUEUED, REQUESTED, RESOLVED, REVIVABLE, State

if TYPE_CHECKING:
    from collections.abc import Collection
    from uuid import UUID

#: The raw SQL equivalents of `pending().trusted()` and `pending().suspects()`. Each has its own partial index.
WAITING, SUSPECTED = "state = 'PENDING' AND lost = 0", "state = 'PENDING' AND lost > 0"
#: The raw SQL equivalents of `awaiting()` and `in_line()`.
AWAITING, IN_LINE = "state = 'HELD' AND awaits IS NOT NULL", "state = 'HELD' AND awaits IS NULL"
#: The condition of the index `dhara_task_limited`, and its expression for a task's first limit key.
LIMITED, FIRST_KEY = "line IS NOT NULL AND awaits IS NULL AND finished_at IS NULL", "left(line, strpos(line, E'\\n'))"
#: The condition of the index `dhara_task_rejoined`: limited tasks that may have joined their line after they were
#: enqueued. BETWEEN keeps the planner from using the other indexes of held tasks instead.
REJOINED = (
    "(line IS NOT NULL AND awaits IS NULL AND state BETWEEN 'HELD' AND 'HELD' AND (lease > 0 OR run_at <> enqueued_at))"
)

#: The model instances among a task's arguments, as the index `dhara_task_objects` has them; see `encoding/objects.py`.
OBJECTS = "(metadata #> '{dhara.options,objects}')"

#: The condition of the index `dhara_task_failed`: unfinished tasks whose last failure was not a deliberate retry.
HAS_FAILED = (
    "(failures > 0 AND finished_at IS NULL "
    f"AND right(error_fingerprint, {len(REQUESTED)}) IS DISTINCT FROM '{REQUESTED}')"
)

#: With `state = 'DEAD'`, the raw SQL equivalent of `dead_letters()`.
IS_UNRESOLVED = f"starts_with(error_fingerprint, '{RESOLVED}') IS NOT TRUE"


class TaskQuerySet(models.QuerySet["Task"]):
    """The task filters that the worker, the admin and the API share."""

    def pending(self) -> TaskQuerySet:
        return self.filter(state=State.PENDING)

    def ready(self) -> TaskQuerySet:
        """Return the pending tasks that are due, in the order that workers claim them. Paused queues are included."""
        return self.pending().filter(run_at__lte=Now()).order_by("-priority", "run_at", "id")

    def scheduled(self) -> TaskQuerySet:
        """Return the pending tasks that are not due yet because of a delay, a retry or a snooze."""
        return self.pending().filter(run_at__gt=Now())

    def held(self) -> TaskQuerySet:
        """Return all HELD tasks.

        No single index covers this query, so prefer `awaiting()` and `in_line()` on large tables.
        """
        return self.filter(state=State.HELD)

    def awaiting(self) -> TaskQuerySet:
        """Return the tasks that are waiting for other tasks to finish."""
        return self.held().filter(awaits__isnull=False)

    def in_line(self) -> TaskQuerySet:
        """Return the tasks that are held back by a limit, or because their function is paused."""
        return self.held().filter(awaits__isnull=True)

    def suspects(self) -> TaskQuerySet:
        """Return the tasks that were running on a worker when it died. Such a task may have caused the crash."""
        return self.filter(lost__gt=0)

    def trusted(self) -> TaskQuerySet:
        """Return the tasks that have never been interrupted by a worker dying. This is the opposite of `suspects()`."""
        return self.filter(lost=0)

    def running(self) -> TaskQuerySet:
        return self.filter(state=State.RUNNING)

    def abandoned(self) -> TaskQuerySet:
        """Return running tasks whose lease has expired, because the worker died or was disconnected for too long."""
        return self.running().filter(lease_until__lt=Now())

    def owned_by(self, worker: UUID) -> TaskQuerySet:
        return self.running().filter(worker_id=worker)

    def cancelable(self) -> TaskQuerySet:
        return self.filter(state__in=(*QUEUED, State.RUNNING))

    def revivable(self) -> TaskQuerySet:
        return self.filter(state__in=REVIVABLE)

    def dead_letters(self) -> TaskQuerySet:
        """Return the dead tasks, except for those whose copy has completed or whose error was expected."""
        return self.filter(state=State.DEAD).exclude(error_fingerprint__startswith=RESOLVED)

    def on_queues(self, include: Collection[str], exclude: Collection[str] = ()) -> TaskQuerySet:
        """Return the tasks whose queue is in `include` and not in `exclude`. An empty `include` means all queues."""
        tasks = self.filter(queue__in=include) if include else self
        return tasks.exclude(queue__in=exclude) if exclude else tasks


_Manager = models.Manager.from_queryset(TaskQuerySet)


class TaskManager(_Manager["Task"]):
    if TYPE_CHECKING:
        # The docs use this method, and pyright cannot infer the methods that `from_queryset()` adds.

        def cancelable(self) -> TaskQuerySet: ...


class Task(models.Model):
    """One enqueued call of a function."""

    id = models.UUIDField(
        primary_key=True,
        default=uuid.uuid4,
        editable=False,
        help_text="A version 7 (time-ordered) UUID, generated when the task is enqueued.",
    )
    backend = models.CharField(help_text="The alias (in TASKS) of the backend that enqueued the task.")
    function = models.CharField(help_text="The dotted path of the function.")
    queue = models.CharField()
    priority = models.SmallIntegerField(
        db_default=0, help_text="From -100 to 100. Tasks with a higher priority run first."
    )
    payload = models.JSONField(help_text='{"args": [...], "kwargs": {...}}')
    payload_hash = models.BinaryField(
        null=True, help_text="A hash of the normalized payload, for tasks with an idempotency key."
    )
    idempotency_key = models.CharField(
        null=True, help_text="A key that is unique among the stored tasks of the same function."
    )
    max_attempts = models.IntegerField(db_default=5)
    timeout = models.FloatField(
        null=True, help_text="The time limit for a run, in seconds. If null, the backend's TIMEOUT applies."
    )
    metadata = models.JSONField(null=True, help_text="Metadata supplied by the caller, and the trace context.")
    parent_id = models.UUIDField(null=True, help_text="The id of the task that enqueued this task.")
    enqueued_at = models.DateTimeField(db_default=Now())

    # Frequently updated columns come last to keep the WAL small. When a row is updated, PostgreSQL logs only the part
    # from the first changed byte onward.
    run_at = models.DateTimeField(db_default=Now(), help_text="The earliest time at which the task may run.")
    failures = models.IntegerField(db_default=0, help_text="The number of runs that failed or timed out.")
    lost = models.IntegerField(db_default=0, help_text="The number of runs whose lease expired.")
    interrupted = models.IntegerField(db_default=0, help_text="The number of runs interrupted by a worker shutdown.")
    snoozed = models.IntegerField(
        db_default=0, help_text="The number of times the task postponed itself by raising Snooze."
    )
    lease = models.BigIntegerField(
        db_default=0,
        help_text="The latest run's number. It acts as a fencing token: writes from earlier runs are rejected.",
    )
    state = models.CharField(choices=State.choices, db_default=State.PENDING)
    lease_until = models.DateTimeField(null=True)
    worker_id = models.UUIDField(null=True, help_text="The id of the worker that claimed the task most recently.")
    cancel_requested_at = models.DateTimeField(null=True)

    result = models.JSONField(null=True)
    progress = models.JSONField(null=True)
    checkpoint = models.JSONField(null=True, help_text="State that the task saved for use in later attempts.")
    error_class = models.CharField(null=True, help_text="The dotted path of the most recent exception's class.")
    error_fingerprint = models.CharField(
        null=True, help_text="A hash that groups errors with the same class and code location."
    )

    started_at = models.DateTimeField(null=True, help_text="When the first run started.")
    attempted_at = models.DateTimeField(null=True, help_text="When the latest run started.")
    finished_at = models.DateTimeField(null=True)

    line = models.CharField(
        null=True, help_text="The task's limit keys, each followed by a newline. See `limits/keys.py`."
    )
    awaits = models.CharField(
        null=True,
        help_text="For a task that waits for other tasks, its `when` condition. Cleared once the condition is met.",
    )
    expires_at = models.DateTimeField(null=True, help_text="The task is canceled if it has not started by this time.")
    reason = models.CharField(
        null=True, help_text="Why the task was canceled automatically. Null if a user canceled it."
    )
    # Every INSERT names this column. So no task can be enqueued before the migration that keeps workers of 1.x from
    # running it.
    table_format = models.SmallIntegerField(
        null=True, help_text="The table format of the version that enqueued the call. Null before 7."
    )

    objects = TaskManager()

    class Meta:
        db_table = "dhara_task"
        permissions = (
            ("cancel_task", "Can cancel tasks"),
            ("revive_task", "Can retry dead and canceled tasks"),
            ("run_task_now", "Can make a task run now"),
            ("move_task", "Can change the queue and the priority of tasks"),
            ("snooze_task", "Can put pending tasks off"),
            ("enqueue_task", "Can run tasks by hand"),
        )
        constraints = (
            # A task that still waits for other tasks cannot be PENDING.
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
            # The payload deliberately has no CHECK constraint, because PostgreSQL would then have to load large
            # (TOASTed) payloads every time a lease is renewed.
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
            # This index covers every column that is used to group dead tasks, so that even 50,000 dead tasks can be
            # counted with an index-only scan.
            models.Index(
                name="dhara_task_dead",
                fields=("backend", "function", "error_class", "error_fingerprint", "finished_at"),
                condition=Q(state=State.DEAD),
            ),
            models.Index(
                name="dhara_task_failed",
                fields=("backend", "function", "failures"),
                condition=Q(PostgresExpression(HAS_FAILED, models.BooleanField())),
            ),
            # The remaining indexes contain only tasks that use limits, flows, expiry, `keep`, `erase` or models.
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
                F("backend"),
                Left("line", StrIndex("line", Value("\n"))),
                F("enqueued_at"),
                F("id"),
                name="dhara_task_rejoined",
                condition=Q(PostgresExpression(REJOINED, models.BooleanField())),
            ),
            models.Index(
                name="dhara_task_awaiting", fields=("id",), condition=Q(state=State.HELD, awaits__isnull=False)
            ),
            models.Index(
                name="dhara_task_expiring",
                fields=("backend", "expires_at"),
                condition=Q(expires_at__isnull=False, started_at__isnull=True, finished_at__isnull=True),
            ),
            models.Index(
                F("backend"),
                F("state"),
                PostgresExpression(SECTION),
                PostgresExpression(KEPT_UNTIL),
                F("finished_at"),
                name="dhara_task_retention",
                condition=Q(PostgresExpression(HAS_OWN_RETENTION, models.BooleanField())),
            ),
            GinIndex(
                PostgresExpression(OBJECTS),
                name="dhara_task_objects",
                condition=Q(PostgresExpression(f"({OBJECTS} IS NOT NULL)", models.BooleanField())),
            ),
        )

    def __str__(self) -> str:
        return f"{self.function} {self.id}"

    @property
    def is_unneeded(self) -> bool:
        """Whether the task is a failure handler that was canceled because nothing failed."""
        return self.state == State.CANCELED and self.reason == NOT_NEEDED

    @property
    def is_resolved(self) -> bool:
        """Whether the task is dead, but a copy of it has completed or its error was expected."""
        return self.state == State.DEAD and (self.error_fingerprint or "").startswith(RESOLVED)


class Attempt(models.Model):
    """One failed or lost run of a task."""

    class Ended(models.TextChoices):
        FAILED = "FAILED", _("Failed")
        TIMED_OUT = "TIMED_OUT", _("Timed out")
        LOST = "LOST", _("Lost")
        INTERRUPTED = "INTERRUPTED", _("Interrupted too many times")

    id = models.BigAutoField(primary_key=True)
    # This is not a foreign key, because checking a foreign key would lock the task's row on every insert.
    task_id = models.UUIDField()
    lease = models.BigIntegerField(help_text="The task's lease number during this run.")
    number = models.IntegerField(help_text="The attempt number, starting at 1.")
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
