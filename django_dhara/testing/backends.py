"""Backends for tests. They validate each call as the real backend does, and keep it in memory.

    TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}

Both accept the options of the real backend and use its Task class, so modules with `@task(max_attempts=5)` can be
imported. They need no database. `publish()` enqueues the subscribers, `@on(task, "dead")` is triggered when a task
dies, and dependencies, steps and expiry work. Canceling, reviving, pausing and resuming all change database rows, as
do `limits.set()` and `schedules.set()`, so they need the real backend.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar, copy_context
from copy import copy
from dataclasses import dataclass, field, replace
from datetime import datetime, timedelta
from itertools import chain
from traceback import walk_stack
from typing import TYPE_CHECKING, Any, cast
from uuid import UUID

from django.core.signals import setting_changed
from django.db import connections
from django.dispatch import receiver
from django.utils import timezone
from django.utils.translation import gettext as _

from django_dhara.backend import DharaBackend, QueueBackend
from django_dhara.compat import InvalidTask, TaskResultDoesNotExist, task_backends, task_enqueued
from django_dhara.database.transactions import check_enqueue
from django_dhara.encoding.calls import encode_call
from django_dhara.encoding.payload import OWN_KEYS
from django_dhara.encoding.stored_options import GROUP, LEFT_OUT, group, with_options
from django_dhara.enqueue import duplicates
from django_dhara.enqueue.general import as_duplicate, explain_bulk_conflict
from django_dhara.enqueue.rows import build_row
from django_dhara.errors import IdempotencyConflict, LeaseLost, WaitTimeout
from django_dhara.flows.explain import OldestTask, describe_progress
from django_dhara.flows.link_tasks import CYCLE
from django_dhara.flows.wait import Part
from django_dhara.humanize import format_duration
from django_dhara.lifecycle import Claim
from django_dhara.lifecycle.current import current_run
from django_dhara.lifecycle.followers import follower_row
from django_dhara.signals import send_signal, task_canceled, task_committed
from django_dhara.states import FINAL, NOT_NEEDED, State, StepKind
from django_dhara.steps.explain import describe_wait
from django_dhara.tasks import Call, registry, scopes
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.options import MAX_DELAY
from django_dhara.tasks.routing import on_shard
from django_dhara.telemetry import log_lines
from django_dhara.testing import graph, memory_steps
from django_dhara.testing.collected import KeptCall, take_rows
from django_dhara.testing.memory import Entry, Memory, erase_unneeded, mark_running
from django_dhara.testing.plan import Plan
from django_dhara.testing.shield import blocks_of_test_case
from django_dhara.unique.deduplicate import copy_as_duplicate

if TYPE_CHECKING:
    from django_dhara.collected.calls import NewCall
    from django_dhara.flows.tally import FlowTally
    from django_dhara.results import TaskResult
    from django_dhara.steps.messages import SendResult
    from django_dhara.steps.records import StepStore
    from django_dhara.tasks import Task
    from django_dhara.tasks.rows import Row
    from django_dhara.unique import Unique

#: The state of the test backends, keyed by backend alias: the enqueued and collected calls, the published events
#: (topic and arguments), and the end time of each throttle. This state is global, because Django creates a separate
#: backend instance for each thread and context.
_entries: dict[str, list[Entry]] = {}
_collected: dict[str, list[KeptCall]] = {}
_events: dict[str, list[tuple[str, dict[str, Any]]]] = {}
_throttles: dict[str, dict[str, datetime]] = {}
#: The transactions of a TestCase in which that state was used: the connection, the block, and the earlier contents.
_test_blocks: list[tuple[Any, Any, list[Any]]] = []


@dataclass(slots=True)
class _AtomicBlock:
    """The entries and results that an `atomic()` block has produced so far, and the callbacks that undo them."""

    entries: list[Entry] = field(default_factory=list)
    results: list[TaskResult] = field(default_factory=list)
    undo: ExitStack = field(default_factory=ExitStack)


_block: ContextVar[_AtomicBlock | None] = ContextVar("block", default=None)
#: While `InlineBackend` runs a task: the functions that it has not run, because the stack was too deep.
_too_deep: ContextVar[list[str] | None] = ContextVar("too_deep", default=None)


@receiver(setting_changed)
def _clear_on_setting_change(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        _entries.clear()
        _collected.clear()
        _events.clear()
        _throttles.clear()


def _follow_test_case() -> None:
    """Forget what was added in the transaction of a TestCase once that has ended, as the database does."""
    lists: list[list[Any]] = [*_entries.values(), *_collected.values(), *_events.values()]
    while _test_blocks and _test_blocks[-1][1] not in blocks_of_test_case(_test_blocks[-1][0]):
        kept = set(map(id, _test_blocks.pop()[2]))
        for items in lists:
            items[:] = [item for item in items if id(item) in kept]
        _throttles.clear()
    for connection in connections.all(initialized_only=True):
        if blocks := blocks_of_test_case(connection):
            if all(block is not blocks[-1] for _connection, block, _items in _test_blocks):
                _test_blocks.append((connection, blocks[-1], [*chain(*lists)]))
            return


class MemoryBackend(QueueBackend):
    """The base class of both test backends. It validates calls and keeps them in memory.

    If QUEUES is not set, any queue name is allowed, whereas Django would allow only "default".
    """

    is_for_tests = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, {"QUEUES": [], **params})

    @property
    def memory(self) -> Memory:
        _follow_test_case()
        return Memory(_entries.setdefault(self.alias, []))

    @property
    def calls(self) -> list[TaskResult]:
        """The current results of all calls since the last `clear()`, in the order they were enqueued."""
        return [entry.result for entry in self.memory.entries]

    @property
    def events(self) -> list[tuple[str, dict[str, Any]]]:
        """The topic and arguments of each event published since the last `clear()`."""
        _follow_test_case()
        return _events.setdefault(self.alias, [])

    def clear(self) -> None:
        """Delete all recorded calls, events and throttles. This also happens when the TASKS setting is overridden."""
        self.memory.entries.clear()
        _collected.pop(self.alias, None)
        self.events.clear()
        self.throttled_until.clear()

    @property
    def throttled_until(self) -> dict[str, datetime]:
        """The time at which each limit key's throttle ends."""
        _follow_test_case()
        return _throttles.setdefault(self.alias, {})

    def keep_throttle(self, keys: Sequence[str], seconds: float) -> None:
        until = timezone.now() + timedelta(seconds=seconds)
        self.throttled_until.update({key: max(until, self.throttled_until.get(key, until)) for key in keys})

    def enqueue_many(self, calls: Iterable[Call]) -> list[TaskResult]:
        """Validate all calls, then store them in order."""
        if rows := [build_row(self, call) for call in calls]:
            check_enqueue(self.settings.database)
        results = self.keep(rows)
        duplicates.note_if_repeatable(connections[self.settings.database], rows)
        return results

    def store_collected(self, call: NewCall) -> None:
        _follow_test_case()
        calls, due_at = _collected.setdefault(self.alias, []), timezone.now() + call.wait

        def forget() -> None:
            calls[:] = [kept for kept in calls if kept.call is not call]

        with self.atomic() as block:
            calls.extend(KeptCall(call, *part, due_at) for part in call.parts)
            block.undo.callback(forget)

    def record_left_out(self, task: UUID, lease: int, number: int) -> None:
        entry = self.memory.find(task)
        entry.claim = replace(entry.claim, metadata=with_options(entry.claim.metadata, {LEFT_OUT: number}))

    def take_collected(self, queues: Collection[str] | None = None, ahead: timedelta = MAX_DELAY) -> bool:
        """Turn the groups that are full, or due within `ahead`, into tasks. Return whether there were any."""
        _follow_test_case()
        rows = take_rows(_collected.get(self.alias, []), self.settings.max_payload_bytes, queues, ahead)
        return bool(rows and self.keep(rows))

    def preview_collected(self) -> list[TaskResult]:
        """Return the tasks that the waiting values would become, without creating them."""
        _follow_test_case()
        calls = [*map(copy, _collected.get(self.alias, []))]
        rows = take_rows(calls, self.settings.max_payload_bytes, None, MAX_DELAY)
        return [_new_entry(self.alias, row).result for row in rows]

    def publish(self, topic: str, receivers: Iterable[Task], arguments: dict[str, Any]) -> list[TaskResult]:
        """Record an event and enqueue a task for each subscriber. If a subscriber rejects the arguments, do neither."""
        calls = [receiver.bind(**arguments) for receiver in receivers]
        check_enqueue(self.settings.database)
        for call in calls:
            build_row(backend := backend_of(call.task), call)
            check_enqueue(backend.settings.database)
        encoded = encode_call(None, (), arguments, max_bytes=self.settings.max_payload_bytes)
        self.events.append((topic, encoded.kwargs))
        return [backend_of(call.task).enqueue_many([call])[0] for call in calls]

    def follow(self, ended: Entry) -> None:
        """Enqueue the functions that subscribe to this task's outcome with `@on(task, ...)`."""
        registry.try_discover()  # the real backend also ignores import errors here
        for follower in registry.followers.get((ended.claim.function, ended.state), {}).values():
            task = on_shard(follower, ended.backend)
            if isinstance(backend := task.get_backend(), MemoryBackend):
                backend.keep([follower_row(task, ended.id, ended.metadata)])
        ended.is_followed = True
        self.erase()

    def erase(self) -> None:
        """Erase the tasks with `erase=True` that no other task needs."""
        erase_unneeded(_combined_memory().entries)

    def keep(self, rows: list[Row]) -> list[TaskResult]:
        """Store validated calls in order."""
        with self.atomic() as block:
            try:
                stored_calls = [self._store_call(row, block) for row in rows]
            except IdempotencyConflict as error:
                raise explain_bulk_conflict(error, rows) from None
            block.results = [
                entry.result if is_new else copy_as_duplicate(entry.result) for entry, is_new in stored_calls
            ]
        return block.results

    @contextmanager
    def atomic(self) -> Iterator[_AtomicBlock]:
        """Defer signals and task runs until the outermost `atomic()` block ends.

        If a block raises an exception, the tasks that were enqueued in it are removed.
        """
        outer, block = _block.get(), _AtomicBlock()
        with block.undo:
            token = _block.set(block)
            try:
                yield block
            finally:
                _block.reset(token)
            undo = block.undo.pop_all()
        if outer is None:
            self._commit(block)
        else:
            outer.entries += block.entries
            outer.results += block.results
            outer.undo.push(undo)

    def _commit(self, block: _AtomicBlock) -> None:
        for entry in block.entries:
            send_signal(task_enqueued, type(self), task_result=entry.result)
            send_signal(task_committed, type(self), task_result=entry.result)
        release_and_run(block.entries)

    def add_parts(self, step: UUID, lease: int, calls: Sequence[Call]) -> list[TaskResult]:
        entry = self.memory.find(step)
        if entry.state is not State.RUNNING or entry.claim.lease != lease:
            raise LeaseLost(f"this run of task {step} has lost its lease, so no subtasks were added")
        with self.atomic():
            results = self.enqueue_many(calls)
            parts = _find_upstreams([result.id for result in results])
            if graph.would_form_cycle(parts, entry):
                raise InvalidTask(CYCLE)
            entry.parts += parts
        return results

    def hash_parts(self, task: UUID, ids: Sequence[str] | None = None) -> set[str]:
        parts = self.memory.find(task).parts if ids is None else map(self.memory.find, ids)
        claims = (part.claim for part in parts if part.state is not State.CANCELED)
        return set(map(_hash_part, claims))

    def read_inputs(self, task: UUID) -> dict[str, TaskResult | None]:
        entry = self.memory.find(task)
        inputs = (upstream for upstream in entry.after if str(upstream.id) in entry.inputs)
        return {str(upstream.id): graph.as_input(upstream, entry).result for upstream in inputs}

    def start_unique(self, task: UUID, key: bytes) -> bool:
        started_duplicates = [entry for entry in self.memory.entries if entry.twin_key == key and entry.claim.lease]
        return started_duplicates[-1].id == task

    def step_store(self, task: UUID, lease: int, worker: UUID) -> StepStore:
        return memory_steps.EntrySteps(self, self.memory.find(task), lease)

    def send_message(self, task: UUID, name: str, value: str, types: str | None) -> SendResult:
        entry = _combined_memory().find(task)
        check_enqueue(self.settings.database)
        with self.atomic() as block:
            block.undo.callback(entry.steps.restore, memory_steps.StepTable(entry.steps))
            return memory_steps.store_message(entry, name, value, types)

    def find_by_key(self, functions: Sequence[str], key: str, scope: scopes.Scope | None = None) -> UUID | None:
        entries = (self.memory.keyed(name, stored) for name in functions for stored in scopes.stored_forms(key, scope))
        ids = (each.id for each in entries if each and scopes.is_in(scope, each.claim.idempotency_key, each.metadata))
        return max(ids, default=None)

    def count_flow(self, member: UUID) -> dict[str, int]:
        return graph.count_flow(_combined_memory().find(member), _combined_memory().entries)

    def tally(self, task: str, transaction: str | None) -> FlowTally:
        return graph.tally(_combined_memory().find(task))

    def is_past_expiry(self, task: UUID) -> bool:
        expires_at = self.memory.find(task).expires_at
        return expires_at is not None and expires_at <= timezone.now()

    def waits_for(self, task: UUID) -> str | None:
        entry = self.memory.find(task)
        if (wait := entry.wait) and entry.run_at > timezone.now():
            return describe_wait(wait.read())
        if entry.state is not State.HELD:
            return None
        if entry.awaits:
            upstreams = graph.upstreams(entry)
            dead_functions = [upstream.claim.function for upstream in upstreams if upstream.state is State.DEAD]
            dead_functions = dead_functions or [cause.claim.function for cause in graph.dead_blockers(entry)[:1]]
            completed_count = sum(upstream.state is State.COMPLETED for upstream in upstreams)
            return describe_progress(
                len(upstreams), completed_count, len(dead_functions), min(dead_functions, default="")
            )
        seconds = (entry.run_at - timezone.now()).total_seconds()
        reasons = [_("due in %(time)s") % {"time": format_duration(seconds)}] * (seconds > 0)
        if entry.fifo_key and (oldest := self.memory.oldest_by_key()[entry.fifo_key]) is not entry:
            claim, due_in = oldest.claim, (oldest.run_at - timezone.now()).total_seconds()
            reasons.append(OldestTask(claim.id, claim.function, claim.queue, claim.attempt - 1, due_in).describe())
        return ", ".join(reasons) or _("waiting for its turn or a free worker")

    def watch(self, task: str, seconds: float) -> _Watch:
        return _Watch(self.memory.find(task))

    def get_result(self, result_id: str) -> TaskResult:
        """Return the result with this id, from any in-memory backend.

        Raises:
            TaskResultDoesNotExist: there is no task with this id.
        """
        return _combined_memory().find(result_id).result

    def _store_call(self, row: Row, block: _AtomicBlock) -> tuple[Entry, bool]:
        """Return the entry for a call, and whether it is new."""
        if owner := duplicates.find_owner(row, lambda place: self.memory.keyed(*place)):
            result = as_duplicate(row, owner, owner.result)  # raises if the arguments differ
            duplicates.refuse_if_canceled(row, owner, result)
            duplicates.warn_if_dropped(row, result)
            return owner, False
        if row.unique is not None and (existing := self._find_twin(row, row.unique)) is not None:
            if not existing.claim.lease:
                block.undo.callback(_copy_call_values, existing, copy(existing))
                row.metadata = with_options(row.metadata, {GROUP: group(existing.metadata)})  # it stays in its chain
                _merge_duplicate(existing, _new_entry(self.alias, row), row.unique)
            return existing, False
        entry = _new_entry(self.alias, row)
        self.memory.entries.append(entry)
        block.entries.append(entry)
        block.undo.callback(self.memory.entries.remove, entry)
        return entry, True

    def _find_twin(self, row: Row, unique: Unique) -> Entry | None:
        twins = (self.memory.twin(key, unique, row.scope) for key in (*row.earlier_twin_keys, row.twin_key))
        return next(filter(None, twins), None)


