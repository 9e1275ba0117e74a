"""When a worker claims, and how it divides its capacity between pending tasks and tasks held by limits.

As long as claims find tasks, the next claim follows immediately. The worker only polls when the queue is empty. The
task with the higher priority goes first, whether it is pending or held. At equal priority, pending and held tasks
alternate.

If a worker has emptied the queue and is then notified of a single task, it claims that task by id, which is faster.
Other tasks may have become ready without a notification, so it only does this if a slot stays free for the next regular
claim.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.database import notify
from django_dhara.database.schema import supports_held_tasks
from django_dhara.database.session import BUSY_SECONDS, Busy, Disconnected, Session
from django_dhara.database.sql import NOT_MIGRATED, Execute
from django_dhara.lifecycle import Claim, QueueSelection
from django_dhara.lifecycle.held import ClaimNotes
from django_dhara.limits.claimer import SEARCH_SECONDS, LimitClaimer
from django_dhara.models import MIN_PRIORITY
from django_dhara.telemetry import counters
from django_dhara.worker.claim_scope import ClaimScope
from django_dhara.worker.safe_claim import SafeClaimer

if TYPE_CHECKING:
    from django_dhara.worker.claimed_runs import ClaimedRuns
    from django_dhara.worker.commands import Commands
    from django_dhara.worker.listening import ListeningSession

#: Pause after a claim that the database refused.
BROKEN_SECONDS = 1.0
#: How often a worker without wake-ups claims while functions run, so that a cancel reaches them within a second.
COMMAND_SECONDS = 0.8
#: If a claim after a wake-up returns fewer tasks than requested, the next claim waits this long. Claiming again
#: immediately would delay the start of the functions.
START_SECONDS = 0.001


class ClaimCoordinator:
    """Decides when a worker claims, and makes the claims. All times use the monotonic clock."""

    def __init__(
        self,
        worker: UUID,
        wanted: QueueSelection,
        options: Options,
        runs: ClaimedRuns,
        listening: ListeningSession,
        commands: Commands,
    ) -> None:
        self.wanted, self._options = wanted, options
        self._runs, self._listening, self._commands = runs, listening, commands
        self.scope, self.taker = ClaimScope(), LimitClaimer(wanted, options.poll_seconds)
        self._claiming = SafeClaimer(worker, wanted, options)
        #: How many more tasks the worker may claim, or None if there is no limit.
        self.tasks_left: int | None = None
        self.is_draining = False
        #: Whether a run was settled, and whether a failed claim may have left tasks assigned to this worker. The code
        #: that acts on a flag resets it.
        self.has_settled = self.may_have_strays = False
        #: How many more claims follow a wake-up.
        self.rechecks_left = 0
        #: None until the migration that adds held tasks is applied.
        self.notes: ClaimNotes | None = None
        #: The tasks that have ended in this worker, for the `Releaser`. The list is cleared when a claim reports that
        #: no task waits for another.
        self.ended: list[UUID] = []
        self._claim_at = self._paused_until = self._lines_paused_until = self._check_tables_at = 0.0
        #: Whether the last tasks claimed were pending rather than held, and whether the last search for held tasks was
        #: slow and found nothing.
        self._was_pending = self._was_in_vain = False
        #: Until this time, the sender of the last notification may commit more tasks without notifying again.
        self._unannounced_until = 0.0
        #: True if a claim after that time found the queue empty, and the worker has not been woken since.
        self._has_caught_up = False

    @property
    def due_at(self) -> float:
        """When to call `claim` next."""
        return 0.0 if self._may_claim_more() else min(self._claim_at, self._next_held_claim_at())

    def wake(self) -> None:
        """Claim as soon as possible, because there may be new tasks."""
        self._claim_at, self.scope.found_none_of, self._has_caught_up = 0.0, frozenset(), False
        self.taker.wake()

    def expect_lines(self) -> None:
        """Start looking for held tasks, because a task is waiting for a limit or a pause."""
        self.taker.has_lines = True
        self.taker.wake()

    def rest(self, seconds: float) -> None:
        """Delay the next claim by `seconds`."""
        self._claim_at = self._paused_until = monotonic() + seconds
        self._has_caught_up = False

    def forget(self) -> None:
        """Reset the saved state after a reconnect, which may have reached a different server."""
        self.scope.forget()
        self.taker.keep_rules(self._options.lease_seconds)
        self._paused_until = 0.0
        self.wake()

    def check_tables(self, execute: Execute) -> None:
        """Check whether the schema supports held tasks. The check is repeated until it does."""
        if self.notes is None and monotonic() >= self._check_tables_at:
            self._check_tables_at = monotonic() + self._options.poll_seconds
            self.notes = ClaimNotes() if supports_held_tasks(execute) else None

    def claim(self, session: Session) -> None:
        """If a claim is due, claim as many tasks as the worker has capacity for."""
        only_task = self._read_notifications(session)
        # A pooler can hide a server crash, so the worker would not know that it has to repeat its claims.
        self._claiming.is_durable = self._options.durable_claims or session.is_pooled or not self.notes
        priority = None
        if monotonic() >= self._next_held_claim_at():
            with self._pause_on_error(self._pause_held_claims):
                priority = self._find_held_priority(session.execute)
        if only_task and priority is None and self.notes:
            with self._pause_on_error(self.rest):
                self._claim_one(session.execute, only_task)
        elif monotonic() >= self._claim_at or self._may_claim_more():
            with self._pause_on_error(self.rest):
                self._claim_pending(session.execute, priority)
        if priority is not None:
            with self._pause_on_error(self._pause_held_claims):
                self._claim_held(session.execute)

    @contextmanager
    def _pause_on_error(self, rest: Callable[[float], None]) -> Iterator[None]:
        """Pause after an error. Pending and held claims pause separately, so that errors in one don't block both."""
        try:
            yield
        except Exception as error:
            if getattr(error, "sqlstate", None) in NOT_MIGRATED:  # migrations were reversed
                self.notes = None
            rest(BUSY_SECONDS if isinstance(error, (Busy, Disconnected)) else BROKEN_SECONDS)
            raise

    def _read_notifications(self, session: Session) -> UUID | None:
        """Read notifications. Return a task's id if it is the only one announced since the queue was last empty."""
        only_task = None
        if self._listening.open(session):
            self.wake()  # notifications sent before LISTEN are lost
        if any(self.wanted.takes(queue) for queue in self._listening.heard()):
            if self._has_caught_up and monotonic() < self._claim_at:
                only_task = self._listening.only_task
            self.wake()
            self._unannounced_until = monotonic() + notify.QUIET_SECONDS
            self.rechecks_left = len(notify.FOLLOW_UP_CLAIM_SECONDS) + 1
        if self.rechecks_left and monotonic() >= self._claim_at:
            self.taker.wake()
        return only_task

    @property
    def _claim_limit(self) -> int | None:
        return 0 if self.is_draining else self.tasks_left

    def _start_runs(self, claims: list[Claim], sent_at: float) -> None:
        if self.tasks_left is not None:
            self.tasks_left -= len(claims)
        self._runs.take(claims, sent_at + self._options.lease_seconds)

    # ---------------------------------------------------------------------------------------------------- pending tasks

    def _may_claim_more(self) -> bool:
        if monotonic() < self._paused_until:
            return False
        demand = self._runs.demand(self._claim_limit)
        return demand.limit > 0 and self.scope.may_bring(demand)

    def _claim_one(self, execute: Execute, task: UUID) -> None:
        sent_at, demand = monotonic(), self._runs.demand(self._claim_limit)
        if min(demand.limit, self._runs.free_slots) < 2 or self.scope.may_bring(demand):
            return  # a regular claim is due
        claims = self._claiming.claim_one(execute, task, demand)
        counters.CLAIM_SECONDS.observe(monotonic() - sent_at)
        counters.CLAIM_TASKS.observe(len(claims))
        self._start_runs(claims, sent_at)
        self._claim_at = self._next_poll_at(None)

    def _claim_pending(self, execute: Execute, held_priority: int | None) -> None:
        sent_at, demand = monotonic(), self._runs.demand(self._claim_limit)
        if must_wait := self.scope.rests(demand):
            demand = demand._replace(limit=0)
        if self.notes:
            self.notes.lowest_priority = self._lowest_priority(held_priority)
        claimed = self._claiming.claim(execute, demand, self.scope.look(), self.notes)
        counters.CLAIM_SECONDS.observe(monotonic() - sent_at)
        if demand.limit:
            counters.CLAIM_TASKS.observe(len(claimed.claims))
            self.scope.learn(demand, claimed, has_left_some=bool(self.notes and self.notes.has_lower))
        if not (self.notes and self.notes.has_links):
            self.ended.clear()
        self._start_runs(claimed.claims, sent_at)
        self._was_pending |= bool(claimed.claims)
        self._was_in_vain = False
        self._has_caught_up = bool(demand.limit and not claimed.claims) and sent_at > self._unannounced_until
        has_all = self.rechecks_left and 0 < len(claimed.claims) < demand.limit
        self._paused_until = monotonic() + START_SECONDS if has_all else 0.0
        retry_at = self.scope.rests_until if must_wait else self.scope.look_again_at
        self._claim_at = min(self._next_poll_at(claimed.due_in), retry_at, self._paused_until or inf)
        self._commands.obey(execute, claimed.orders)

    def _lowest_priority(self, held_priority: int | None) -> int:
        """Return the lowest priority at which to claim pending tasks. Those below it yield to held tasks, unless the
        last search for held tasks was slow and found every limit full."""
        if held_priority is None or self._was_in_vain:
            return MIN_PRIORITY
        return held_priority + 1 if self._was_pending else held_priority

    def _next_poll_at(self, due_in: float | None) -> float:
        """When to claim next: soon after a wake-up, when the next task is due, or after the poll interval."""
        pause = self._options.poll_seconds * random.uniform(0.9, 1.1)
        if self._runs.is_busy and not self._listening.hears:
            pause = min(pause, COMMAND_SECONDS)
        if due_in is not None:
            pause = min(pause, due_in + 0.001)
        self.rechecks_left = max(self.rechecks_left - 1, 0)
        if self.rechecks_left:
            pause = min(pause, notify.FOLLOW_UP_CLAIM_SECONDS[-self.rechecks_left])
        return monotonic() + pause

    # ------------------------------------------------------------------------------------------------------- held tasks

    def _pause_held_claims(self, seconds: float) -> None:
        self._lines_paused_until, self.may_have_strays = monotonic() + seconds, True
        self.taker.wake()  # the failed claim lost track of the held tasks it was trying, so scan again

    def _next_held_claim_at(self) -> float:
        if not (self.taker.is_needed and self.notes and (demand := self._runs.demand(self._claim_limit)).limit):
            return inf
        return max(self._lines_paused_until, min(self.taker.look_at, self.taker.due_at(demand.left_out)))

    def _find_held_priority(self, execute: Execute) -> int | None:
        """Return the highest priority at which a held task may be able to start."""
        if monotonic() >= self.taker.look_at:
            self.taker.look(execute)
        lane = self.taker.next_lane(self._runs.demand(self._claim_limit).left_out)
        return None if lane is None else lane.priority

    def _claim_held(self, execute: Execute) -> None:
        sent_at, demand = monotonic(), self._runs.demand(self._claim_limit)
        if demand.limit:
            claims = self._claiming.take(execute, self.taker, demand)
            self._start_runs(claims, sent_at)
            self._was_pending &= not claims
            self._was_in_vain = not claims and monotonic() - sent_at > SEARCH_SECONDS
