"""Backends for tests. They check a call like the real backend, and keep it in memory.

    TASKS = {"default": {"BACKEND": "django_dhara.testing.InlineBackend"}}

Both accept the options of the real backend and use its Task class, so modules with `@task(max_attempts=5)` can be
imported. They need no database. `publish()` enqueues the subscribers, and `@on(task, "dead")` follows the end of a
task. Cancel, revive, pause, resume and `schedules.set()` change rows, so they need the real backend.
"""

from __future__ import annotations

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from datetime import datetime, timedelta
from itertools import chain
from typing import TYPE_CHECKING, Any
from uuid import UUID

from django.core.signals import setting_changed
from django.dispatch import receiver
from django.utils import timezone

from django_dhara import registry
from django_dhara.backend import QueueBackend
from django_dhara.compat import task_enqueued
from django_dhara.encoding import payload
from django_dhara.enqueue import as_duplicate, check, within_bulk
from django_dhara.enqueue_unique import duplicate
from django_dhara.errors import IdempotencyConflict
from django_dhara.signals import announce, task_committed
from django_dhara.states import State
from django_dhara.tasks import Call, backend_of
from django_dhara.testing.memory import Entry, Memory, start

if TYPE_CHECKING:
    from django_dhara.enqueue import Row
    from django_dhara.results import TaskResult
    from django_dhara.tasks import Task
    from django_dhara.testing.drain import Drain

#: The calls by alias, and the topic and arguments of each event. Django creates a backend for each thread and context,
#: and all of them share these.
_entries: dict[str, list[Entry]] = {}
_events: dict[str, list[tuple[str, dict[str, Any]]]] = {}


@receiver(setting_changed)
def _forget(*, setting: str, **kwargs: Any) -> None:
    if setting == "TASKS":
        _entries.clear()
        _events.clear()


class MemoryBackend(QueueBackend):
    """The base of both backends: it checks calls and keeps them in memory.

    Without QUEUES all names are allowed; Django would allow only "default".
    """

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, {"QUEUES": [], **params})

    @property
    def memory(self) -> Memory:
        return Memory(_entries.setdefault(self.alias, []))

    @property
    def calls(self) -> list[TaskResult]:
        """The results of all calls since the last `clear()`, with their current state, in the order of their
        enqueue."""
        return [entry.result for entry in self.memory.entries]

    @property
    def events(self) -> list[tuple[str, dict[str, Any]]]:
        """The topic and the arguments of each event since the last `clear()`."""
        return _events.setdefault(self.alias, [])

    def clear(self) -> None:
        """Forget all calls and events. A change of TASKS, for example with `override_settings`, has the same effect."""
        self.memory.entries.clear()
        self.events.clear()

    def enqueue_many(self, calls: Iterable[Call]) -> list[TaskResult]:
        """Check all calls, then keep them in order."""
        return self.keep([check(self, call) for call in calls])

    def publish(self, topic: str, receivers: Iterable[Task], arguments: dict[str, Any]) -> list[TaskResult]:
        """Keep an event, and enqueue one task for each subscriber, or none if one of them refuses the arguments."""
        calls = [receiver.bind(**arguments) for receiver in receivers]
        for call in calls:
            check(backend_of(call.task), call)
        encoded = payload.encode((), arguments, max_bytes=self.settings.max_payload_bytes)
        self.events.append((topic, encoded.kwargs))
        return [backend_of(call.task).enqueue_many([call])[0] for call in calls]

    def follow(self, ended: Entry) -> None:
        """Enqueue what follows from the end of a task: the functions with `@on(task, ...)`."""
        with suppress(Exception):  # as where the real backend ends a task
            registry.discover()
        for follower in registry.followers.get((ended.claim.function, ended.state), {}).values():
            backend = follower.get_backend()
            if isinstance(backend, MemoryBackend):
                row = check(backend, Call(follower, (None,)))  # in place of the result
                stored = {"args": [], "kwargs": {}, "ended": str(ended.id)}
                row.encoded = payload.Encoded([], {}, json.dumps(stored))
                backend.keep([row])

    def keep(self, rows: list[Row]) -> list[TaskResult]:
        """Keep checked calls in order."""
        entries, before = self.memory.entries, len(self.memory.entries)
        try:
            kept = [self._keep(row) for row in rows]
        except IdempotencyConflict as error:
            del entries[before:]
            raise within_bulk(error, rows) from None
        for entry in entries[before:]:
            announce(task_enqueued, type(self), task_result=entry.result)
            announce(task_committed, type(self), task_result=entry.result)
        self._enqueued(entries[before:])
        return [entry.result if is_new else _duplicate(row, entry) for row, entry, is_new in kept]

    def get_result(self, result_id: str) -> TaskResult:
        """Return a call by its id, also one of another backend in memory.

        Raises:
            TaskResultDoesNotExist: (Django's) there is no such call.
        """
        return Memory(list(chain.from_iterable(_entries.values()))).find(result_id).result

    def _keep(self, row: Row) -> tuple[Row, Entry, bool]:
        """Return the entry for a call, and whether it is new."""
        known = self.memory.keyed(row.function, row.key) if row.key is not None else None
        if known is not None:
            as_duplicate(row, known, known.result)
            return row, known, False
        if row.unique is not None and (twin := self.memory.twin(row.twin_key, row.unique)) is not None:
            if row.unique.replace and not twin.claim.lease:
                _replace(twin, _new_entry(self.alias, row), row.unique.max_wait)
            return row, twin, False
        entry = _new_entry(self.alias, row)
        self.memory.entries.append(entry)
        return row, entry, True

    def _enqueued(self, entries: list[Entry]) -> None:
        """Hook for subclasses, called with new entries."""