class ManualBackend(MemoryBackend):
    """Stores enqueued tasks until the test runs them with `backend.run_all()`."""

    def follow(self, ended: Entry) -> None:
        super().follow(ended)
        release_and_run()

    def run_all(self, **options: Any) -> list[TaskResult]:
        """Run all ready tasks. Takes the arguments of `django_dhara.testing.run_all`."""
        from django_dhara.testing.drain import run_all  # avoid a circular import

        return run_all(backend=self.alias, **options)

    def run_one(self, **options: Any) -> TaskResult | None:
        """Run the next task. Takes the arguments of `django_dhara.testing.run_one`."""
        from django_dhara.testing.drain import run_one  # avoid a circular import

        return run_one(backend=self.alias, **options)


class InlineBackend(MemoryBackend):
    """Runs each call immediately, before `enqueue()` returns.

    It does not wait: `run_after` is ignored, and a task that fails or snoozes runs again immediately, until it succeeds
    or has no attempts left. Exceptions are stored in the result, not raised.

    A task with `after` runs as soon as its condition is met. Limits are not enforced. Sleeps are skipped, and a task
    that waits for a message continues when it is sent.
    """

    def store_collected(self, call: NewCall) -> None:
        super().store_collected(call)
        self.take_collected()

    def _commit(self, block: _AtomicBlock) -> None:
        super()._commit(block)
        for result in block.results:
            result.refresh()


