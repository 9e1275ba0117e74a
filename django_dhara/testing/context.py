"""A `Context` for tests that call a task function directly. It records the function's calls and runs no queries."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime, timedelta
from functools import partial
from math import inf
from typing import Any
from uuid import uuid4

from django.db import connections
from django.utils import timezone

from django_dhara import results
from django_dhara.compat import DjangoTask
from django_dhara.conf import Options
from django_dhara.encoding import payload
from django_dhara.enqueue.rows import build_row
from django_dhara.lifecycle import Claim
from django_dhara.limits.rate_tokens import throttle_seconds
from django_dhara.run.checkpoints import lease_lost_error
from django_dhara.run.context import Context
from django_dhara.run.execution import decode
from django_dhara.run.state import Run
from django_dhara.schedules.slots import TaskSlot, as_metadata
from django_dhara.tasks import Call
from django_dhara.tasks.backends import backend_of
from django_dhara.testing.limits import record_throttle
from django_dhara.testing.simulate import SimulatedRun


def make_context(
    task: DjangoTask | Call | None = None,
    /,
    *,
    attempt: int = 1,
    metadata: Mapping[str, Any] | None = None,
    checkpoint: Any = None,
    slot: datetime | None = None,
    previous_slot: datetime | None = None,
    lease: int | None = None,
    lease_at_risk: bool = False,
) -> RecordingContext:
    """Return a context to pass to a function that the test calls directly, as in `reindex.call(context)`.

    The keyword arguments are the values of the context's attributes. All attempts before `attempt` count as failures,
    and `lease` defaults to `attempt`.

    Args:
        task: supplies the options, such as `max_attempts`, limits and metadata. Pass `task.bind(...)` if the function
            needs the arguments in `context.task_result`, or if the test checks the key of a throttle.

    Raises:
        TypeError, ValueError: one of the values is not valid for a real context.
    """
    _check_values({"attempt": attempt, "lease": attempt if lease is None else lease}, slot, previous_slot)
    run = _new_run(results.missing_task("tests.task") if task is None else task)
    claim, options = run.claim, run.options
    claim.failures, claim.lease, run.at_risk = attempt - 1, lease or attempt, lease_at_risk
    claim.checkpoint = payload.encode_value(checkpoint, "checkpoint", max_bytes=options.max_result_bytes)
    raw_metadata = (getattr(run.task, "metadata", None) or {}) if metadata is None else metadata
    stored_metadata = json.loads(payload.encode_metadata(raw_metadata, max_bytes=options.max_payload_bytes))
    claim.metadata = json.dumps(
        stored_metadata | (as_metadata(TaskSlot(claim.function, slot, previous_slot)) if slot else {})
    )
    return RecordingContext(run)


class RecordingContext(Context):
    """The context that `make_context()` returns. Four extra attributes record what the function did."""

    __slots__ = ("_records",)
    _records: _Records

    def __init__(self, run: Run) -> None:
        super().__init__(run)
        object.__setattr__(self, "_records", run.reporter)

    @property
    def reported_progress(self) -> list[Any]:
        """The values that were passed to `progress()`."""
        return list(map(json.loads, self._records.progress_texts))

    @property
    def saved_checkpoints(self) -> list[Any]:
        """The values that were passed to `save_checkpoint()`, except those that were rolled back."""
        return [
            json.loads(checkpoint.text) for checkpoint in self._records.checkpoints if not checkpoint.is_rolled_back
        ]

    @property
    def added_parts(self) -> list[Call]:
        """The calls that were passed to `add()`. They are validated, but not enqueued."""
        return list(self._records.parts)

    @property
    def throttles(self) -> list[float]:
        """The durations, in seconds, that were passed to `throttle()`. No task is actually throttled."""
        return list(self._records.throttles)

    @property
    def checkpoint(self) -> Any:
        checkpoint_texts = (
            checkpoint.text for checkpoint in reversed(self._records.checkpoints) if not checkpoint.is_rolled_back
        )
        return json.loads(next(checkpoint_texts, self._run.claim.checkpoint or "null"))

    def _store_checkpoint(self, text: str) -> None:
        self._records.checkpoint(self._run, text)

    def _add_parts(self, parts: Sequence[Call]) -> Sequence[results.TaskResult]:
        rows = [build_row(backend_of(call.task), call) for call in parts]
        self._records.parts += parts
        return [
            results.new_task_result(row.task, row.id, timezone.now(), row.encoded, self._run.alias, row.state)
            for row in rows
        ]

    def _throttle(self, keys: Sequence[str], seconds: float | timedelta | str) -> None:
        self._records.throttles.append(throttle_seconds(seconds))
        record_throttle(keys, seconds)


class _Checkpoint:
    """A saved checkpoint that detects whether it has been rolled back.

    It registers an `on_commit` callback in each transaction that the function has open. If Django drops one of these
    callbacks, the transaction was rolled back.
    """

    def __init__(self, text: str) -> None:
        self.text = text
        self._callbacks: dict[Any, Callable[[], object]] = {}
        for connection in connections.all(initialized_only=True):
            if not all(getattr(block, "_from_testcase", False) for block in connection.atomic_blocks):
                self._callbacks[connection] = partial(self._callbacks.pop, connection, None)
                connection.on_commit(self._callbacks[connection])

    @property
    def is_rolled_back(self) -> bool:
        return not all(
            any(pending is callback for _, pending, _ in connection.run_on_commit)
            for connection, callback in self._callbacks.items()
        )


@dataclass(slots=True)
class _Records:
    """Records everything that a function passes to its context. It also acts as the run's `Reporter`."""

    progress_texts: list[str] = field(default_factory=list)
    checkpoints: list[_Checkpoint] = field(default_factory=list)
    parts: list[Call] = field(default_factory=list)
    throttles: list[float] = field(default_factory=list)

    def start(self, run: Run) -> bool:
        return True

    def progress(self, run: Run, text: str) -> None:
        self.progress_texts.append(text)

    def checkpoint(self, run: Run, text: str) -> None:
        if run.lost:
            raise lease_lost_error(run)
        self.checkpoints.append(_Checkpoint(text))


