"""The database task store for `drain`. It runs the SQL statements from `lifecycle` on the test's connection."""

from __future__ import annotations

from collections.abc import Collection
from datetime import datetime, timedelta
from typing import cast
from uuid import UUID

from django.db.models import Exists, F, Min, OuterRef, Q, QuerySet
from django.db.models.functions import Least, Now

from django_dhara import lifecycle
from django_dhara.backend import DharaBackend
from django_dhara.database import sql
from django_dhara.flows import waits
from django_dhara.flows.advance import Advance
from django_dhara.flows.follow_up import announce_decided
from django_dhara.flows.sweep import sweep_all
from django_dhara.lifecycle import Claim, ClaimSettings, Ending, QueueSelection, Report
from django_dhara.lifecycle.expire import expire
from django_dhara.lifecycle.held import ClaimNotes
from django_dhara.limits.capacity import Capacities
from django_dhara.limits.claim_planner import LimitClaimer
from django_dhara.limits.keys import Lane
from django_dhara.logs.warning_store import store_warnings
from django_dhara.models import MAX_COUNT, LimitKey, Queue, Step, Task, TaskQuerySet
from django_dhara.pruning.retention import erase_all
from django_dhara.results import TaskResult, read_results
from django_dhara.run import execution
from django_dhara.run.announcements import scheduled_task_signals
from django_dhara.run.state import Run
from django_dhara.states import QUEUED, Outcome, State, StepKind, StepState
from django_dhara.steps.explain import WAIT_KINDS
from django_dhara.testing.collected import insert_tasks
from django_dhara.testing.plan import NEVER, Plan
from django_dhara.testing.statements import Statements

#: Tasks claimed in a test get a long lease, because nothing renews it.
LEASE_SECONDS = 86_400.0
#: How long `set_aside()` postpones a task. The claim queries cannot skip a specific task, so the task is postponed
#: instead.
ASIDE = timedelta(days=365_000)
_IS_OPEN_WAIT = Q(state=StepState.OPEN, kind__in=WAIT_KINDS)


class _ClaimerWithoutRates(LimitClaimer):
    """Claims tasks while ignoring rate limits, so that tests do not depend on timing."""

    def _read_capacities(self, execute: sql.Execute, lane: Lane, keys: set[str]) -> Capacities:
        capacities = super()._read_capacities(execute, lane, keys)
        for capacity in capacities.values():
            capacity.number = None if capacity.rule.seconds else capacity.number
        return capacities