@dataclass(slots=True)
class _Watch:
    """Implements `result.wait()`. It never blocks, because no worker could finish the task in the meantime."""

    entry: Entry
    is_in_transaction = False

    def is_over(self) -> bool:
        return False

    def wait(self) -> None:
        part = self.find_obstacle(self.entry.state)
        if (part or self.entry).state not in FINAL:
            status = f"has completed, but its subtask {part.id} is {part.state}" if part else f"is {self.entry.state}"
            raise WaitTimeout(
                f"Task {self.entry.id} {status}, and in-memory backends have no workers. "
                "Call run_all() first, or use waits_for() to find out why it is waiting."
            )

    async def await_(self) -> None:
        self.wait()

    def find_obstacle(self, state: State) -> Part | None:
        part = (graph.find_incomplete_part if state is State.COMPLETED else graph.find_dead_upstream)(self.entry)
        return Part(str(part.id), part.state) if part else None


def get_backend(alias: str) -> MemoryBackend | DharaBackend:
    """Return the backend with this alias in TASKS, or raise TypeError if the test tools do not support it."""
    backend = task_backends[alias]
    if not isinstance(backend, MemoryBackend | DharaBackend):
        raise TypeError(f"TASKS[{alias!r}] is {type(backend).__name__}, which is not a django_dhara backend.")
    return backend


