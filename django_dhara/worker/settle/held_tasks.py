"""Releases held tasks as soon as their dependencies (their "upstreams") finish running in this worker.

A periodic sweep handles dependencies that ended in other processes, and cancels expired tasks.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import TYPE_CHECKING
from uuid import UUID

from django_dhara.conf import Options
from django_dhara.database import notify
from django_dhara.database.session import BUSY_SECONDS
from django_dhara.database.sql import Execute
from django_dhara.flows import sweep, waits
from django_dhara.flows.advance import BATCH, Advance
from django_dhara.flows.follow_up import announce_decided
from django_dhara.lifecycle import Claim
from django_dhara.lifecycle.expire import OVERDUE, DecidedTask, expire
from django_dhara.limits import rules
from django_dhara.limits.claim import PENDING_LIMITED, hold_again
from django_dhara.limits.claim_planner import FIRST_LANE
from django_dhara.operate.after_commit import cancel_late_parts
from django_dhara.states import FINAL, NOT_NEEDED, State
from django_dhara.stats import survey
from django_dhara.stats.record import Event, Recorder
from django_dhara.tasks import registry
from django_dhara.tasks.shards import is_sharded

if TYPE_CHECKING:
    from django_dhara.worker.claims import ClaimCoordinator

#: Time limits for one round of releasing tasks: one for the control loop and one for the settle thread. They prevent
#: releasing from delaying the worker's other work.
STEP_SECONDS, THREAD_STEP_SECONDS = 0.02, 0.2
#: The pause after each batch of the sweep, as a multiple of the time that the batch took.
PAUSE_RATIO = 20.0
#: How often a worker saves the limits defined in its code to the database. Saving them regularly keeps their rows from
#: being pruned.
DECLARE_SECONDS = 60.0

#: In a project without limits and flows, this is the only statement that the sweep runs, once every SWEEP_SECONDS.
_HAS_SWEEP_WORK = f"""/* dhara:has_held */
SELECT EXISTS ({FIRST_LANE} OFFSET 0), EXISTS ({PENDING_LIMITED}), EXISTS ({OVERDUE} OFFSET 0), {sweep.HAS_WORK},
       {waits.HAS_CALLERS}, {waits.HAS_MESSAGES},
       EXISTS (SELECT FROM dhara_collected WHERE backend = %(backend)s)
