"""Stores steps and messages in memory. The rules are the same as in `steps/store.py` and `flows/waits.py`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connections, transaction
from django.utils import timezone

from django_dhara.database.link_sql import COMPLETED, DEAD
from django_dhara.errors import LeaseLost, StepError
from django_dhara.limits.batch_tokens import Grant
from django_dhara.states import FINAL, State, StepKind, StepState
from django_dhara.steps.calls import result_or_failure
from django_dhara.steps.explain import WAIT_KINDS
from django_dhara.steps.messages import no_room_error
from django_dhara.steps.records import MAX_BYTES, MAX_STEPS, CalledTask, Record
from django_dhara.testing import graph

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.steps.messages import SendResult
    from django_dhara.tasks import Call
    from django_dhara.tasks.limits import Rate
    from django_dhara.testing.backends import MemoryBackend
    from django_dhara.testing.memory import Entry


@dataclass(frozen=True, slots=True)
class StoredStep:
    """An in-memory step. Its fields mirror the columns of a step in the database."""

    record: Record
    deadline: datetime | None = None
    wakes: bool = False

    def read(self) -> Record:
        if self.deadline is None:
            return self.record
        return replace(self.record, seconds_left=(self.deadline - timezone.now()).total_seconds())

    def changed(self, state: StepState, value: str | None = None, types: str | None = None) -> StoredStep:
        return StoredStep(replace(self.record, state=state, value=value, types=types), self.deadline)


class StepTable(dict[tuple[StepKind, str], StoredStep]):
    """The steps of one task by kind and name, in the order in which they began."""

    def put(self, step: StoredStep) -> None:
        self[step.record.kind, step.record.name] = step

    def open_waits(self) -> list[StoredStep]:
        return [step for (kind, _), step in self.items() if kind in WAIT_KINDS and step.record.state is StepState.OPEN]

    def move_deadlines(self, change: timedelta, *, after: datetime | None = None) -> None:
        for step in self.open_waits():
            if step.deadline and (after is None or step.deadline > after):
                self.put(replace(step, deadline=step.deadline + change))

    def restore(self, earlier: StepTable) -> None:
        self.clear()
        self.update(earlier)


class MemorySteps:
    """A `StepStore` that belongs to no task, as `make_context()` needs it. It cannot call other tasks."""

    is_paused = False

    def __init__(self, steps: StepTable, database: str) -> None:
        self._steps, self._database = steps, database

    @contextmanager
    def atomic(self) -> Iterator[None]:
        """Open a real transaction for the function's writes, unless the test has no database."""
        with ExitStack() as block:
            block.enter_context(self._memory_transaction())
            if not _allows_queries(self._database):
                yield
                return
            with transaction.atomic(using=self._database):
                # Commit the steps before the function's own callbacks, whose exceptions must not undo them.
                transaction.on_commit(block.close, using=self._database)
                yield
                connections[self._database].validate_no_broken_transaction()

    def _memory_transaction(self) -> AbstractContextManager[object]:
        return nullcontext()

    def load(self) -> list[Record]:
        records = (step.read() for step in self._steps.values())
        return [each for each in records if each.lease or (each.kind, each.state) != (StepKind.MESSAGE, StepState.SENT)]

    def read(self, kind: StepKind, name: str) -> Record | None:
        step = self._steps.get((kind, name))
        return step.read() if step else None

    def insert(self, record: Record, *, seconds: float = 0.0) -> bool:
        if (record.kind, record.name) in self._steps:
            return False
        deadline = None if record.seconds_left is None else timezone.now() + timedelta(seconds=record.seconds_left)
        self._steps.put(StoredStep(record, deadline))
        return True

    def update(self, old: Record, new: Record) -> bool:
        step = self._steps.get((old.kind, old.name))
        if step is None or (step.record.state, step.record.value) != (old.state, old.value):
            return False
        self._steps.put(step.changed(new.state, new.value, new.types))
        return True

    def start_calls(self, name: str, calls: Sequence[Call]) -> list[str]:
        raise NotImplementedError

    def read_calls(self, name: str, ids: Sequence[str]) -> list[TaskResult | str] | None:
        raise NotImplementedError

    def read_arguments(self, name: str, ids: Sequence[str]) -> list[CalledTask | None]:
        raise NotImplementedError

    def release_calls(self, name: str) -> None:
        """Do nothing, because in-memory tasks are not pruned."""

    def reset_budgets(self) -> bool:
        return True

    def check_pause(self) -> None:
        """Do nothing, because only a `DharaBackend` has pauses."""

    def take_tokens(self, rate: Rate, key: str, most: int, *, prepaid: int) -> Grant:
        return Grant(most)

    def return_tokens(self, key: str, count: int) -> None:
        """Do nothing, because rates never delay an in-memory task."""


