"""The options of one call of `run_all()`, and the tasks for which it lets no time pass."""

from __future__ import annotations

from collections.abc import Mapping
from datetime import timedelta
from typing import Any, NamedTuple

from django_dhara.steps.running.steps import FOREVER
from django_dhara.tasks.options import MAX_DELAY

#: A task is *parked* if it is in a wait without a timeout, and so is not due within this time. With `leave_waiting`, a
#: task in any wait is parked. Simulated time does not pass for a parked task.
NEVER = timedelta(seconds=FOREVER / 2)


class Plan(NamedTuple):
    """The options of one call of `run_all()`."""

    #: The queues to run tasks from, or None for all.
    queues: tuple[str, ...] | None = None
    #: How far into the future to simulate time.
    horizon: timedelta = timedelta(0)
    leave_waiting: bool = False
    messages: Mapping[str, Any] | None = None
    skip_sleeps: bool = False
    #: None replays after each step, but less often after `ALWAYS_REPLAYED` steps.
    replay: bool | None = False
    raise_errors: bool = False
    #: Whether `at` was given. Otherwise, collected values do not wait.
    has_end: bool = False

    @property
    def collects_ahead(self) -> timedelta:
        """How soon collected values must be due to become tasks."""
        return timedelta(0) if self.leave_waiting else min(self.horizon, MAX_DELAY) if self.has_end else MAX_DELAY
