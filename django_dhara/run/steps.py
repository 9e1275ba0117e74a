"""Runs or replays the steps and waits of one run. See `steps/__init__.py` for the design."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from inspect import iscoroutine
from math import inf
from time import monotonic
from typing import TYPE_CHECKING, Any, NoReturn

from django.db import connections
from django.utils.asyncio import async_unsafe

from django_dhara.encoding.calls import TypedResult
from django_dhara.encoding.jsonb import compact
from django_dhara.errors import LeaseLost, PayloadError, StepError, Suspended, TaskCanceled, TaskFailed, WaitTimeout
from django_dhara.run import soft_timeout
from django_dhara.states import StepKind, StepState
from django_dhara.steps import values
from django_dhara.steps.records import MAX_BYTES, MAX_STEPS, Record, StepStore
from django_dhara.steps.store import is_test
from django_dhara.tasks import registry

if TYPE_CHECKING:
    from django_dhara.results import TaskResult
    from django_dhara.run.state import Run
    from django_dhara.tasks import Call

#: How long a task snoozes if its wait has no timeout: ten years, in seconds.
FOREVER = 10 * 365 * 86_400.0
#: Once a run has used this fraction of its timeout, it ends at the next step, and a new run continues from there.
TIMEOUT_FRACTION = 0.75


class Steps:
    """The steps of one run. The stored steps are loaded when the function first asks for one.

    Args:
        interrupts: end the run after each step that it stores. Tests use this to force replays.
    """

    def __init__(self, run: Run, store: StepStore, *, interrupts: bool = False) -> None:
        self.run, self.store, self._interrupts = run, store, interrupts
        self._records: dict[tuple[StepKind, str], Record] | None = None
        self._size = 0
        #: The names of the steps that have ended in this run, and the name of the one that is in progress.
        self._used_names: set[str] = set()
        self._active: str | None = None
        #: The names of the steps that have raised an exception. They may have been stored nevertheless.
        self._raised_names: set[str] = set()
        #: The name of the step that an `async def` function is awaiting.
        self._awaited: str | None = None
        self._lease_error: LeaseLost | None = None
        #: The exception that is ending this run, once a step has raised it.
        self.suspension: Suspended | None = None
        self._has_progressed = False
        #: Stores the failure of a called task. See `_raise_failure`.
        self._store_failure: Callable[[], object] | None = None
        self._loaded_at = monotonic()

    # ----------------------------------------------------------------------------------------------- steps and waits

    def step(self, name: str, function: Callable[[], Any], *, atomic: bool, returns: object, origin: object) -> Any:
        """See `Context.step`. The annotation of the value is taken from the function `origin`."""
        with self.entered(StepKind.STEP, name) as stored:
            annotation = partial(values.annotation_for, name, returns, origin)
            if stored is not None:
                with _explained(name, "cannot be restored"):
                    return values.decode(stored.value, stored.types, annotation)
            self.stop_if_needed()
            self.check_unchanged(StepKind.STEP, name)
            started_at = monotonic()
            with self.store.atomic() if atomic else nullcontext():
                record, value = self._encode(name, function(), annotation)
                self._check_no_transaction(name, own_blocks=atomic)
                self.insert(record, seconds=monotonic() - started_at)
            self.committed(record)
            return value

    def _encode(self, name: str, value: object, annotation: values.GetAnnotation) -> tuple[Record, Any]:
        """Return the step's record, and its value as later runs will get it."""
        if iscoroutine(value):
            value.close()
            raise StepError(f"The function of {name!r} is async. Use `await context.astep(...)` instead.")
        with _explained(name, "cannot be stored"):
            text, types = values.encode(value, annotation, max_bytes=self.run.options.max_result_bytes)
            return Record(StepKind.STEP, name, StepState.DONE, text, types), values.decode(text, types, annotation)

    def sleep(self, name: str, seconds: float) -> None:
        """See `Context.sleep`."""
        with self.entered(StepKind.SLEEP, name) as stored:
            record = stored or self._open(Record(StepKind.SLEEP, name, StepState.OPEN, seconds_left=seconds))
            if record.state is StepState.OPEN:
                self._suspend_until_due(record)
                self.change(record, state=StepState.DONE)

    def receive(self, name: str, timeout: float | None, returns: object) -> Any:
        """See `Context.receive`."""
        with self.entered(StepKind.MESSAGE, name) as stored:
            record = stored or self._open(Record(StepKind.MESSAGE, name, StepState.OPEN, seconds_left=timeout))
            if record.state is StepState.OPEN:
                self._suspend_until_due(record)
                record = self._try_change(record, state=StepState.TIMED_OUT)
            if record.state is StepState.SENT:
                record = self.change(record, state=StepState.DONE)
            self._used_names.add(name)
            if record.state is StepState.TIMED_OUT:
                raise WaitTimeout(f"The message {name!r} did not arrive in time.")
            annotation = partial(values.annotation_for, name, returns, getattr(self.run.task, "func", None))
            try:
                return values.decode_message(record.value, record.types, returns, annotation)
            except PayloadError as error:
                raise type(error)(f"The message {name!r} does not fit its `returns=`. {error}") from error

    def call(self, name: str, calls: Sequence[Call], timeout: float | None) -> list[Any]:
        """See `Context.run`."""
        with self.entered(StepKind.CALL, name) as stored:
            record = stored or self._start_calls(name, calls, timeout)
            if record.state in (StepState.OPEN, StepState.SENT):
                record = self._finish_calls(record)
            self._used_names.add(name)
            if record.state is StepState.TIMED_OUT:
                raise WaitTimeout(f"The tasks of {name!r} did not end in time.")
            if record.state is StepState.FAILED:
                raise TaskFailed(json.loads(record.value or "null"))
            with _explained(name, "cannot be restored"):
                return _restore_results(record)

    def _start_calls(self, name: str, calls: Sequence[Call], timeout: float | None) -> Record:
        self.stop_if_needed()
        with self.store.atomic():
            tasks = compact(self.store.start_calls(name, calls))
            record = Record(StepKind.CALL, name, StepState.OPEN, tasks=tasks, seconds_left=timeout)
            self.insert(record)
        self.committed(record)
        if calls:
            self.suspend(FOREVER if timeout is None else timeout, name)
        return record

    def _finish_calls(self, record: Record) -> Record:
        results = self.store.read_calls(record.name, json.loads(record.tasks or "[]"))
        if results is None:
            if record.state is StepState.SENT:  # a called task has been retried
                record = self._try_change(record, state=StepState.OPEN)
            self._suspend_until_due(record)
            return self._end_calls(record, state=StepState.TIMED_OUT)
        if failure := next(filter(None, map(_describe_missing_value, results)), None):
            self._raise_failure(record, failure)
        value, types = _encode_results(results)
        return self._end_calls(record, state=StepState.DONE, value=value, types=types)

    def _raise_failure(self, record: Record, failure: str) -> NoReturn:
        """Raise TaskFailed, but store the failure only if the function goes on to another step.

        A function that has acted on the failure must get the same answer in every later run. But if the exception ends
        the run, the next run checks again, so that retrying the called task repairs the flow.
        """
        self._store_failure = partial(self._end_calls, record, state=StepState.FAILED, value=compact(failure))
        self._used_names.add(record.name)
        raise TaskFailed(failure)

    def _end_calls(self, record: Record, **changes: Any) -> Record:
        new_record = replace(record, **changes)
        with self.store.atomic():
            self._check_size(new_record)
            # The step changes from OPEN to SENT by itself when its tasks end, but not while this task is running.
            if not self.store.update(record, new_record):
                raise self._conflict(record)
            self.store.release_calls(record.name)
        self.committed(new_record)
        return new_record

    # ------------------------------------------------------------------------------------------------------- storing

    @async_unsafe
    def _begin(self, kind: StepKind, name: str) -> Record | None:
        if self.suspension is not None:
            raise self.suspension  # a `finally` block or a bare `except` must not run steps while the run is ending
        if self._lease_error is not None:
            raise self._lease_error  # an `except` block must not compensate for a step that another run will repeat
        _check_not_overlapping(name, self._active)
        if name in self._used_names:
            raise StepError(f"The name {name!r} is used twice. In a loop, add an index or an id to the name.")
        self._check_no_transaction(name)
        if self._records is None or name in self._raised_names:
            self._records = {(record.kind, record.name): record for record in self.store.load()}
            self._size, self._loaded_at = sum(record.size for record in self._records.values()), monotonic()
        if self._store_failure is not None:
            self._store_failure()
            self._store_failure = None
        if (kind, name) not in self._records and len(self._records) >= MAX_STEPS:
            raise StepError(
                f"{name!r} exceeds the maximum of {MAX_STEPS:,} steps. Use context.each() for the rows of a table, "
                "or continue in a new task."
            )
        return self._records.get((kind, name))

    @contextmanager
    def entered(self, kind: StepKind, name: str) -> Iterator[Record | None]:
        """Check that a step may begin, and yield its record, if any. A step that raises may be tried again."""
        record = self._begin(kind, name)
        self._active = name
        try:
            yield record
            self._used_names.add(name)
        except BaseException as error:
            self._raised_names.add(name)
            self._lease_error = error if isinstance(error, LeaseLost) else None
            raise
        finally:
            self._active = None
        soft_timeout.raise_if_due()

    @contextmanager
    def awaited(self, name: str) -> Iterator[None]:
        """Refuse parallel steps on the event loop. Their calls would queue up for the function's only thread."""
        _check_not_overlapping(name, self._awaited)
        self._awaited = name
        try:
            yield
        finally:
            self._awaited = None

    def check_unchanged(self, kind: StepKind, name: str) -> None:
        """Before new work, check that no other run has done it. That is only possible if the lease may have expired."""
        assert self._records is not None
        if monotonic() > self.run.lease_ends:
            current_record = self.store.read(kind, name)
            if current_record is not None and current_record != self._records.get((kind, name)):
                raise self._conflict(current_record)

    def _check_no_transaction(self, name: str, *, own_blocks: int = 0) -> None:
        for connection in connections.all(initialized_only=True):
            blocks = sum(not is_test(block) for block in connection.atomic_blocks)
            is_manual = connection.connection is not None and not (connection.autocommit or connection.atomic_blocks)
            if is_manual or blocks > (own_blocks if connection.alias == self.run.options.database else 0):
                remedy = "Remove atomic=True from the task" if self.run.is_atomic else "Move it out of the transaction"
                raise StepError(
                    f"{name!r} is inside a transaction on {connection.alias!r}, which could still be rolled back. "
                    f"{remedy}, and use context.step(..., atomic=True) for writes that belong together."
                )

    def insert(self, record: Record, *, seconds: float = 0.0) -> None:
        """Store a new step. Call `committed` afterward."""
        self._check_size(record)
        if not self.store.insert(record, seconds=seconds):
            raise self._conflict(record)

    def _open(self, record: Record) -> Record:
        """Begin a wait. Return its record, or that of a message that has arrived early."""
        if not self.store.insert(record):
            return self._read(record)
        self.committed(record, may_interrupt=False)
        if not record.is_due:
            self.suspend(FOREVER if record.seconds_left is None else record.seconds_left, record.name)
        return record

    def change(self, record: Record, **changes: Any) -> Record:
        """Store a change to a step outside a transaction, and return the new record."""
        new_record = replace(record, **changes)
        self.update(record, new_record)
        self.committed(new_record)
        return new_record

    def update(self, old: Record, new: Record) -> None:
        """Store a change to a step. Call `committed` afterward."""
        self._check_size(new)
        if not self.store.update(old, new):
            raise self._conflict(old)

    def _try_change(self, record: Record, **changes: Any) -> Record:
        """Like `change`, but if another process has changed the step first, return that version."""
        new_record = replace(record, **changes)
        if not self.store.update(record, new_record):
            return self._read(record)
        self.committed(new_record, may_interrupt=False)
        return new_record

    def _read(self, record: Record) -> Record:
        if (current_record := self.store.read(record.kind, record.name)) is None:
            raise self._conflict(record)
        return current_record

    def _conflict(self, record: Record) -> LeaseLost:
        return LeaseLost(f"another run of task {self.run.claim.id} has stored {record.name!r}")

    def _check_size(self, record: Record) -> None:
        if self._size_with(record) > MAX_BYTES:
            raise StepError(
                f"With {record.name!r}, the values of this task's steps exceed {MAX_BYTES // 10**6} MB. Store large "
                "values in a table or a file, and return their keys."
            )

    def _size_with(self, record: Record) -> int:
        assert self._records is not None
        previous = self._records.get((record.kind, record.name))
        return self._size + record.size - (previous.size if previous else 0)

    def committed(self, record: Record, *, may_interrupt: bool = True) -> None:
        """Note that a step has been committed. Since the task has made progress, its earlier failures are forgiven."""
        assert self._records is not None
        self._size, self._records[record.kind, record.name] = self._size_with(record), record
        self._has_progressed, claim = True, self.run.claim
        is_counted = claim.failures or claim.lost or claim.interrupted
        if is_counted and self._may_repeat and self.store.reset_budgets():
            claim.failures = claim.lost = claim.interrupted = 0
        if self._interrupts and may_interrupt:
            self.suspend(0.0, record.name)

    # ---------------------------------------------------------------------------------------------------- suspending

    @property
    def _may_repeat(self) -> bool:
        return self.run.claim.max_attempts > 1 and self.run.survives_loss

    @property
    def seconds_left(self) -> float:
        """How long the run may go on starting new work before it should make way for a new run."""
        limit = min(self.run.timeout, self.run.soft_timeout or inf)
        return limit * TIMEOUT_FRACTION - (self.run.seconds or 0.0) if self.run.survives_loss else inf

    @property
    def should_stop(self) -> bool:
        run = self.run
        return run.canceled or run.abandoned or (run.stopping and run.survives_loss)

    def stop_if_needed(self) -> None:
        """End the run before it starts new work if it was canceled, its worker is stopping, or its timeout is near."""
        if self.run.canceled or self.run.abandoned:
            raise TaskCanceled(f"the run was stopped before {self._active!r}")
        if self.should_stop or (self._has_progressed and self.seconds_left <= 0):
            self.suspend(0.0, self._active or "")

    def _suspend_until_due(self, record: Record) -> None:
        if record.seconds_left is None:
            self.suspend(FOREVER, record.name)
        if not record.is_due:
            self.suspend(max(record.seconds_left - (monotonic() - self._loaded_at), 0.0), record.name)

    def suspend(self, seconds: float, name: str) -> NoReturn:
        """End the run. The next one starts after this many seconds, unless the task is woken earlier."""
        self.suspension = Suspended(seconds, name)
        raise self.suspension


