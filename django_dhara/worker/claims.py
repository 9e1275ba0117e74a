"""Decides when a worker claims tasks, and divides its capacity between pending tasks and tasks held by limits.

As long as claims find tasks, the next claim follows immediately. The worker waits for the poll interval only when the
queue is empty. Higher-priority tasks are claimed first, whether they are pending or held. At equal priority, pending
and held tasks alternate.

If a worker has emptied the queue and is then notified of a single task, it claims that task by id, which is faster.
Other tasks may have become ready without a notification, so the worker only takes this shortcut if a slot stays free
for the next regular claim.

In a large group of workers, most are dormant and poll instead of listening; see `claim/standby.py`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from math import inf
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.database import notify
from django_dhara.database.session import BUSY_SECONDS, Busy, Disconnected, Session
from django_dhara.database.sql import Execute
from django_dhara.durations import jitter
from django_dhara.lifecycle import Claim, QueueSelection
from django_dhara.lifecycle.held import ClaimNotes
from django_dhara.limits.claim_planner import PROBE_SHARE, SEARCH_SECONDS, LimitClaimer
from django_dhara.models import MIN_PRIORITY
from django_dhara.states import State
from django_dhara.telemetry import counters
from django_dhara.worker.claim.claim_scope import ClaimScope
from django_dhara.worker.claim.safe_claim import SafeClaimer
from django_dhara.worker.claim.standby import Standby

if TYPE_CHECKING:
    from django_dhara.worker.claim.listening import ListeningSession
    from django_dhara.worker.control.commands import Commands
    from django_dhara.worker.runs import ClaimedRuns

#: How long to pause after a claim fails with an unexpected error.
ERROR_PAUSE_SECONDS = 1.0
#: The longest time that a busy worker goes without a claim if it receives no notifications. Commands are fetched as
#: part of a claim, so this ensures that a cancel command reaches a running function within a second.
COMMAND_SECONDS = 0.8
#: If a claim after a wake-up returns fewer tasks than requested, the next claim waits this long. Claiming again
#: immediately would delay the start of the functions.
START_SECONDS = 0.001


class ClaimCoordinator:
    """Decides when a worker claims, and makes the claims. All times use the monotonic clock.

    Args:
        may_start: asked after each claim that has found tasks. Unless it returns True, they are handed back.
    """

    def __init__(
        self,
        worker: UUID,
        wanted: QueueSelection,
        options: Options,
        runs: ClaimedRuns,
        listening: ListeningSession,
        commands: Commands,
        *,
        max_tasks: int | None = None,
        may_start: Callable[[], bool] = lambda: True,
    ) -> None:
        self.wanted, self._options, self._may_start = wanted, options, may_start
        self._runs, self._listening, self._commands = runs, listening, commands
        self.scope = ClaimScope()
        self.limit_claimer = LimitClaimer(wanted, options.poll_seconds, runs.dispatcher.probe_room)
        self._safe_claimer = SafeClaimer(worker, wanted, options)
        self._standby = Standby(worker, options.poll_seconds)
        #: How many more tasks the worker may claim, or None if there is no limit.
        self.tasks_left = max_tasks
        self._is_draining = self._is_unhealthy = False
        #: Whether a run has been settled since `check_exhausted()` was last called.
        self._has_settled = False
        #: Set when a claim of held tasks fails, since the statement may still have assigned tasks to this worker.
        self._may_have_unconfirmed_claims = False
        self._requeue_times: list[float] = []
        #: A wake-up triggers several claims in quick succession. This counts how many of them are left.
        self.rechecks_left = 0
        #: The state of HELD tasks, which each claim reads and updates.
        self.notes = ClaimNotes()
        #: How many claims have reported that no task is waiting for another task.
        self.claims_without_links = 0
        self._claim_at = self._paused_until = self._held_paused_until = 0.0
        #: Two flags: whether the most recently claimed tasks were pending rather than held, and whether the last search
        #: for held tasks was slow and found nothing.
        self._last_claimed_pending = self._was_slow_and_empty = False
        #: The end of the current throttling period for notifications. Until then, the process that sent the last
        #: notification may enqueue more tasks without sending another.
        self._quiet_period_ends = 0.0
        #: True if a claim after `_quiet_period_ends` found the queue empty, and the worker has not been woken since.
        self._has_caught_up = False

    @property
    def due_at(self) -> float:
        """When to call `claim` next."""
        return 0.0 if self._may_claim_more() else min(self._claim_at, self._next_held_claim_at())

    def wake(self) -> None:
        """Claim as soon as possible, because there may be new tasks."""
        self._claim_at, self._has_caught_up = 0.0, False
        self.scope.expect_new_tasks()
        self.limit_claimer.expect_new_tasks()

    def pause(self, seconds: float) -> None:
        """Delay the next claim by `seconds`."""
        self._claim_at = self._paused_until = monotonic() + seconds
        self._has_caught_up = False

    def reset(self) -> None:
        """Reset the saved state after a reconnect, which may have reached a different server."""
        self.scope.reset()
        self.limit_claimer.keep_rules(self._options.lease_seconds)
        self._paused_until = 0.0
        self._requeue_times = [monotonic(), monotonic() + self._options.deadline_seconds]
        self.wake()

    def stop(self) -> None:
        """Claim no more tasks. Claims go on fetching commands. Safe to call from any thread."""
        self._is_draining = True

    def set_health(self, *, is_healthy: bool) -> None:
        """An unhealthy worker hands back its prefetched tasks, and its claims only fetch commands."""
        self._is_unhealthy = not is_healthy
        if is_healthy:
            self.scope.reset()
            self.wake()
        else:
            self._runs.hand_back_waiting()

    def settled(self, claim: Claim, state: State) -> None:
        """Record that a run was settled, which frees its limits, and may have returned its task to the queue."""
        self._has_settled = True
        if claim.line:
            self.limit_claimer.free(claim.line)
        if claim.probes:
            self.limit_claimer.free(f"{PROBE_SHARE}\n")
        if state is State.HELD:
            self.limit_claimer.expect_waiting_tasks()
        elif state is State.PENDING:  # it may be due before the next poll, and only a claim finds that out
            self.wake()

    def check_exhausted(self, seconds: float) -> bool:
        """Return whether a full scan has found nothing, and no held task is expected to start within `seconds`."""
        if self._has_settled:  # recent runs may have enqueued or unblocked held tasks
            self._has_settled = False
            self.wake()
        self.scope.end_backoff()
        demand = self._runs.demand(None)
        is_empty = self._runs.dispatcher.is_ready and demand.kinds <= self.scope.exhausted_kinds
        return is_empty and not self.limit_claimer.has_work_within(demand.left_out, seconds)

    @property
    def requeue_at(self) -> float:
        return self._requeue_times[0] if self._requeue_times else inf

    def requeue_if_due(self, requeue: Callable[[], None]) -> None:
        """Call `requeue` if a claim may have assigned tasks to this worker although it got no response.

        That is done right after a reconnect, and again one statement timeout later. By then, any claim that was still
        executing on the server has ended.
        """
        if self._may_have_unconfirmed_claims and not self._requeue_times:
            self._may_have_unconfirmed_claims, self._requeue_times = False, [0.0]
        if monotonic() >= self.requeue_at:
            self._requeue_times[0] = monotonic() + BUSY_SECONDS
            requeue()
            self._requeue_times.pop(0)

    def claim(self, session: Session) -> None:
        """If a claim is due, claim as many tasks as the worker has capacity for."""
        only_task = self._read_notifications(session)
        # A database crash can undo a claim that is not durable. Behind a connection pooler, the worker might not notice
        # the crash, and so would not restore the claim. Claims through a pooler are therefore always durable.
        self._safe_claimer.is_durable = self._options.durable_claims or session.is_pooled
        priority = None
        if monotonic() >= self._next_held_claim_at():
            with self._pause_on_error(self._pause_held_claims):
                priority = self._find_held_priority(session.execute)
        if only_task and priority is None:
            with self._pause_on_error(self.pause):
                self._claim_one(session.execute, only_task)
        elif monotonic() >= self._claim_at or self._may_claim_more():
            with self._pause_on_error(self.pause):
                self._claim_pending(session.execute, priority)
        if priority is not None:
            with self._pause_on_error(self._pause_held_claims):
                self._claim_held(session.execute)

    @contextmanager
    def _pause_on_error(self, pause: Callable[[float], None]) -> Iterator[None]:
        """Pause claiming after an error. Pending and held tasks are paused separately, so one can't block the other."""
        try:
            yield
        except Exception as error:
            pause(BUSY_SECONDS if isinstance(error, (Busy, Disconnected)) else ERROR_PAUSE_SECONDS)
            raise

    def _read_notifications(self, session: Session) -> UUID | None:
        """Read notifications. If they report exactly one new task since the queue was last empty, return its id."""
        only_task = None
        if self._listening.open(session):
            self.wake()  # notifications sent before LISTEN are lost
        is_notified = any(self.wanted.includes(queue) for queue in self._listening.read_notified_queues())
        if self._listening.is_paused:
            self._end_standby_if_due()
        elif not self._begin_standby_if_due(session.execute, is_notified=is_notified) and is_notified:
            if self._has_caught_up and monotonic() < self._claim_at:
                only_task = self._listening.only_task
            self._wake_and_recheck()
        if (self.rechecks_left or self._listening.is_paused) and monotonic() >= self._claim_at:
            self.limit_claimer.expect_new_tasks()
        return only_task

    def _wake_and_recheck(self) -> None:
        self.wake()
        self._quiet_period_ends = monotonic() + notify.QUIET_SECONDS
        self.rechecks_left = len(notify.FOLLOW_UP_CLAIM_SECONDS) + 1

    def _begin_standby_if_due(self, execute: Execute, *, is_notified: bool) -> bool:
        """Go dormant if other workers are better placed to take new tasks. Return whether the worker did so."""
        if not self._listening.is_receiving:
            return False
        is_overbooked = is_notified and self._standby.uses_cpu() and self._runs.is_busy
        try:
            if not self._standby.should_begin(execute, is_overbooked=is_overbooked):
                return False
        except Exception:
            self._wake_and_recheck()  # the caller has read notifications that it can no longer handle
            raise
        self._listening.pause()
        self._claim_at = min(self._claim_at, self._standby.begin())
        self.rechecks_left, self._has_caught_up = 0, False
        return True

    def _end_standby_if_due(self) -> None:
        if self._standby.should_end(is_busy=self._runs.is_busy):
            self._listening.resume()
            self._wake_and_recheck()

    @property
    def _claim_limit(self) -> int | None:
        return 0 if self._is_draining or self._is_unhealthy else self.tasks_left

    def _start_runs(self, claims: list[Claim], sent_at: float) -> None:
        self._standby.record_claim(len(claims), max([claim.waited for claim in claims], default=0.0))
        if self.tasks_left is not None:
            self.tasks_left -= len(claims)
        may_start = False
        try:
            may_start = not claims or self._may_start()
        finally:
            self._runs.take(claims, sent_at + self._options.lease_seconds, may_start=may_start)

    # ---------------------------------------------------------------------------------------------------- pending tasks

    def _may_claim_more(self) -> bool:
        if monotonic() < self._paused_until:
            return False
        demand = self._runs.demand(self._claim_limit)
        return demand.limit > 0 and self.scope.may_find_tasks(demand)

    def _claim_one(self, execute: Execute, task: UUID) -> None:
        sent_at, demand = monotonic(), self._runs.demand(self._claim_limit)
        if min(demand.limit, self._runs.dispatcher.free_slots) < 2 or self.scope.may_find_tasks(demand):
            return  # leave the task to a regular claim
        claims = self._safe_claimer.claim_one(execute, task, demand)
        counters.CLAIM_SECONDS.observe(monotonic() - sent_at)
        counters.CLAIM_TASKS.observe(len(claims))
        self._start_runs(claims, sent_at)
        self._claim_at = self._next_poll_at(None)

    def _claim_pending(self, execute: Execute, held_priority: int | None) -> None:
        sent_at, demand = monotonic(), self._runs.demand(self._claim_limit)
        if must_wait := self.scope.must_wait(demand):
            demand = demand._replace(limit=0)
        self.notes.lowest_priority = self._lowest_priority(held_priority)
        result = self._safe_claimer.claim(execute, demand, self.scope.next_view(demand), self.notes)
        counters.CLAIM_SECONDS.observe(monotonic() - sent_at)
        if demand.limit:
            counters.CLAIM_TASKS.observe(len(result.claims))
            self.scope.record_claim(demand, result, has_left_some=self.notes.has_lower)
            if not result.claims and held_priority is None:
                self._runs.dispatcher.record_empty_queue()
        self.claims_without_links += not self.notes.has_links
        self._start_runs(result.claims, sent_at)
        self._last_claimed_pending |= bool(result.claims)
        self._was_slow_and_empty = False
        self._has_caught_up = bool(demand.limit and not result.claims) and sent_at > self._quiet_period_ends
        is_partial_batch = self.rechecks_left and 0 < len(result.claims) < demand.limit
        self._paused_until = monotonic() + START_SECONDS if is_partial_batch else 0.0
        retry_at = self.scope.exclusions_paused_until if must_wait else self.scope.retry_at
        self._claim_at = min(self._next_poll_at(result.due_in), retry_at, self._paused_until or inf)
        self._commands.execute_commands(execute, result.commands)

    def _lowest_priority(self, held_priority: int | None) -> int:
        """Return the lowest priority at which to claim pending tasks.

        Held tasks take precedence over pending tasks below this priority, unless the last search for held tasks was
        slow and found that every limit had been reached.
        """
        if held_priority is None or self._was_slow_and_empty:
            return MIN_PRIORITY
        return held_priority + 1 if self._last_claimed_pending else held_priority

    def _next_poll_at(self, due_in: float | None) -> float:
        """Return when to claim next: soon after a wake-up, when the next task is due, or after the poll interval."""
        if self._listening.is_paused:  # `due_in` is ignored, or the whole group would wake up for the same task
            return monotonic() + self._standby.poll_seconds * jitter.uniform(0.9, 1.1)
        pause = self._options.poll_seconds * jitter.uniform(0.9, 1.1)
        if self._runs.is_busy and not self._listening.is_receiving:
            pause = min(pause, COMMAND_SECONDS)
        if due_in is not None:
            pause = min(pause, due_in + 0.001)
        self.rechecks_left = max(self.rechecks_left - 1, 0)
        if self.rechecks_left:
            pause = min(pause, notify.FOLLOW_UP_CLAIM_SECONDS[-self.rechecks_left])
        return monotonic() + pause

    # ------------------------------------------------------------------------------------------------------- held tasks

    def _pause_held_claims(self, seconds: float) -> None:
        self._held_paused_until, self._may_have_unconfirmed_claims = monotonic() + seconds, True
        # Scan again, because the failed claim removed its tasks from the list of candidates.
        self.limit_claimer.wake()

    def _next_held_claim_at(self) -> float:
        if not (self.limit_claimer.is_needed and (demand := self._runs.demand(self._claim_limit)).limit):
            return inf
        return max(self._held_paused_until, min(self.limit_claimer.scan_at, self.limit_claimer.due_at(demand.left_out)))

    def _find_held_priority(self, execute: Execute) -> int | None:
        """Return the highest priority at which a held task may be able to start."""
        if monotonic() >= self.limit_claimer.scan_at:
            self.limit_claimer.scan(execute)
        lane = self.limit_claimer.next_lane(self._runs.demand(self._claim_limit).left_out)
        return None if lane is None else lane.priority

    def _claim_held(self, execute: Execute) -> None:
        sent_at, demand = monotonic(), self._runs.demand(self._claim_limit)
        if demand.limit:
            claims = self._safe_claimer.claim_held(execute, self.limit_claimer, demand)
            self._start_runs(claims, sent_at)
            self._last_claimed_pending &= not claims
            self._was_slow_and_empty = not claims and monotonic() - sent_at > SEARCH_SECONDS
