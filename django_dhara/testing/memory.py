"""Stores tasks in memory for the test backends. These tasks go through the same states as tasks in the database."""

from __future__ import annotations

import json
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

from django.db import transaction
from django.utils import timezone

from django_dhara import results
from django_dhara.compat import DjangoTask, TaskError, TaskResultDoesNotExist, task_backends
from django_dhara.encoding import payload, private, stored_options
from django_dhara.encoding.calls import restore_call_if_possible, stored_result_of
from django_dhara.lifecycle import Claim
from django_dhara.limits.keys import split_line
from django_dhara.logs.warn import warn_after_commit
from django_dhara.run import execution
from django_dhara.signals import current_task
from django_dhara.states import (
    ERASED,
    FINAL,
    QUEUED,
    CalledOff,
    Completed,
    Discarded,
    Failed,
    Interrupted,
    Outcome,
    Snoozed,
    State,
    StepKind,
    TimedOut,
)
from django_dhara.tasks.options import MAX_DELAY
from django_dhara.telemetry.task_warnings import TaskWarning, with_warning
from django_dhara.testing import graph
from django_dhara.testing.memory_steps import StepTable, StoredStep
from django_dhara.testing.plan import NEVER, Plan

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.run.state import Run
    from django_dhara.tasks import Task
    from django_dhara.tasks.scopes import Scope
    from django_dhara.unique import Unique


@dataclass(slots=True, eq=False)
class Entry:
    """An in-memory task. Its fields mirror the columns of a task in the database."""

    task: DjangoTask
    backend: str
    claim: Claim
    args: list[Any]
    kwargs: dict[str, Any]
    payload_hash: bytes | None
    run_at: datetime
    twin_key: bytes | None = None
    state: State = State.PENDING
    worker: UUID | None = None
    finished_at: datetime | None = None
    outcome: Outcome | None = None
    progress: str | None = None
    #: An (exception class path, traceback, worker id) tuple for each failed run.
    history: list[tuple[str, str, str]] = field(default_factory=list)
    awaits: str | None = None
    expires_at: datetime | None = None
    reason: str | None = None
    #: `is_followed` is True once the task has finished and its `@on` tasks have been enqueued. `is_erased` is True once
    #: its data has been erased.
    is_followed: bool = False
    is_erased: bool = False
    #: `after` holds the tasks that this task waits for. `inputs` holds the ids of the tasks whose results it receives.
    #: `parts` holds the subtasks that it added with `context.add()`.
    after: list[Entry] = field(default_factory=list, repr=False)
    inputs: tuple[str, ...] = ()
    parts: list[Entry] = field(default_factory=list, repr=False)
    #: `called` holds the tasks of each `context.run()`, by the name of the step.
    steps: StepTable = field(default_factory=StepTable, repr=False)
    called: dict[str, list[Entry]] = field(default_factory=dict, repr=False)
    parent_id: UUID | None = field(default_factory=current_task.get)
    warnings: tuple[TaskWarning, ...] = ()

    @property
    def wait(self) -> StoredStep | None:
        """The wait at which the last run ended, if it is still open."""
        name = self.outcome.step if isinstance(self.outcome, Snoozed) and self.state in QUEUED else None
        return next((step for step in self.steps.open_waits() if step.record.name == name), None)

    @property
    def waits_as(self) -> State:
        return State.HELD if self.awaits or self.claim.line else State.PENDING

    @property
    def is_released(self) -> bool:
        """Whether the task is queued and no longer waits for other tasks."""
        return self.state in QUEUED and not self.awaits

    @property
    def fifo_key(self) -> str | None:
        return split_line(self.claim.line)[0] if self.claim.line and cast("Task", self.task).limits[0].fifo else None

    @property
    def id(self) -> UUID:
        return self.claim.id

    @property
    def text(self) -> str:
        return self.claim.payload

    @property
    def metadata(self) -> str | None:
        return self.claim.metadata

    @property
    def enqueued_at(self) -> datetime:
        return self.claim.enqueued_at

    @property
    def result(self) -> TaskResult:
        """A TaskResult that reflects the task's current state."""
        claim, has_current_attempt = self.claim, self.state in (State.RUNNING, State.COMPLETED)
        args, kwargs = restore_call_if_possible(self.task, self.args, self.kwargs, payload.types_of(claim.payload))
        errors = [TaskError(exception_class_path=path, traceback=trace) for path, trace, _ in self.history]
        if self.state is State.CANCELED:
            results.append_canceled_error(errors)
        return results.build_result(
            results.enqueued_task(self.task, run_after=self.run_at),
            id=str(claim.id),
            state=self.state,
            enqueued_at=claim.enqueued_at,
            started_at=claim.started_at,
            last_attempted_at=claim.attempted_at,
            finished_at=self.finished_at,
            args=args,
            kwargs=kwargs,
            backend=self.backend,
            errors=errors,
            reason=self.reason,
            erased=self.is_erased,
            _warnings=self.warnings,
            worker_ids=[worker for *_, worker in self.history] + [str(self.worker)] * has_current_attempt,
            return_value=stored_result_of(self.outcome),
            progress=json.loads(self.progress) if self.progress else None,
            counted=claim.failures + has_current_attempt,
        )


