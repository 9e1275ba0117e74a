"""Runs suspects in a child process.

A suspect is a task that was running when a worker died, and so may have caused the crash.

If the function crashes the child process, only that run fails, and the worker survives. The child runs both synchronous
functions and coroutines. It is started for the first suspect, and exits after it has been idle for a while.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Any

from django.core.exceptions import ImproperlyConfigured

from django_dhara.run.executors import DoneCallback, FailCallback, start_thread
from django_dhara.run.process_executor import ProcessExecutor
from django_dhara.run.state import Run
from django_dhara.telemetry import log_lines

#: The child process exits after it has been idle for this many seconds.
IDLE_SECONDS = 60.0
#: The worker gives up on a child that is not ready after this many seconds.
MAX_WAIT_SECONDS = 20.0
#: After a child process fails to start, suspects (tasks that may have crashed a worker) run without isolation for this
#: many seconds.
FALLBACK_SECONDS = 60.0


class SuspectProcess:
    """Runs one suspect (a task that may have killed a worker) at a time, in a child process started on demand.

    A worker has several instances of this class.

    Args:
        done: called with each finished run, on the thread that ran it.
        wake: a callback that wakes the control loop.
        fail: called when a thread has crashed.
        limits: `max_tasks` and `is_too_large`; see `ProcessExecutor`.
    """

    def __init__(self, done: DoneCallback, *, wake: Callable[[], None], fail: FailCallback, **limits: Any) -> None:
        self._done, self._wake_loop, self._fail, self._limits = done, wake, fail, limits
        #: The executor that owns the child, or None if there is no child.
        self.ground: ProcessExecutor | None = None
        #: When this executor last ran a task.
        self._last_used = 0.0
        self._fallback_until = 0.0
        self._failure_reason = ""

    @property
    def children(self) -> list[int]:
        """A list containing the child's process id, or an empty list if there is no child."""
        return [] if self.ground is None else self.ground.children

    def open(self) -> bool:
        """Start a child process if there is none. Return False if the task has to run without isolation instead."""
        self._last_used = monotonic()
        if self.ground is None and self._last_used >= self._fallback_until:
            try:
                self.ground = ProcessExecutor(
                    1, self._done, None, wake=self._wake_loop, fail=self._on_failure, **self._limits
                )
            except ImproperlyConfigured as error:
                self._give_up(str(error))
        return self.ground is not None

    def check(self, now: float, *, is_busy: bool) -> list[Run]:
        """Stop a child that is idle or has failed to start. Call this regularly.

        Returns the runs that now have to be executed elsewhere.
        """
        executor = self.ground
        if executor is None:
            return []
        if not self._failure_reason and not executor.is_ready and now - self._last_used > MAX_WAIT_SECONDS:
            self._failure_reason = f"a child process was not ready after {MAX_WAIT_SECONDS:g} s"
        if self._failure_reason:
            runs = executor.take_back()
            if is_busy and not runs:
                self._fail(self._failure_reason)  # the thread crashed while it was executing the run
            self._give_up(self._failure_reason)
            return runs
        if is_busy and executor.is_ready:
            self._last_used = now
        elif not is_busy and now - self._last_used > IDLE_SECONDS:
            self._end_child()
        return []

    def take_back(self) -> list[Run]:
        """Remove and return the runs that have not started."""
        return [] if self.ground is None else self.ground.take_back()

    def close(self) -> None:
        if self.ground is not None:
            self.ground.close()

    def _on_failure(self, reason: str) -> None:
        self._failure_reason = reason
        self._wake_loop()

    def _give_up(self, reason: str) -> None:
        self._failure_reason, self._fallback_until = "", monotonic() + FALLBACK_SECONDS
        log_lines.SUSPECTS_TOGETHER.log_throttled("", reason=reason)
        self._end_child()

    def _end_child(self) -> None:
        """Stop the child process. This is done on another thread, because it may take a moment."""
        executor, self.ground = self.ground, None
        if executor is not None:
            start_thread("dhara-suspects", executor.close, self._fail)