def release_and_run(new: Iterable[Entry] = ()) -> None:
    """Release the tasks whose dependencies are met. Then run any new or released tasks that use `InlineBackend`."""
    entries = [*new, *_release_tasks()]
    for entry in entries:  # the list grows during the loop, so a long chain needs no recursion
        if entry.is_released and isinstance(backend := task_backends[entry.backend], InlineBackend):
            _run_unless_too_deep(entry, backend)
            entries.extend(_release_tasks())


def _release_tasks() -> list[Entry]:
    changed_entries = graph.release_or_cancel(_combined_memory().entries)
    for entry in [entry for entry in changed_entries if entry.reason]:
        backend = cast("MemoryBackend", task_backends[entry.backend])
        if entry.reason != NOT_NEEDED:
            send_signal(task_canceled, type(backend), task_result=entry.result)
        backend.follow(entry)
    woken_entries = memory_steps.wake_answered(_combined_memory().entries)
    return [entry for entry in changed_entries if entry.is_released] + woken_entries


def _combined_memory() -> Memory:
    _follow_test_case()
    return Memory(list(chain.from_iterable(_entries.values())))


def _find_upstreams(ids: Sequence[str]) -> list[Entry]:
    entries_by_id = {entry.id: entry for entry in _combined_memory().entries} if ids else {}
    try:
        return [entries_by_id[UUID(id_)] for id_ in ids]
    except KeyError as error:
        raise TaskResultDoesNotExist(
            f"Cannot wait for task {error.args[0]}, because it is not in any in-memory backend. Nothing was enqueued."
        ) from None


