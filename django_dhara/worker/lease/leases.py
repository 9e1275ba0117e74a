"""Renews each lease once a third of it has elapsed. The same statement also records the worker's heartbeat."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara import lifecycle
from django_dhara.database.session import BUSY_SECONDS, Busy
from django_dhara.database.sql import Execute
from django_dhara.lifecycle.reclaim import reclaim
from django_dhara.lifecycle.running import write_heartbeat
from django_dhara.run.state import Run
from django_dhara.worker.settle.batch_size import BatchSize

if TYPE_CHECKING:
    from django_dhara.worker.runs import ClaimedRuns

#: The maximum number of leases that one statement renews.
MAX_RENEWAL_BATCH = 10_000
#: An invalid lease number. It never matches a task, so the database rejects any outcome that uses it.
NO_LEASE = -1


class Leases:
    """The leases of a worker's runs.

    Args:
        on_lost: called with each run whose lease was lost to another process.
        register: called to insert the worker's row if it turns out to be missing.
    """

    def __init__(
        self, runs: ClaimedRuns, *, on_lost: Callable[[Run], None], register: Callable[[Execute], None]
    ) -> None:
        self._runs, self._on_lost, self._register = runs, on_lost, register
        self._worker, self._options = runs.origin.worker, runs.origin.options
        self._batch_size = BatchSize(MAX_RENEWAL_BATCH)
        #: When to check again, by the monotonic clock.
        self.due_at = 0.0
        self._heartbeat_at = 0.0
        #: True if the last renewal timed out. The next renewal then takes precedence over all non-urgent statements.
        self.is_late = False

    def renew(self, execute: Execute) -> None:
        """Renew the leases that have less than two thirds of their time left."""
        now = monotonic()
        if now < self.due_at:
            return
        self.due_at = now + self._options.renew_seconds / 2
        due_runs = self._runs.to_renew(now + self._options.lease_seconds * 2 / 3)
        if due_runs or self.is_late or now >= self._heartbeat_at:
            self._renew(execute, due_runs)

    def renew_all(self, execute: Execute) -> None:
        """Renew all leases after an outage, even expired ones."""
        self.reclaim(execute)
        self._renew(execute, self._runs.runs)

    def reclaim(self, execute: Execute) -> None:
        """Restore any claims that were lost in a database crash.

        After reconnecting, call this before writing anything else about a run.
        """
        options, runs = self._options, self._runs.runs
        if not runs or options.durable_claims:
            return
        leases, endings = [run.key for run in runs], self._runs.endings
        refused_keys = reclaim(
            execute, self._worker, leases, lease_seconds=options.lease_seconds, max_lost=options.max_lost
        )
        self._mark_refused_as_lost(runs, refused_keys)
        for run, ending in endings.items():
            # Invalidate the outcome of a refused run, because a new claim of its task could reuse the lease number.
            if run.key in refused_keys:
                endings[run] = ending._replace(lease=NO_LEASE)

    def _mark_refused_as_lost(self, runs: Iterable[Run], refused: set[tuple[UUID, int]]) -> None:
        # Skip runs that have already ended. Their renewal may have been refused only because they were settled by a
        # statement whose response never arrived. The next write of their outcomes detects that.
        for run in runs:
            if run.key in refused and run not in self._runs.endings:
                self._runs.lose(run)
                self._on_lost(run)

    def _renew(self, execute: Execute, runs: Iterable[Run]) -> None:
        """Renew the leases in one statement or, if the server is slow, in batches. The earliest expiry goes first."""
        try:
            if self.is_late:
                write_heartbeat(execute, self._worker)  # reapers allow extra time after a heartbeat
            self._batch_size.for_each_batch(
                sorted(runs, key=lambda run: run.lease_ends), lambda batch: self._renew_batch(execute, batch)
            )
        except Busy:
            self.due_at, self.is_late = monotonic() + BUSY_SECONDS, True
            raise
        self.is_late = False

    def _renew_batch(self, execute: Execute, runs: Sequence[Run]) -> None:
        sent_at = monotonic()
        leases = [run.key for run in runs]
        result = lifecycle.renew(execute, self._worker, leases, lease_seconds=self._options.lease_seconds)
        self._heartbeat_at = sent_at + self._options.renew_seconds
        for run in runs:
            if run.key in result.renewed:
                self._runs.renewed(run, sent_at + self._options.lease_seconds)
        self._mark_refused_as_lost(runs, result.refused)
        if not result.registered:
            self._register(execute)
