"""Runs for tests that need neither a worker nor a database."""

from dataclasses import replace
from math import inf
from unittest.mock import Mock
from uuid import uuid4

from django.utils import timezone

from django_dhara.compat import task_backends
from django_dhara.lifecycle import Claim
from django_dhara.run.state import Run
from tests.support.rows import WORKER


def a_run(function="tests.app.tasks.add", payload='{"args": [1, 2], "kwargs": {}}', **fields):
    """The first run of a task that has no row. Its lease never ends."""
    claim = Claim(
        id=uuid4(),
        lease=1,
        function=function,
        queue="default",
        payload=payload,
        max_attempts=3,
        cancel_requested=False,
        **dict.fromkeys(["priority", "failures", "lost", "interrupted", "snoozed", "waited"], 0),
        **dict.fromkeys(["enqueued_at", "run_at", "started_at", "attempted_at"], timezone.now()),
        **dict.fromkeys(["timeout", "idempotency_key", "metadata", "checkpoint", "history"]),
    )
    backend = task_backends["default"]
    return replace(Run(claim, WORKER, type(backend), "default", backend.settings, Mock(), inf), **fields)