class Memory:
    """The in-memory task store: a list of entries in the order they were enqueued.

    Args:
        entries: a list that several objects may share.
        plan: selects the queues, and the tasks that are parked.
        throttled_until: for each throttled limit key, the time until which its tasks are not claimed.
    """

    def __init__(
        self, entries: list[Entry], plan: Plan | None = None, throttled_until: dict[str, datetime] | None = None
    ) -> None:
        self.entries, self._plan = entries, plan or Plan()
        self._throttled_until = {} if throttled_until is None else throttled_until
        self._set_aside: set[UUID] = set()

    def find(self, id_: object) -> Entry:
        for entry in self.entries:
            if str(entry.id) == str(id_).lower():
                return entry
        raise TaskResultDoesNotExist(str(id_))

    def keyed(self, function: str, key: str) -> Entry | None:
        lookup = function, key
        matches = (entry for entry in self.entries if (entry.claim.function, entry.claim.idempotency_key) == lookup)
        return next(matches, None)

    def twin(self, key: bytes | None, unique: Unique, scope: Scope | None) -> Entry | None:
        """Return the existing task that a new call with this unique key would be a duplicate of, or None."""
        for entry in self.entries:
            has_released_key = entry.claim.lease and unique.until == "started"
            is_expired = not entry.claim.lease and entry.expires_at is not None and entry.expires_at <= timezone.now()
            is_active = entry.state not in FINAL and not has_released_key and not is_expired
            is_equal = entry.twin_key == key and (scope is None or scope.includes(entry.metadata))
            if is_equal and is_active and entry.id != current_task.get():
                return entry
        return None

    def claim(self, worker: UUID, unknown: Collection[str]) -> Claim | None:
        from django_dhara.testing.backends import release_and_run  # avoid a circular import

        release_and_run()  # tasks may have expired
        now = timezone.now()
        oldest = self.oldest_by_key()
        due_entries = [entry for entry in self._pending_entries(unknown) if self._starts_at(entry) <= now]
        ready = [entry for entry in due_entries if entry.fifo_key is None or oldest[entry.fifo_key] is entry]
        # The sort is stable, so ties stay in the order they were enqueued.
        ready.sort(key=lambda entry: (-entry.claim.priority, entry.state is State.HELD, entry.run_at))
        return mark_running(ready[0], worker) if ready else None

    def oldest_by_key(self) -> dict[str | None, Entry]:
        """Return the oldest waiting task of each `fifo` key."""
        return {entry.fifo_key: entry for entry in reversed(self.entries) if entry.is_released}

    def settle(self, run: Run, outcome: Outcome) -> State | None:
        entry = self.find(run.claim.id)
        if entry.state is not State.RUNNING or entry.claim.lease != run.claim.lease:
            return None
        _apply_outcome(entry, outcome, run.options.max_interrupted)
        return entry.state

    def request_cancel(self, run: Run) -> None:
        self.find(run.claim.id).claim.cancel_requested = True

    def set_aside(self, id_: UUID) -> None:
        self._set_aside.add(id_)

    def end(self) -> None:
        self._set_aside.clear()

    def follow(self, run: Run) -> None:
        entry = self.find(run.claim.id)
        if entry.state in FINAL:
            backend: Any = task_backends[entry.backend]
            backend.follow(entry)

    def execute(self, run: Run) -> Outcome:
        """Run a synchronous function.

        An atomic task gets a real transaction, but its outcome is recorded outside that transaction.
        """
        committed: list[Outcome] = []

        def call_atomic(run: Run) -> Outcome:
            with transaction.atomic(using=run.options.database):
                transaction.on_commit(lambda: committed.append(outcome), using=run.options.database)
                outcome = execution.execute_guarded(run)
                if isinstance(outcome, Completed):
                    # If the function caught a database error, Django would silently roll back the transaction. Raise an
                    # exception in that case, so that the run fails.
                    transaction.get_connection(run.options.database).validate_no_broken_transaction()
                else:
                    transaction.set_rollback(True, using=run.options.database)
            return outcome

        outcome = execution.execute(run, call_atomic)
        if committed and not isinstance(outcome, Completed):
            warn_after_commit(run, outcome)
        return committed[0] if committed else outcome

    def report(self, run: Run, progress: str | None, checkpoint: str | None) -> None:
        entry = self.find(run.claim.id)
        entry.progress = progress or entry.progress
        entry.claim = replace(entry.claim, checkpoint=checkpoint or entry.claim.checkpoint)

    def store_warnings(self, run: Run) -> None:
        for warning in run.warnings:
            entry = self.find(run.claim.id)
            entry.warnings = with_warning(entry.warnings, warning)

    def now(self) -> datetime:
        return timezone.now()

    def next_due(self, after: datetime, unknown: Collection[str]) -> timedelta | None:
        starts = (self._starts_at(entry) for entry in self._pending_entries(unknown) if self._is_timed(entry))
        next_run_at = min((start for start in starts if start > after), default=None)
        return None if next_run_at is None else max(next_run_at - timezone.now(), timedelta(0))

    def shift(self, back: timedelta) -> None:
        self._move_throttles(-back)
        for entry in self.entries:
            if self._is_timed(entry):
                entry.run_at -= back
                entry.steps.move_deadlines(-back)
            entry.expires_at = entry.expires_at and entry.expires_at - back

    def unshift(self, forth: timedelta) -> None:
        self._move_throttles(forth)
        now = timezone.now()
        for entry in self.entries:
            if self._is_timed(entry):
                entry.run_at += forth if entry.run_at > now or entry.id in self._set_aside else timedelta(0)
                entry.steps.move_deadlines(forth, after=now)
            if entry.expires_at and entry.expires_at > now:
                entry.expires_at += forth

    def _move_throttles(self, by: timedelta) -> None:
        if not self._plan.leave_waiting:
            now = timezone.now()
            self._throttled_until |= {key: until + by for key, until in self._throttled_until.items() if until > now}

    def _is_timed(self, entry: Entry) -> bool:
        """Return whether the task is queued and not parked; see `plan.NEVER`."""
        waits = entry.steps.open_waits()
        is_endless = any(step.deadline is None for step in waits) and entry.run_at > timezone.now() + NEVER
        return entry.state in QUEUED and not is_endless and not (waits and self._plan.leave_waiting)

    def open_waits(self, kind: StepKind) -> list[tuple[UUID, str, bool]]:
        entries = [entry for entry in self.entries if entry.state in QUEUED and self._is_selected(entry)]
        waits = [(entry, step) for entry in entries for step in entry.steps.open_waits() if step.record.kind is kind]
        waits.sort(key=lambda wait: (wait[1].deadline is None, wait[1].deadline))
        return [(entry.id, step.record.name, step.deadline is not None) for entry, step in waits]

    def end_wait(self, task: UUID, kind: StepKind, name: str) -> None:
        entry, now = self.find(task), timezone.now()
        entry.steps.put(replace(entry.steps[kind, name], deadline=now))
        entry.run_at = min(entry.run_at, now)

    def results(self, ids: Collection[UUID]) -> list[TaskResult]:
        entries = {entry.id: entry for entry in self.entries}
        return [entries[id_].result for id_ in ids if id_ in entries]

    def _pending_entries(self, unknown: Collection[str]) -> Iterator[Entry]:
        now = timezone.now()
        for entry in self.entries:
            is_selected = self._is_selected(entry)
            is_throttled = self._plan.leave_waiting and any(end > now for end in self._throttle_ends(entry))
            is_left_waiting = entry.id in self._set_aside or is_throttled
            if entry.is_released and is_selected and entry.claim.function not in unknown and not is_left_waiting:
                yield entry

    def _is_selected(self, entry: Entry) -> bool:
        return self._plan.queues is None or entry.claim.queue in self._plan.queues

    def _starts_at(self, entry: Entry) -> datetime:
        return max([entry.run_at, *self._throttle_ends(entry)])

    def _throttle_ends(self, entry: Entry) -> list[datetime]:
        keys = split_line(entry.claim.line or "")
        return [self._throttled_until[key] for key in keys if key in self._throttled_until]