"""


class Releaser:
    """Releases tasks whose dependencies have ended, cancels expired tasks, and saves the limits defined in code.

    Args:
        run_on_signal_thread: a callback that runs user code on another thread.
    """

    def __init__(
        self,
        worker: UUID,
        options: Options,
        coordinator: ClaimCoordinator,
        recorder: Recorder,
        run_on_signal_thread: Callable[..., None],
    ) -> None:
        self._worker, self._options, self._coordinator = worker, options, coordinator
        self._backend = coordinator.wanted.backend
        self._recorder, self._run_on_signal_thread = recorder, run_on_signal_thread
        self._advance = Advance()
        #: Results from the settle thread: the ended tasks that it has processed, and the work that remains.
        self._thread_results: deque[tuple[list[UUID], Advance]] = deque()
        #: The (backend, queue) pairs whose workers must be woken, because a task in that queue was released, was
        #: handed back, or was enqueued by `@on(task)`.
        self._to_wake: set[tuple[str, str]] = set()
        self._sweep_at = self._declare_at = 0.0
        #: The number of functions with limits at the time the limits were last saved. The number can grow, because a
        #: worker imports some functions only when it claims their tasks.
        self._declared_count = 0
        #: True until this worker has finished its first sweep.
        self._is_starting = True
        #: The tasks that have ended in this worker, and the coordinator's `claims_without_links` when this list began.
        self._ended: list[UUID] = []
        self._claims_without_links = 0
        self.has_seen_collected_calls = False

    @property
    def due_at(self) -> float:
        """When to call `tick` next, by the monotonic clock."""
        has_work = self._advance or (self._coordinator.notes.has_links and self._possible_upstreams())
        return 0.0 if has_work else self._sweep_at

    @property
    def is_waiting(self) -> bool:
        """Whether there is unfinished work that a `--burst` worker must do before it exits."""
        return self._is_starting or not self.due_at

    def settled(self, claim: Claim, state: State) -> None:
        """Record that a run was settled, so that tasks waiting on that task or on its limits can proceed."""
        self._coordinator.settled(claim, state)
        if state in FINAL:
            self._possible_upstreams().append(claim.id)
            if registry.followers and (followers := registry.followers.get((claim.function, state))):
                for follower in followers.values():
                    alias = self._backend if is_sharded(follower.backend) else follower.backend
                    self._to_wake.add((alias, follower.queue_name))

    def rescued(self, tasks: list[UUID]) -> None:
        """Record that the reaper or a breaker has requeued or ended these tasks."""
        self._possible_upstreams().extend(tasks)
        self._coordinator.wake()

    def _possible_upstreams(self) -> list[UUID]:
        """Return the ended tasks. They are forgotten when a later claim reports that no task waits for another."""
        if self._claims_without_links != self._coordinator.claims_without_links:
            self._claims_without_links, self._ended = self._coordinator.claims_without_links, []
        return self._ended

    def handed_back(self, claim: Claim) -> None:
        """Record that this worker has requeued a task without starting it, so that other workers are woken."""
        self._to_wake.add((self._backend, claim.queue))

    def suspended(self, claim: Claim, delay: float) -> None:
        """Record that a run has ended at a step. What it waits for may have happened before the run was settled."""
        if delay:
            self._advance.suspended.add(claim.id)
        else:
            self._to_wake.add((self._backend, claim.queue))

    def tick(self, execute: Execute) -> None:
        """Do one step of the work that is due: wake workers, declare limits, release tasks and sweep."""
        self._wake_workers(execute)
        if registry.limited and (len(registry.limited) != self._declared_count or monotonic() >= self._declare_at):
            self._declared_count, self._declare_at = len(registry.limited), monotonic() + BUSY_SECONDS
            rules.declare(execute, self._backend, rules.limits_in_code(self._backend), [self._worker])
            self._declare_at = monotonic() + DECLARE_SECONDS
        self.follow_up(execute)
        if monotonic() >= self._sweep_at:
            self._sweep_at = monotonic() + self._options.sweep_seconds
            self._sweep(execute)

    def follow_up(self, execute: Execute) -> None:
        """Release or cancel the dependents of the tasks that have ended in this worker."""
        if self._coordinator.notes.has_links:
            self._advance.ended.update(self._possible_upstreams())
            self._ended.clear()
        while self._thread_results:
            ended_ids, remaining_work = self._thread_results.popleft()
            self._advance.ended = self._advance.ended.difference(ended_ids) | remaining_work.ended
            self._advance.progressed |= remaining_work.progressed
            self._advance.waiters |= remaining_work.waiters
            self._advance.suspended |= remaining_work.suspended
            self._advance.decided += remaining_work.decided
        if self._advance:
            self._announce_decisions(execute, self._advance.run(execute, STEP_SECONDS))

    def follow_up_in_thread(self, execute: Execute, ended: list[UUID]) -> None:
        """Like `follow_up`, but on the settle thread, so that the control loop can keep claiming."""
        if self._coordinator.notes.has_links:
            advance = Advance(ended)
            try:
                advance.decided = advance.run(execute, THREAD_STEP_SECONDS)
            finally:
                self._thread_results.append((ended, advance))

    def _sweep(self, execute: Execute) -> None:
        is_starting, self._is_starting = self._is_starting, False
        started_at = monotonic()
        [work] = execute(_HAS_SWEEP_WORK, {"backend": self._backend})
        resume_at = started_at + survey.pause_after(monotonic() - started_at)
        has_limited, has_pending_limited, has_overdue, has_waiting, has_callers, has_messages, has_collected = work
        self.has_seen_collected_calls |= has_collected
        receivers = waits.tasks_with_messages(execute, limit=BATCH) if has_messages else []
        self._advance.suspended.update(receivers)
        held_count = hold_again(execute, self._backend, limit=BATCH) if has_pending_limited else 0
        if held_count or (has_limited and not self._coordinator.limit_claimer.has_waiting_tasks):
            self._coordinator.limit_claimer.expect_waiting_tasks()
        expired_tasks = expire(execute, self._backend, limit=BATCH) if has_overdue else []
        self._advance.ended.update(task.id for task in expired_tasks)
        self._announce_decisions(execute, expired_tasks)
        has_more = (has_waiting or has_callers) and self._sweep_links(execute)
        if BATCH in (held_count, len(expired_tasks), len(receivers)):
            self._sweep_at, has_more = monotonic() + STEP_SECONDS, True
        if self._coordinator.scope.has_old_snapshot and not has_more:
            self._sweep_at = max(self._sweep_at, resume_at)
        self._is_starting = is_starting and has_more

    def _sweep_links(self, execute: Execute) -> bool:
        """Sweep one batch of task dependencies, unless another worker has reserved it. Return whether more remain."""
        started_at, max_pause = monotonic(), self._options.sweep_seconds
        position = sweep.reserve_slice(execute, max_pause)
        if position is None:
            return False
        position = sweep.sweep_slice(execute, position, self._advance)
        if late_parts := self._advance.late_parts:
            self._advance.late_parts = []
            self._run_on_signal_thread(
                partial(cancel_late_parts, self._options.database, (), late_parts, may_wait=False)
            )
        self.follow_up(execute)
        pause = min((monotonic() - started_at) * PAUSE_RATIO, max_pause) if position else max_pause
        sweep.finish_slice(execute, position, pause)
        self._sweep_at = monotonic() + pause
        return position is not None

    def _announce_decisions(self, execute: Execute, decided: list[DecidedTask]) -> None:
        """Record statistics and send signals for the canceled tasks, and wake workers for the released tasks."""
        if canceled_tasks := [task for task in decided if task.reason not in (None, NOT_NEEDED)]:
            self._run_on_signal_thread(partial(announce_decided, self._options.database, canceled_tasks))
        for task in canceled_tasks:
            self._recorder.add(Event(task.backend, task.queue, task.function, "canceled"))
        if any(task.state == State.HELD for task in decided):
            self._coordinator.limit_claimer.expect_waiting_tasks()
        if decided:
            self._coordinator.wake()
        self._to_wake |= {(task.backend, task.queue) for task in decided if not task.reason}
        self._wake_workers(execute)

    def _wake_workers(self, execute: Execute) -> None:
        while self._to_wake:
            backend, queue = self._to_wake.pop()
            self._coordinator.wake()
            if self._options.notify:
                notify.send_on(execute, backend, [queue])
