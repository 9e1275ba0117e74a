"""Turns collected calls into tasks. Every worker does this between claims, whichever queues it serves."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.collected.store import start_batches
from django_dhara.database.sql import Execute
from django_dhara.durations import jitter
from django_dhara.run.announcements import announce_new_tasks
from django_dhara.tasks import registry
from django_dhara.worker.service import Service

if TYPE_CHECKING:
    from django_dhara.backend import DharaBackend
    from django_dhara.conf import Options

#: The longest pause between two looks for groups that are full or due.
POLL_SECONDS = 0.5
#: While an old snapshot makes those looks slow, the pause is at least this many times as long as the last one took.
PAUSE_RATIO = 5


class Collector(Service):
    """Polls for groups that are full or due. It runs no statement in a project that collects nothing.

    Args:
        has_seen_calls: whether the worker's sweep has found calls. Their function may be unknown here.
        run_on_signal_thread: a callback that runs user code on another thread.
    """

    def __init__(
        self,
        backend: DharaBackend,
        options: Options,
        has_seen_calls: Callable[[], bool],
        run_on_signal_thread: Callable[..., None],
    ) -> None:
        self._backend, self._options = backend, options
        self._has_seen_calls, self._run_on_signal_thread = has_seen_calls, run_on_signal_thread

    def tick(self, execute: Execute) -> None:
        """Create the tasks of some groups. If more may be ready, the next round follows immediately."""
        started_at = monotonic()
        if not (self._has_seen_calls() or registry.collects(self._backend.alias)):
            self.due_at = started_at + self._options.sweep_seconds
            return
        tasks, self.is_waiting = start_batches(execute, self._backend.alias, self._options)
        # A worker that has lost a race pauses, so that only one works off a backlog.
        pause = max(POLL_SECONDS * jitter.uniform(0.8, 1.0), PAUSE_RATIO * (monotonic() - started_at))
        self.due_at = 0.0 if self.is_waiting else monotonic() + pause
        if tasks:
            self._run_on_signal_thread(*announce_new_tasks(execute, self._backend, self._options, tasks))
