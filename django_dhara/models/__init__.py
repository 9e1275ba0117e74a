"""The models of the task queue.

This package defines columns, constraints, indexes and querysets. The code that changes a task's state is in
`lifecycle`. All timestamps come from the database's clock, never from a worker's.
"""

from django.apps import apps
from django.core.exceptions import ImproperlyConfigured

if not apps.is_installed("django_dhara"):  # clearer than Django's own error about a missing app_label
    raise ImproperlyConfigured("Add 'django_dhara' to INSTALLED_APPS and run `manage.py migrate`.")

from django_dhara.models.alerts import AlertMessage, AlertState, HeartbeatTurn
from django_dhara.models.bounds import MAX_COUNT, MAX_PRIORITY, MIN_PRIORITY, READABLE
from django_dhara.models.collected import CollectedCall
from django_dhara.models.events import Event
from django_dhara.models.flows import Link, Sweep
from django_dhara.models.limits import PAUSED, BreakerKey, Limit, LimitKey, Override
from django_dhara.models.logs import RunLog
from django_dhara.models.records import AppliedMigration, BulkChange, Environment, Origin, Submission, Token
from django_dhara.models.retention import PruneCursor
from django_dhara.models.schedules import Schedule, Slot
from django_dhara.models.statistics import Minute, Quarter, Summary
from django_dhara.models.steps import Step
from django_dhara.models.tasks import (
    AWAITING,
    FIRST_KEY,
    IN_LINE,
    LIMITED,
    REJOINED,
    SUSPECTED,
    WAITING,
    Attempt,
    Task,
    TaskQuerySet,
)
from django_dhara.models.unique import UniqueKey, UniqueStart
from django_dhara.models.workers import Command, Queue, ReaperContact, Survey, Worker

__all__ = [
    "AWAITING",
    "FIRST_KEY",
    "IN_LINE",
    "LIMITED",
    "MAX_COUNT",
    "MAX_PRIORITY",
    "MIN_PRIORITY",
    "PAUSED",
    "READABLE",
    "REJOINED",
    "SUSPECTED",
    "WAITING",
    "AlertMessage",
    "AlertState",
    "AppliedMigration",
    "Attempt",
    "BreakerKey",
    "BulkChange",
    "CollectedCall",
    "Command",
    "Environment",
    "Event",
    "HeartbeatTurn",
    "Limit",
    "LimitKey",
    "Link",
    "Minute",
    "Origin",
    "Override",
    "PruneCursor",
    "Quarter",
    "Queue",
    "ReaperContact",
    "RunLog",
    "Schedule",
    "Slot",
    "Step",
    "Submission",
    "Summary",
    "Survey",
    "Sweep",
    "Task",
    "TaskQuerySet",
    "Token",
    "UniqueKey",
    "UniqueStart",
    "Worker",
]
