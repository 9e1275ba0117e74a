"""Runs suspects in a child process: tasks that were running when a worker died, one of which may have killed it.

In a child, a function that kills its process fails only its own run. The child runs both synchronous functions and
coroutines. It is started for the first suspect, and exits after it has been idle for a while.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

from django.core.exceptions import ImproperlyConfigured

from django_dhara.run.execution import Run
from django_dhara.run.executors import DoneCallback, FailCallback, start_thread
from django_dhara.run.process_executor import ProcessExecutor
from django_dhara.telemetry import log_lines

#: A child exits after it has had no suspect to run for this many seconds.
IDLE_SECONDS = 60.0
#: The worker gives up on a child that is not ready after this many seconds.
MAX_WAIT_SECONDS = 20.0
#: After a child has failed to start, suspects run alongside other functions for this many seconds.
FALLBACK_SECONDS = 60.0


class SuspectProcess:
    """A slot for one suspect, with a child process that exists only while it is needed. A worker has several slots.

    Args:
        done: called with each ended run, on the thread that ran it.
        ring: wakes the control loop.
        fail: called when a thread has died.
        max_tasks: as for `ProcessExecutor`.
    """

    def __init__(self, done: DoneCallback, *, ring: Callable[[], None], fail: FailCallback, max_tasks: int) -> None:
        self._done, self._ring, self._fail, self._max_tasks = done, ring, fail, max_tasks
        #: The executor that owns the child, or None if there is no child.
        self.ground: ProcessExecutor | None = None
        #: When this slot was last used by a suspect.
        self._used = 0.0
        self._together_until = 0.0
        self._problem = ""

    @property
    def children(self) -> list[int]:
        """The id of the child process, if there is one."""
        return [] if self.ground is None else self.ground.children

    def open(self) -> bool:
        """Start a child if there is none. Returns False if the suspect has to run alongside other functions instead."""
        self._used = monotonic()
        if self.ground is None and self._used >= self._together_until:
            try:
                self.ground = ProcessExecutor(
                    1, self._done, None, ring=self._ring, fail=self._on_problem, max_tasks=self._max_tasks
                )
            except ImproperlyConfigured as error:
                self._give_up(str(error))
        return self.ground is not None

    def check(self, now: float, *, is_busy: bool) -> list[Run]:
        """Stop a child that is idle or has failed to start. Call this regularly.

        Returns the runs that now have to be executed elsewhere.
        """
        ground = self.ground
        if ground is None:
            return []
        if not self._problem and not ground.is_ready and now - self._used > MAX_WAIT_SECONDS:
            self._problem = f"a child process was not ready after {MAX_WAIT_SECONDS:g} s"
        if self._problem:
            runs = ground.take_back()
            if is_busy and not runs:
                self._fail(self._problem)  # the run was lost with its thread
            self._give_up(self._problem)
            return runs
        if is_busy and ground.is_ready:
            self._used = now
        elif not is_busy and now - self._used > IDLE_SECONDS:
            self._end_child()
        return []

    def take_back(self) -> list[Run]:
        """Remove and return the runs that have not started."""
        return [] if self.ground is None else self.ground.take_back()

    def close(self) -> None:
        if self.ground is not None:
            self.ground.close()

    def _on_problem(self, reason: str) -> None:
        self._problem = reason
        self._ring()

    def _give_up(self, reason: str) -> None:
        self._problem, self._together_until = "", monotonic() + FALLBACK_SECONDS
        log_lines.SUSPECTS_TOGETHER.log_throttled("", reason=reason)
        self._end_child()

    def _end_child(self) -> None:
        """End the child on another thread, since that may take a moment."""
        ground, self.ground = self.ground, None
        if ground is not None:
            start_thread("dhara-suspects", ground.close, self._fail)