def mark_running(entry: Entry, worker: UUID) -> Claim:
    """Mark an entry as running (pending or held -> running), and return its claim."""
    now = timezone.now()
    claim = entry.claim
    entry.state, entry.worker = State.RUNNING, worker
    entry.claim = replace(
        claim,
        lease=claim.lease + 1,
        started_at=claim.started_at if entry.claim.lease else now,
        attempted_at=now,
        history=json.dumps(entry.history) if entry.history else None,
        expires_in=(entry.expires_at - now).total_seconds() if entry.expires_at else None,
        has_steps=bool(entry.steps),
    )
    return entry.claim


def _apply_outcome(entry: Entry, outcome: Outcome, max_interrupted: int) -> None:
    """Apply the outcome of a run to an entry, as `lifecycle.settle` does to a row."""
    has_failed, is_interrupted = isinstance(outcome, Failed | TimedOut | Discarded), isinstance(outcome, Interrupted)
    claim, entry.outcome = entry.claim, outcome
    failures, snoozed = claim.failures + has_failed, claim.snoozed + isinstance(outcome, Snoozed)
    entry.claim = replace(claim, failures=failures, interrupted=claim.interrupted + is_interrupted, snoozed=snoozed)
    entry.state = _next_state(entry, outcome, max_interrupted)
    if has_failed or entry.state is State.DEAD:
        error = getattr(outcome, "error", None)
        entry.history.append((error.class_path, error.traceback, str(entry.worker)) if error else ("", "", ""))
    if isinstance(outcome, Completed | CalledOff):
        entry.reason = outcome.reason
    if entry.state in QUEUED and not is_interrupted:  # an interrupted task keeps its position in the queue
        entry.run_at = timezone.now() + min(timedelta(seconds=getattr(outcome, "delay", 0.0)), MAX_DELAY)
    if (wait := entry.wait) and wait.deadline:
        entry.run_at = wait.deadline  # the delay is measured by another clock, which a test may not have frozen
    entry.finished_at = timezone.now() if entry.state in FINAL else None


