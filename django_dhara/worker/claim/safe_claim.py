"""Claims tasks without letting an unreadable or very slow row block the others.

The claim statement returns whole rows, so one bad row can make it fail. After such a failure, the worker claims tasks
one at a time and reads their contents in a separate statement, until it finds the bad row.
"""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING
from uuid import UUID

import psycopg

from django_dhara import lifecycle
from django_dhara.conf import Options
from django_dhara.database.session import Busy, Disconnected
from django_dhara.database.sql import Execute, array
from django_dhara.lifecycle import Claim, ClaimSettings, Ending, QueueSelection
from django_dhara.lifecycle.claim import ClaimResult, ClaimView
from django_dhara.lifecycle.claim_one import claim_one
from django_dhara.lifecycle.held import ClaimNotes
from django_dhara.limits.claim_planner import LimitClaimer
from django_dhara.states import HandedBack
from django_dhara.telemetry import log_lines

if TYPE_CHECKING:
    from django_dhara.worker.claim.prefetch import Demand

#: Errors raised when the server cannot return a row, such as one with more than 1 GB of text.
UNREADABLE_ERRORS = (psycopg.DataError, psycopg.InternalError, psycopg.errors.ProgramLimitExceeded)
#: A task that took too long to load is postponed by this many seconds. It is not marked as failed, because the server
#: may just have been slow.
POSTPONE_SECONDS = 300.0
#: A task is also postponed if the connection was lost this many times in a row while the task was being read. A single
#: loss is more likely a failover or a restart.
MAX_LOST_READS = 2


class SafeClaimer:
    """Runs a worker's claim statements, and isolates rows that cannot be read."""

    def __init__(self, worker: UUID, wanted: QueueSelection, options: Options) -> None:
        self._worker, self._queues, self._options = worker, wanted, options
        #: Whether a claim waits until its commit is flushed to disk.
        self.is_durable = True
        #: How many more tasks to claim one by one.
        self._one_by_one = 0
        #: The tasks of the latest reads that did not return.
        self._lost_reads: list[UUID] = []

    def claim(self, execute: Execute, demand: Demand, view: ClaimView, notes: ClaimNotes | None = None) -> ClaimResult:
        """Claim tasks in the same way as `lifecycle.claim`.

        If a task's row cannot be read, the task is claimed separately with an empty payload. Its run then fails, and
        the task ends as DEAD.
        """
        claim = partial(
            lifecycle.claim,
            execute,
            self._options.database,
            self._queues,
            self._get_claim_settings(demand),
            unknown=demand.left_out,
            view=view,
            notes=notes,
            durable=self.is_durable,
        )
        if not (self._one_by_one and demand.limit):
            try:
                return claim(limit=demand.limit)
            except UNREADABLE_ERRORS:
                self._one_by_one = demand.limit
            except (Busy, Disconnected) as error:
                self._one_by_one = demand.limit if error.is_overdue else 0
                raise
        result = claim(limit=1, with_contents=False)
        # Only count down if a task was claimed. An empty result does not mean that the unreadable row is gone, because
        # the claim that failed may still have it locked.
        self._one_by_one -= len(result.claims)
        return result._replace(claims=[task for task in result.claims if self._read_or_postpone(execute, task)])

    def claim_one(self, execute: Execute, task: UUID, demand: Demand) -> list[Claim]:
        """Claim the task named in a notification. If its row cannot be read, it is left to the next `claim()`."""
        claim_settings = self._get_claim_settings(demand)
        with suppress(*UNREADABLE_ERRORS):
            return claim_one(
                execute, task, self._queues, claim_settings, unknown=demand.left_out, durable=self.is_durable
            )
        return []

    def _get_claim_settings(self, demand: Demand) -> ClaimSettings:
        options = self._options
        return ClaimSettings(
            self._worker,
            options.lease_seconds,
            demand.suspects,
            options.max_lost,
            demand.suspicion,
            array(list(demand.sharing)),
        )

    def claim_held(self, execute: Execute, limit_claimer: LimitClaimer, demand: Demand) -> list[Claim]:
        """Claim tasks with limits. Unreadable rows are handled as in `claim()`."""
        claims = limit_claimer.claim(
            execute, self._get_claim_settings(demand), 1 if self._one_by_one else demand.limit, demand.left_out
        )
        if all(task.payload is not None for task in claims):  # the claim returns small contents
            self._one_by_one = max(self._one_by_one - len(claims), 0)
            return claims
        if len(claims) > 1:
            # If the read times out, this value stays set, and the control loop requeues the tasks.
            self._one_by_one = len(claims)
            with suppress(*UNREADABLE_ERRORS):
                lifecycle.read_contents(execute, *claims)
                self._one_by_one = 0
                return claims
        self._one_by_one = max(self._one_by_one - len(claims), 0)
        return [task for task in claims if self._read_or_postpone(execute, task)]

    def _read_or_postpone(self, execute: Execute, claimed: Claim) -> bool:
        """Read the task's contents into the claim. Return False if the task was postponed instead."""
        is_loaded = False
        if self._lost_reads.count(claimed.id) < MAX_LOST_READS:
            self._lost_reads.append(claimed.id)
            try:
                lifecycle.read_contents(execute, claimed)
                is_loaded = True
            except UNREADABLE_ERRORS as error:
                self._report_unreadable(claimed, error)
                claimed.payload, is_loaded = "", True
            except Busy:
                pass
        if not is_loaded:
            self._report_unreadable(claimed, "it took too long to load")
            ending = Ending(claimed.id, claimed.lease, HandedBack(POSTPONE_SECONDS), None)
            lifecycle.settle(execute, self._worker, [ending], max_interrupted=1)
        self._lost_reads = [each for each in self._lost_reads if each != claimed.id][-MAX_LOST_READS:]
        return is_loaded

    def _report_unreadable(self, claimed: Claim, reason: object) -> None:
        self._one_by_one = 0
        log_lines.TASK_UNREADABLE.log_throttled(
            claimed.id, task_id=claimed.id, function=claimed.function, reason=reason
        )