def _check_values(numbers: Mapping[str, object], slot: object, previous_slot: object) -> None:
    for name, number in numbers.items():
        if type(number) is not int or number < 1:
            raise ValueError(f"{name} must be an integer of 1 or more, not {number!r}.")
    for name, moment in {"slot": slot, "previous_slot": previous_slot}.items():
        if not isinstance(moment, datetime | None):
            raise TypeError(f"{name} must be a datetime, not {moment!r}.")
    if previous_slot and not slot:
        raise ValueError("previous_slot requires a slot. Pass slot= too.")


def _new_run(task_or_call: Any) -> SimulatedRun:
    task = task_or_call.task if isinstance(task_or_call, Call) else task_or_call
    if not isinstance(task, DjangoTask):  # type: ignore[misc]  # a plain class at run time
        raise TypeError(f"make_context() takes a task or task.bind(...), not {task_or_call!r}.")
    backend = backend_of(task)
    claim = _new_claim(task, backend.settings)
    run = SimulatedRun(claim, uuid4(), type(backend), backend.alias, backend.settings, _Records(), inf, task=task)
    if isinstance(task_or_call, Call):
        row = build_row(backend, task_or_call)
        claim.payload, claim.line = row.encoded.text, row.line
        decode(run)
    return run


def _new_claim(task: DjangoTask, options: Options) -> Claim:
    values: dict[str, Any] = dict.fromkeys(Claim.__dataclass_fields__)
    values |= dict.fromkeys(("failures", "lost", "interrupted", "snoozed", "waited"), 0)
    values |= dict.fromkeys(("enqueued_at", "run_at", "started_at", "attempted_at"), timezone.now())
    values |= {"id": uuid4(), "function": task.module_path, "queue": task.queue_name, "priority": task.priority}
    values["max_attempts"] = getattr(task, "max_attempts", None) or options.max_attempts
    values["line"] = "".join(f"{limit.name}\n" for limit in getattr(task, "limits", None) or ())
    return Claim(**values)