def _next_state(entry: Entry, outcome: Outcome, max_interrupted: int) -> State:
    claim = entry.claim
    if isinstance(outcome, Completed):
        return State.COMPLETED
    if claim.cancel_requested or isinstance(outcome, CalledOff):
        return State.CANCELED
    is_exhausted = isinstance(outcome, Failed | TimedOut) and claim.failures >= claim.max_attempts
    is_interrupted_too_often = isinstance(outcome, Interrupted) and claim.interrupted >= max_interrupted
    is_dead = isinstance(outcome, Discarded) or is_exhausted or is_interrupted_too_often
    return State.DEAD if is_dead else entry.waits_as


def erase_unneeded(entries: list[Entry]) -> None:
    """Erase the data of COMPLETED tasks that have the `erase` option, by the rules of `pruning/retention.py`.

    A task is skipped if an unfinished task or a call to `wait()` may still need its result.
    """
    erasable_entries = [
        entry
        for entry in entries
        if entry.state is State.COMPLETED and not entry.is_erased and getattr(entry.task, "erase", False)
    ]
    if not erasable_entries:
        return
    unfinished = [entry for entry in entries if entry.state is not State.COMPLETED]
    needed_ids = {id_ for entry in unfinished for id_ in (*entry.inputs, payload.followed(entry.claim.payload))}
    needed_ids |= {str(called.id) for entry in unfinished for called in _unread_calls(entry)}
    for entry in erasable_entries:
        if entry.is_followed and str(entry.id) not in needed_ids and _parts_have_ended(entry):
            _erase(entry)


def _unread_calls(entry: Entry) -> list[Entry]:
    """Return the tasks that this task has called, and whose results it has not stored in a step."""
    records = [step.record for step in entry.steps.values() if step.record.kind is StepKind.CALL]
    unread = [record for record in records if record.is_open or record.borrows_results]
    return [called for record in unread for called in entry.called[record.name]]


def _parts_have_ended(entry: Entry) -> bool:
    part = graph.find_incomplete_part(entry)
    return part is None or part.state in FINAL


def _erase(entry: Entry) -> None:
    entry.reason = None if entry.outcome == Completed("null") else ERASED
    metadata = getattr(entry.task, "metadata", None) or {}
    if not (metadata.get(private.KEEPS_ARGUMENTS) is True and entry.claim.function.startswith(private.MAIL_TASKS)):
        entry.args, entry.kwargs, entry.is_erased = [], {}, True
        entry.warnings = tuple(warning._replace(message="") for warning in entry.warnings)
    entry.progress, entry.outcome = None, Completed("null")
    entry.steps.clear()
    entry.history = [(error_class, "", worker) for error_class, _, worker in entry.history]
    entry.claim = replace(entry.claim, payload=stored_options.ERASED_PAYLOAD, checkpoint=None, history=None, line=None)