class ManualBackend(MemoryBackend):
    """Keeps calls until the test runs them with `backend.run_all()`."""

    def run_all(self, **named: Any) -> list[TaskResult]:
        """Run all ready tasks. Takes the arguments of `django_dhara.testing.run_all`."""
        from django_dhara.testing.drain import run_all

        return run_all(backend=self.alias, **named)

    def run_one(self, **named: Any) -> TaskResult | None:
        """Run the next task. Takes the arguments of `django_dhara.testing.run_one`."""
        from django_dhara.testing.drain import run_one

        return run_one(backend=self.alias, **named)


class InlineBackend(MemoryBackend):
    """Runs each call at its enqueue, before `enqueue()` returns.

    It does not wait: `run_after` is ignored, and a task that fails or snoozes runs again immediately, until it succeeds
    or has no attempts left. Exceptions are stored in the result, not raised.
    """

    def _enqueued(self, entries: list[Entry]) -> None:
        from django_dhara.testing.drain import Drain

        drain = Drain(self, self.memory, horizon=timedelta(0))
        for entry in entries:
            _run_to_its_end(entry, drain)


def _duplicate(row: Row, entry: Entry) -> TaskResult:
    return duplicate(entry.result) if row.key is None else as_duplicate(row, entry, entry.result)


def _replace(twin: Entry, new: Entry, max_wait: float | None) -> None:
    """Give a task that waits the arguments and the time of a new call."""
    twin.args, twin.kwargs, twin.run_at = new.args, new.kwargs, new.run_at
    twin.claim = replace(twin.claim, payload=new.claim.payload, metadata=new.claim.metadata)
    if max_wait is not None:
        twin.run_at = min(twin.run_at, twin.claim.enqueued_at + timedelta(seconds=max_wait))


def _run_to_its_end(entry: Entry, drain: Drain) -> None:
    from django_dhara.testing.drain import MAX_RUNS

    for _ in range(MAX_RUNS):
        drain.run(start(entry, drain.worker))
        if entry.state is not State.PENDING:
            return
    raise RuntimeError(f"{entry.claim.function} has run {MAX_RUNS} times. Does it always snooze?")


def _new_entry(alias: str, row: Row) -> Entry:
    from django_dhara.lifecycle import Claim

    now = timezone.now()
    values: dict[str, Any] = dict.fromkeys(Claim.__dataclass_fields__)
    values |= dict.fromkeys(("lease", "failures", "lost", "interrupted", "snoozed"), 0)
    values |= {"id": UUID(row.id), "function": row.function, "line": row.line}
    values |= {"queue": row.task.queue_name, "priority": row.task.priority}
    values |= {"payload": row.encoded.text, "max_attempts": row.max_attempts, "timeout": row.timeout, "waited": 0.0}
    values |= {"idempotency_key": row.key, "metadata": row.metadata, "enqueued_at": now, "cancel_requested": False}
    run_at: datetime = row.task.run_after or now + timedelta(seconds=row.delay_seconds or 0)
    claim = Claim(**{**values, "run_at": run_at})
    return Entry(row.task, alias, claim, row.encoded.args, row.encoded.kwargs, row.hash, run_at, row.twin_key)