def _check_not_overlapping(name: str, other_name: str | None) -> None:
    if other_name is not None:
        raise StepError(
            f"{name!r} was started while {other_name!r} was in progress. Steps and waits cannot be nested or run in "
            "parallel. Put them one after another, or use context.run() for parallel work."
        )


@contextmanager
def _explained(name: str, problem: str) -> Iterator[None]:
    """Turn an error about a value into a StepError. A retry would only repeat the step's effects, and fail again."""
    try:
        yield
    except PayloadError as error:
        raise StepError(f"The value of {name!r} {problem}. {error}") from error


def _describe_missing_value(result: TaskResult | str) -> str | None:
    if isinstance(result, str):
        return result
    return result.reason and f"Task {result.id} of {result.task.module_path} has completed. {result.reason}"


def _encode_results(results: Sequence[Any]) -> tuple[str, str | None]:
    """Return the return values of called tasks as JSON, and their type notes with their functions, by position."""
    stored = [result._return_value for result in results]  # noqa: SLF001 - the value as it is stored
    notes = {
        position: [result.task.module_path, value.note]
        for position, (result, value) in enumerate(zip(results, stored, strict=True))
        if isinstance(value, TypedResult)
    }
    plain = [value.plain if isinstance(value, TypedResult) else value for value in stored]
    return compact(plain), compact(notes) if notes else None


def _restore_results(record: Record) -> list[Any]:
    results: list[Any] = json.loads(record.value or "[]")
    for position, (function, note) in json.loads(record.types or "{}").items():
        results[int(position)] = TypedResult(results[int(position)], note).restore(registry.resolve(function))
    return results
