"""Decides when a `--burst` worker exits. It exits as soon as no more tasks are ready to run."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.database.sql import Execute
from django_dhara.lifecycle.claim import get_due_tasks

if TYPE_CHECKING:
    from django_dhara.run.threads.executors import FailCallback
    from django_dhara.worker.claims import ClaimCoordinator
    from django_dhara.worker.runs import ClaimedRuns

#: How long a burst worker waits for an unavailable or unmigrated database, or for locked tasks, before it fails. It
#: also waits at most this long for a rate limit token. Burst workers run unattended, so they must not wait forever.
MAX_WAIT_SECONDS = 10.0
#: The pause between two checks for locked tasks.
LOCK_POLL_SECONDS = 0.05
#: The maximum number of locked tasks that the error message lists.
MAX_LISTED_TASKS = 5


class Burst:
    """Decides whether a `--burst` worker has run out of tasks.

    An empty claim does not prove that the queue is empty, because claims skip tasks that other transactions have
    locked.

    Args:
        fail: called with an error message if due tasks stay locked for too long.
    """

    def __init__(self, alias: str, runs: ClaimedRuns, coordinator: ClaimCoordinator, fail: FailCallback) -> None:
        self._alias, self._runs, self._coordinator, self._fail = alias, runs, coordinator, fail
        coordinator.limit_claimer.waits_for_probes = False
        self.is_over = False
        self._deadline = inf

    def has_skipped_tasks(self, execute: Execute) -> bool:
        """Return whether the last claim skipped a due task.

        This is only checked when the worker is idle and the last claim found nothing.
        """
        if self._runs.is_busy or self._runs.endings:
            self._deadline = inf
            return False
        if not self._coordinator.check_exhausted(MAX_WAIT_SECONDS):
            return False
        unknown = self._runs.demand(None).left_out
        due_tasks = get_due_tasks(
            execute, self._alias, self._coordinator.wanted, limit=MAX_LISTED_TASKS, unknown=unknown
        )
        self.is_over = not due_tasks
        self._deadline = min(self._deadline, monotonic() + MAX_WAIT_SECONDS)
        if due_tasks and monotonic() >= self._deadline:
            listed = ", ".join(f"{id_} ({function})" for id_, function, _queue in due_tasks)
            more = " and possibly more" if len(due_tasks) == MAX_LISTED_TASKS else ""
            self._fail(f"ready tasks have been locked by other transactions for {MAX_WAIT_SECONDS:g} s: {listed}{more}")
        self._coordinator.scope.reset()
        return bool(due_tasks)
