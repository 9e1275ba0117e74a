"""Implements `context.run()`: enqueues the calls of a step, waits for their tasks, and stores the results."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NoReturn

from django_dhara.encoding import stored_options
from django_dhara.encoding.jsonb import compact
from django_dhara.errors import DharaError, ResultMissing, StepError, TaskFailed
from django_dhara.states import StepKind, StepState
from django_dhara.steps import differences, failures, values
from django_dhara.steps.records import BORROWED, Record, explained_errors

if TYPE_CHECKING:
    from django_dhara.steps.running.steps import Steps
    from django_dhara.tasks import Call


def run_calls(
    steps: Steps, name: str, calls: Sequence[Call], timeout: float | None, *, ignore_result: bool = False
) -> Any:
    """See `Context.run`. Return a list of values, or None if they are ignored."""
    with steps.entered(StepKind.CALL, name) as stored:
        record = stored or _start_calls(steps, name, calls, timeout)
        _compare_calls(steps, record, calls)
        if record.is_open:
            record = _finish_calls(steps, record, calls, ignore_result=ignore_result)
        steps.used_names.add(name)
        if record.state is StepState.TIMED_OUT:
            raise steps.failures.timed_out(f"The tasks of {name!r} did not end in time.")
        if record.state is StepState.FAILED:
            raise steps.failures.replay(record, name, TaskFailed(json.loads(record.value or "null")))
        with explained_errors(name, "cannot be restored"):
            return None if ignore_result else _values_of_calls(steps, record, calls)


def _compare_calls(steps: Steps, record: Record, calls: Sequence[Call]) -> None:
    """The values of several calls are matched by position. A single call is only compared after a correction."""
    if len(ids := json.loads(record.tasks or "[]")) != len(calls):
        raise StepError(
            f"{record.name!r} was given {len(calls)} calls, but had {len(ids)} in an earlier run. Choose the calls "
            "in a step, so that each run gets the same ones."
        )
    if len(ids) > 1 or steps.failures.path.predates_correction(record):
        _compare_arguments(steps, record, calls)


def _compare_arguments(steps: Steps, record: Record, calls: Sequence[Call]) -> None:
    tasks = steps.store.read_arguments(record.name, json.loads(record.tasks or "[]"))
    is_corrected = steps.failures.path.predates_correction(record)
    for difference in differences.compare_calls(tasks, calls, steps.run.options, is_corrected=is_corrected):
        steps.failures.path.note_difference(record, difference)


def _start_calls(steps: Steps, name: str, calls: Sequence[Call], timeout: float | None) -> Record:
    def start() -> Record:
        tasks = compact(steps.store.start_calls(name, calls))
        steps.run.activity.has_new_parts = True
        steps.insert(record := Record(StepKind.CALL, name, StepState.OPEN, tasks=tasks, seconds_left=timeout))
        return record

    steps.stop_if_needed()
    timeout = steps.time_left(name, timeout)
    steps.committed(record := steps.atomically(name, start, DharaError))  # such as IdempotencyConflict
    if calls:
        steps.suspend_for_wait(timeout, name)
    return record


def _finish_calls(steps: Steps, record: Record, calls: Sequence[Call], *, ignore_result: bool) -> Record:
    results = steps.store.read_calls(record.name, json.loads(record.tasks or "[]"))
    if results is None:
        if record.state is StepState.SENT:  # a called task has been retried
            record = steps.try_change(record, state=StepState.OPEN)
        steps.suspend_until_due(record)
        return _end_calls(steps, record, state=StepState.TIMED_OUT)
    if failure := next((result for result in results if isinstance(result, str)), None):
        _raise_failure(steps, record, failure)
    if len(results) == 1 and getattr(results[0], "corrected", False):  # the caller may still have the wrong value
        _compare_arguments(steps, record, calls)
    with explained_errors(record.name, "is missing"):
        value, types = (None, None) if ignore_result else values.encode_results(results)
    if value and _would_outlive_erasure(steps, calls, json.loads(value)):
        value, types = None, BORROWED
    return _end_calls(steps, record, state=StepState.DONE, value=value, types=types)


def _would_outlive_erasure(steps: Steps, calls: Sequence[Call], results: list[Any]) -> bool:
    """Whether a copy of these results would remain after a called task has been erased."""
    pairs = zip(calls, results, strict=True)
    is_erased = any(getattr(call.task, "erase", False) and result is not None for call, result in pairs)
    return is_erased and not stored_options.retention(json.loads(steps.run.claim.metadata or "{}")).erase


def _values_of_calls(steps: Steps, record: Record, calls: Sequence[Call]) -> list[Any]:
    if not record.borrows_results:
        return values.decode_results(record.value, record.types, calls)
    results = steps.store.read_calls(record.name, json.loads(record.tasks or "[]"))
    if results is None or any(isinstance(result, str) for result in results):
        raise ResultMissing("A task that it has called was deleted or changed, and the step has no copy.")
    return values.decode_results(*values.encode_results(results), calls)


def _raise_failure(steps: Steps, record: Record, failure: str) -> NoReturn:
    """Raise TaskFailed. Until a step follows, each run checks again, so retrying the called task repairs this."""

    def store(details: dict[str, Any]) -> None:
        _end_calls(steps, record, state=StepState.FAILED, value=compact(failure), types=failures.to_note(details))

    steps.used_names.add(record.name)
    raise steps.failures.raised(TaskFailed(failure), store)


def _end_calls(steps: Steps, record: Record, **changes: Any) -> Record:
    new_record = replace(record, **changes)
    with steps.store.atomic():
        # The step changes from OPEN to SENT by itself when its tasks end, but not while this task is running.
        steps.update(record, new_record)
        if not new_record.borrows_results:
            steps.store.release_calls(record.name)
    steps.committed(new_record)
    return new_record