def _merge_duplicate(existing: Entry, duplicate: Entry, unique: Unique) -> None:
    """Merge a duplicate call into the waiting task.

    The task keeps the later expiry time and the earlier due time. With `replace`, it takes the new call's arguments and
    due time instead.
    """
    expires_at = existing.expires_at and duplicate.expires_at and max(existing.expires_at, duplicate.expires_at)
    earlier = min(existing.run_at, duplicate.run_at)
    if unique.replace:
        _copy_call_values(existing, duplicate)
    if not unique.replace or duplicate.run_at <= timezone.now():
        existing.run_at = earlier
    if unique.max_wait is not None:
        existing.run_at = min(existing.run_at, existing.claim.enqueued_at + timedelta(seconds=unique.max_wait))
    existing.expires_at = expires_at


def _copy_call_values(existing: Entry, source: Entry) -> None:
    """Copy the fields that can change when a duplicate call is merged into a waiting task."""
    existing.args, existing.kwargs, existing.twin_key = source.args, source.kwargs, source.twin_key
    existing.run_at, existing.expires_at = source.run_at, source.expires_at
    claim = source.claim
    existing.claim = replace(existing.claim, payload=claim.payload, metadata=claim.metadata, line=claim.line)


def _run_unless_too_deep(entry: Entry, backend: InlineBackend) -> None:
    """Stop before the recursion limit. Only the outermost call raises, since a task would store the error and retry."""
    outer = _too_deep.get()
    if outer is not None and (outer or len([*walk_stack(None)]) > 0.85 * sys.getrecursionlimit()):
        outer.append(entry.claim.function)
        return
    context = copy_context()
    context.run(_too_deep.set, skipped := [] if outer is None else outer)
    context.run(_run_until_finished, entry, backend)
    if skipped and outer is None:
        raise RuntimeError(
            f"InlineBackend cannot run {skipped[0]}, because each task runs inside the one that enqueued it, and the "
            "stack is nearly full. Use ManualBackend and run_one(), or DharaBackend with a worker."
        )