class EntrySteps(MemorySteps):
    """A `StepStore` for the run `lease` of a task in an in-memory backend."""

    def __init__(self, backend: MemoryBackend, entry: Entry, lease: int) -> None:
        super().__init__(entry.steps, backend.settings.database)
        self._backend, self._entry, self._lease = backend, entry, lease

    @contextmanager
    def _memory_transaction(self) -> Iterator[None]:
        with self._backend.atomic() as block:
            block.undo.callback(self._steps.restore, StepTable(self._steps))
            yield

    def insert(self, record: Record, *, seconds: float = 0.0) -> bool:
        self._check_lease(record)
        return super().insert(replace(record, lease=self._lease), seconds=seconds)

    def update(self, old: Record, new: Record) -> bool:
        self._check_lease(new)
        return super().update(old, new)

    def _check_lease(self, record: Record) -> None:
        if self._entry.state is not State.RUNNING or self._entry.claim.lease != self._lease:
            raise LeaseLost(f"this run of task {self._entry.id} has lost its lease; {record.name!r} was not stored")

    def start_calls(self, name: str, calls: Sequence[Call]) -> list[str]:
        ids = [result.id for result in self._backend.enqueue_many(calls)]
        entries = {str(entry.id): entry for entry in self._backend.memory.entries}
        called = [entries[id_] for id_ in ids]
        if graph.would_form_cycle(called, self._entry):
            raise StepError(f"{name!r} calls this task itself, or a task that waits for it, so neither could ever end.")
        if other := next((part for part in self._entry.parts if part in called and part.state not in FINAL), None):
            raise StepError(f"{name!r} calls task {other.id}, which is already a subtask or an upstream of this task.")
        self._entry.called[name] = called
        return ids

    def read_calls(self, name: str, ids: Sequence[str]) -> list[TaskResult | str] | None:
        called = self._entry.called[name]
        if not graph.have_ended(called):
            return None
        return [
            result_or_failure(str(entry.id), entry.result, DEAD if graph.find_incomplete_part(entry) else COMPLETED)
            for entry in called
        ]

    def read_arguments(self, name: str, ids: Sequence[str]) -> list[CalledTask | None]:
        return [
            None if entry.result.erased else CalledTask(entry.claim.function, entry.claim.payload or "")
            for entry in self._entry.called[name]
        ]

    def release_calls(self, name: str) -> None:
        self._backend.erase()

    def reset_budgets(self) -> bool:
        claim = self._entry.claim
        claim.failures = claim.lost = claim.interrupted = 0
        return True


def store_message(entry: Entry, name: str, value: str, types: str | None) -> SendResult:
    """Store an encoded message; see `send()`."""
    known = entry.steps.get((StepKind.MESSAGE, name))
    if entry.state is State.COMPLETED:
        return "finished"
    record = Record(StepKind.MESSAGE, name, StepState.SENT, value, types)
    is_too_large = record.size + sum(step.record.size for step in entry.steps.values()) > MAX_BYTES
    if (known is None and len(entry.steps) >= MAX_STEPS) or (
        is_too_large and (known is None or known.record.state is StepState.OPEN)
    ):
        raise no_room_error(entry.id)
    if known is None:
        entry.steps.put(StoredStep(record))
    elif known.record.state is StepState.OPEN:
        entry.steps.put(replace(known.changed(StepState.SENT, value, types), wakes=True))
    else:
        return "late" if known.record.state is StepState.TIMED_OUT else "duplicate"
    return "finished" if entry.state in FINAL else "sent"


def wake_answered(entries: list[Entry]) -> list[Entry]:
    """Make the tasks due whose message has arrived or whose called tasks have ended, and return them."""
    woken_entries = []
    for entry in entries:
        if entry.is_released and (answered := [step for step in entry.steps.values() if _is_answered(entry, step)]):
            for step in answered:
                entry.steps.put(step.changed(StepState.SENT, step.record.value, step.record.types))
            entry.run_at = min(entry.run_at, timezone.now())
            woken_entries.append(entry)
    return woken_entries


def _is_answered(entry: Entry, step: StoredStep) -> bool:
    is_open_call = step.record.kind is StepKind.CALL and step.record.state is StepState.OPEN
    return step.wakes or (is_open_call and graph.have_ended(entry.called[step.record.name]))


def _allows_queries(database: str) -> bool:
    """Return whether the test can use the database. If it cannot, a query of the function raises the same error."""
    try:
        connections[database].cursor().close()
    except (AssertionError, RuntimeError, ImproperlyConfigured, OperationalError):
        return False  # the first two block access in tests
    return True