class DatabaseStore:
    """Claims and updates a backend's tasks in the database, optionally only in some of its queues."""

    def __init__(self, backend: DharaBackend, plan: Plan) -> None:
        self._backend, self._plan, self._queues = backend, plan, plan.queues
        self._database = backend.settings.database
        self._execute = Statements(self._database)
        self._selection = QueueSelection(backend.alias, plan.queues or ())
        self._claimer = _ClaimerWithoutRates(self._selection, 0.0)
        self._set_aside: set[UUID] = set()

    def claim(self, worker: UUID, unknown: Collection[str]) -> Claim | None:
        """Claim one ready task (pending -> running), or return None."""
        if self._queues == ():
            return None
        # In a TestCase, `send()` wakes no task, because its transaction never commits.
        if receivers := waits.tasks_with_messages(self._execute, limit=MAX_COUNT):
            waits.wake_answered(self._execute, receivers)
        claim = self._claim_next(worker, unknown)
        if claim is None and self._sweep():
            return self._claim_next(worker, unknown)
        return claim

    def take_collected(self) -> bool:
        tasks = insert_tasks(self._backend, self._queues, self._plan.collects_ahead)
        for call in scheduled_task_signals(type(self._backend), self._database, tasks) if tasks else ():
            call()
        return bool(tasks)

    def _claim_next(self, worker: UUID, unknown: Collection[str]) -> Claim | None:
        """Claim the task with the highest priority. At equal priority, pending tasks come before held ones."""
        self._claimer.scan(self._execute)
        while lane := self._claimer.next_lane(unknown):
            if claim := self._claim_pending(worker, unknown, ClaimNotes(lane.priority)):
                return claim
            for claim in self._claimer.claim(self._execute, ClaimSettings(worker, LEASE_SECONDS), 1, unknown):
                lifecycle.read_contents(self._execute, claim)
                return claim
        return self._claim_pending(worker, unknown, ClaimNotes())

    def _claim_pending(self, worker: UUID, unknown: Collection[str], notes: ClaimNotes) -> Claim | None:
        claimed = lifecycle.claim(
            self._execute,
            self._database,
            self._selection,
            ClaimSettings(worker, LEASE_SECONDS),
            limit=1,
            unknown=unknown,
            notes=notes,
        )
        return next(iter(claimed.claims), None)

    def _sweep(self) -> bool:
        """Expire overdue tasks and resolve finished dependencies. Returns whether any task changed."""
        changes = expire(self._execute, self._backend.alias, limit=MAX_COUNT) + sweep_all(self._execute)
        announce_decided(self._database, changes)
        erase_all(self._execute, self._backend.alias)
        return bool(changes)

    def settle(self, run: Run, outcome: Outcome) -> State | None:
        """Record the outcome of a run, and return the new state. Returns None if the run no longer owns the task."""
        ending = Ending(run.claim.id, run.claim.lease, outcome, run.seconds)
        max_interrupted = run.options.max_interrupted
        [settled] = lifecycle.settle(self._execute, run.worker, [ending], max_interrupted=max_interrupted)
        return settled.state

    def request_cancel(self, run: Run) -> None:
        """Record a cancellation request for the running task, as `cancel()` does."""
        row = Task.objects.using(self._database).filter(id=run.claim.id, lease=run.claim.lease)
        row.filter(cancel_requested_at=None).update(cancel_requested_at=Now())

    def set_aside(self, id_: UUID) -> None:
        """Temporarily hide a waiting task, so that it is not claimed and `next_due` ignores it."""
        self._set_aside.add(id_)
        self._queued_tasks().filter(id=id_).update(run_at=F("run_at") + ASIDE)

    def end(self) -> None:
        """Undo `set_aside` for all tasks, and restore the session. Only `results` may follow."""
        if self._set_aside:
            Task.objects.using(self._database).filter(self._is_set_aside()).update(run_at=F("run_at") - ASIDE)
        self._execute.end()

    def _is_set_aside(self) -> Q:
        """Return a filter for the tasks that are still set aside, excluding any that `run_now()` has rescheduled."""
        return Q(id__in=self._set_aside, run_at__gt=Now() + ASIDE / 2)

    def follow(self, run: Run) -> None:
        """Enqueue or release the tasks that depend on a finished task, unless `settle` has already done so."""
        advance = Advance([run.claim.id])
        if getattr(run.outcome, "step", None) is not None:
            advance.suspended.add(run.claim.id)
        announce_decided(self._database, advance.run(self._execute))
        erase_all(self._execute, self._backend.alias)

    def execute(self, run: Run) -> Outcome:
        """Run a synchronous function to completion."""
        return execution.execute(run)

    def report(self, run: Run, progress: str | None, checkpoint: str | None) -> None:
        lifecycle.store_reports(self._execute, [Report(run.claim.id, run.claim.lease, progress, checkpoint)])

    def store_warnings(self, run: Run) -> None:
        for warning in run.warnings:
            store_warnings(self._execute, {run.claim.id: warning})

    def now(self) -> datetime:
        [[now]] = self._execute("SELECT statement_timestamp()", {})
        return cast("datetime", now)

    def next_due(self, after: datetime, unknown: Collection[str]) -> timedelta | None:
        """Return the time until the next task is due, or None. Due times up to `after` and parked tasks are ignored."""
        paused_queues = Queue.objects.using(self._database).filter(backend=self._backend.alias, paused_at__isnull=False)
        waiting_tasks = self._timed_tasks().on_queues(self._queues or ())
        waiting_tasks = waiting_tasks.exclude(function__in=unknown).exclude(queue__in=paused_queues.values("name"))
        waiting_tasks = waiting_tasks.exclude(self._is_set_aside())
        throttles = self._timed_throttles(after).filter(Exists(waiting_tasks.filter(line__contains=OuterRef("key"))))
        soonest = [
            waiting_tasks.filter(run_at__gt=after).aggregate(wait=Min(F("run_at") - Now()))["wait"],
            throttles.aggregate(wait=Min(F("throttled_until") - Now()))["wait"],
        ]
        return min((max(wait, timedelta(0)) for wait in soonest if wait is not None), default=None)

    def shift(self, back: timedelta) -> None:
        """Simulate the passing of time: move back due times, the deadlines of waits, and the ends of throttles."""
        self._timed_throttles(Now()).update(throttled_until=F("throttled_until") - back)
        self._open_waits(self._timed_tasks()).update(deadline=F("deadline") - back)
        self._timed_tasks().update(run_at=F("run_at") - back, expires_at=F("expires_at") - back)

    def unshift(self, forth: timedelta) -> None:
        """Undo `shift` for tasks that are still waiting, and for throttles that have not ended."""
        self._timed_throttles(Now()).update(throttled_until=F("throttled_until") + forth)
        self._open_waits(self._timed_tasks()).filter(deadline__gt=Now()).update(deadline=F("deadline") + forth)
        self._timed_tasks().filter(run_at__gt=Now()).update(run_at=F("run_at") + forth)
        self._queued_tasks().filter(expires_at__gt=Now()).update(expires_at=F("expires_at") + forth)

    def open_waits(self, kind: StepKind) -> list[tuple[UUID, str, bool]]:
        """Return the task and name of each open wait, and whether it has a deadline. The next to end comes first."""
        if self._queues == ():
            return []
        steps = self._open_waits(self._queued_tasks().on_queues(self._queues or ())).filter(kind=kind)
        rows = steps.order_by("deadline", "started_at").values_list("task_id", "name", "deadline")
        return [(task, name, deadline is not None) for task, name, deadline in rows]

    def end_wait(self, task: UUID, kind: StepKind, name: str) -> None:
        """Move the deadline of a wait to the present, and make its task due."""
        Step.objects.using(self._database).filter(task_id=task, kind=kind, name=name).update(deadline=Now())
        self._queued_tasks().filter(id=task).update(run_at=Least("run_at", Now()))

    def results(self, ids: Collection[UUID]) -> list[TaskResult]:
        """Return the results of these tasks in order, except for those that a function has deleted."""
        found = {row.id: result for row, result in read_results(Task.objects.using(self._database).filter(id__in=ids))}
        return [found[id_] for id_ in ids if id_ in found]

    def _open_waits(self, tasks: TaskQuerySet) -> QuerySet[Step]:
        return Step.objects.using(self._database).filter(_IS_OPEN_WAIT, task_id__in=tasks.values("id"))

    def _timed_tasks(self) -> TaskQuerySet:
        """Return the queued tasks that are not parked; see `plan.NEVER`."""
        own_waits = Step.objects.filter(_IS_OPEN_WAIT, task_id=OuterRef("id"))
        if self._plan.leave_waiting:
            return self._queued_tasks().exclude(Exists(own_waits))
        return self._queued_tasks().exclude(Exists(own_waits.filter(deadline=None)), run_at__gt=Now() + NEVER)

    def _timed_throttles(self, after: datetime | Now) -> QuerySet[LimitKey]:
        """Return the throttles that end after this time, unless no time passes for them."""
        keys = LimitKey.objects.using(self._database).filter(backend=self._backend.alias, throttled_until__gt=after)
        return keys.none() if self._plan.leave_waiting else keys

    def _queued_tasks(self) -> TaskQuerySet:
        return Task.objects.using(self._database).filter(backend=self._backend.alias, state__in=QUEUED)