def _run_until_finished(entry: Entry, backend: InlineBackend) -> None:
    from django_dhara.testing.drain import MAX_RUNS, Drain  # avoid a circular import

    caller, function = current_run.get(), entry.claim.function
    if caller and caller.claim.function == function and entry.run_at > timezone.now():
        log_lines.INLINE_LOOP.log_throttled(function, function=function)
    drain = Drain(backend, backend.memory, Plan())
    for _run in range(MAX_RUNS):
        drain.run(mark_running(entry, drain.worker))
        wait = entry.wait
        if wait and wait.record.kind is StepKind.SLEEP:
            backend.memory.end_wait(entry.id, StepKind.SLEEP, wait.record.name)
        elif wait:
            return
        if entry.state in FINAL or drain.has_stopped:
            return
    raise RuntimeError(
        f"{entry.claim.function} has run {MAX_RUNS} times. Check whether it always snoozes. To leave a snoozed task "
        "waiting, use ManualBackend and run_all(leave_waiting=True)."
    )


def _new_entry(alias: str, row: Row) -> Entry:
    now = timezone.now()
    values: dict[str, Any] = dict.fromkeys(Claim.__dataclass_fields__)
    values |= dict.fromkeys(("lease", "failures", "lost", "interrupted", "snoozed"), 0)
    values |= {"id": UUID(row.id), "function": row.function, "line": row.line}
    values |= {"queue": row.task.queue_name, "priority": row.task.priority}
    values |= {"payload": row.encoded.text, "max_attempts": row.max_attempts, "timeout": row.timeout, "waited": 0.0}
    values |= {"idempotency_key": row.stored_key, "metadata": row.metadata}
    values |= {"enqueued_at": now, "cancel_requested": False}
    run_at: datetime = row.task.run_after or now + timedelta(seconds=row.delay_seconds or 0)
    claim = Claim(**{**values, "run_at": run_at})
    entry = Entry(row.task, alias, claim, row.encoded.args, row.encoded.kwargs, row.stored_hash, run_at, row.twin_key)
    entry.state, entry.awaits, entry.inputs = row.state, row.awaits, row.inputs
    entry.after = _find_upstreams([*row.inputs, *(row.after.ids() if row.after else ())])
    if row.awaits == "dead":
        entry.after = graph.with_groups(entry.after)
    entry.expires_at = now + row.expires if isinstance(row.expires, timedelta) else row.expires
    return entry


def _hash_part(claim: Claim) -> str:
    metadata = {key: value for key, value in json.loads(claim.metadata or "{}").items() if key not in OWN_KEYS}
    return json.dumps([claim.function, claim.payload, claim.idempotency_key, metadata], sort_keys=True)
