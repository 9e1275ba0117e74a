"""Decides when a `--burst` worker exits. Such a worker stops by itself when no task is ready."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara import lifecycle
from django_dhara.conf import Options
from django_dhara.database.sql import Execute
from django_dhara.lifecycle import DueTask, QueueSelection

if TYPE_CHECKING:
    from django_dhara.run.executors import FailCallback
    from django_dhara.worker.claim_timing import ClaimCoordinator
    from django_dhara.worker.claimed_runs import ClaimedRuns

#: How long a burst worker waits for an unavailable or unmigrated database, or for locked tasks, before it fails. It
#: also waits at most this long for a rate limit token. Burst workers run unattended, so they must not wait forever.
MAX_WAIT_SECONDS = 10.0
#: The pause between two checks for locked tasks.
LOCK_POLL_SECONDS = 0.05
#: The maximum number of locked tasks that the error message lists.
MAX_LISTED_TASKS = 5


class Burst:
    """Decides whether a burst is over. An empty claim does not prove that, because claims skip tasks that other
    transactions have locked.

    Args:
        fail: called with a reason when tasks stay locked.
    """

    def __init__(
        self,
        options: Options,
        wanted: QueueSelection,
        claimed: ClaimedRuns,
        intake: ClaimCoordinator,
        fail: FailCallback,
    ) -> None:
        self._alias, self._wanted, self._fail = options.database, wanted, fail
        self._claimed, self._claim_scope, self._intake = claimed, intake.scope, intake
        self.is_over = False
        self._gives_up_at = inf

    def goes_on(self, execute: Execute) -> bool:
        """Return whether the last claim skipped a due task. This is only checked when the worker is idle and the last
        claim found nothing."""
        demand = self._claimed.demand(None)
        if self._claimed.is_busy or self._claimed.endings:
            self._gives_up_at = inf
            return False
        if self._intake.has_settled:  # the last runs may have enqueued held tasks, or freed their slots
            self._intake.has_settled = False
            self._intake.wake()
        if not self._claimed.is_ready or not demand.kinds <= self._claim_scope.found_none_of:
            return False
        if self._intake.notes and self._intake.taker.goes_on(demand.left_out, MAX_WAIT_SECONDS):
            return False
        found = lifecycle.get_due_tasks(
            execute, self._alias, self._wanted, limit=MAX_LISTED_TASKS, unknown=demand.left_out
        )
        self.is_over = not found
        self._gives_up_at = min(self._gives_up_at, monotonic() + MAX_WAIT_SECONDS)
        if found and monotonic() >= self._gives_up_at:
            self._fail(f"other transactions have locked due tasks for {MAX_WAIT_SECONDS:g} s: {_format_tasks(found)}")
        self._claim_scope.forget()
        return bool(found)


def _format_tasks(found: list[DueTask]) -> str:
    named = ", ".join(f"{task.id} ({task.function})" for task in found)
    return f"{named}, maybe more" if len(found) == MAX_LISTED_TASKS else named
