"""Runs plain functions in child processes, so that they can block the interpreter and can be killed.

Each child is a fresh interpreter (see `child_main.py`), not a fork: a fork inherits connections, locks and threads in
whatever state they are. Each child has a thread here that sends it one run at a time and waits for its end. So the
control loop works as with threads and never waits for a child.

An overdue function is killed together with its child. A canceled one gets a CancelledError, and is killed if it has not
ended after CANCEL_SECONDS. Only a child that dies by itself costs its run an attempt, and only that run.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from queue import Empty
from time import monotonic, sleep
from types import TracebackType

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured

from django_dhara.run import isolation, stacks
from django_dhara.run.child_process import ChildProcess
from django_dhara.run.execution import Run
from django_dhara.run.executors import Done, Fail, PlainExecutor, start_thread
from django_dhara.states import Outcome

#: How often a thread checks whether its idle child is alive.
IDLE_TICK_SECONDS = 1.0
#: A child that is not ready after this many seconds is logged, and does not count as a slot.
LATE_SECONDS = 5.0
#: The worker stops after this many failed starts in a row. Between them it waits, longer each time.
MAX_FAILURES, PAUSE_SECONDS = 5, 0.5
#: How long idle children have to end by themselves.
CLOSE_SECONDS = 2.0


class ProcessExecutor(PlainExecutor):
    """Runs each plain function in one of a fixed number of child processes.

    Args:
        size: how many children there are.
        done, pass_on: as for `PlainExecutor`.
        ring: called when a child is ready.
        fail: called with a reason when children do not start, or a thread that serves one has died.
        max_tasks: a child is replaced after this many runs; 0: never.

    Raises:
        ImproperlyConfigured: the settings have no module that a child could import.
    """

    def __init__(
        self,
        size: int,
        done: Done,
        pass_on: Done | None,
        *,
        ring: Callable[[], None],
        fail: Fail,
        max_tasks: int = 0,
    ) -> None:
        if not settings.SETTINGS_MODULE:
            raise ImproperlyConfigured(
                "PROCESSES needs DJANGO_SETTINGS_MODULE: child processes cannot import settings made by configure()."
            )
        super().__init__(size, done, pass_on, fail)
        self._ring = ring
        self._max_tasks = max_tasks
        #: The working directory of new children, even if a coroutine changes that of this process.
        self._folder: str | None = None
        with suppress(OSError):  # it was deleted
            self._folder = str(Path.cwd())
        self._closed = False
        self._children: set[ChildProcess] = set()
        #: Since when each thread without a child has been starting one.
        self._starts: dict[int, float] = {}
        #: Runs whose functions are being imported, and those of them that took too long.
        self._importing: set[Run] = set()
        self._given_up: set[Run] = set()
        self._guard = threading.Lock()
        for _ in range(size):
            self._start_thread()

    @property
    def is_ready(self) -> bool:
        return bool(self._children)

    @property
    def slots(self) -> int:
        """The number of children, including those being replaced unless that takes long."""
        late = monotonic() - LATE_SECONDS
        return max(self.size - sum(since < late for since in list(self._starts.values())), 0)

    @property
    def children(self) -> list[int]:
        return [child.pid for child in list(self._children)]

    def replace(self, run: Run) -> bool:
        """Kill the child that runs this overdue function, so that another one takes its place.

        Functions are first imported in this process. During that import only the thread can be given up.
        """
        with self._guard:
            is_importing = run in self._importing
            if is_importing:
                self._given_up.add(run)
        if is_importing:
            self._start_thread()
        else:
            self.stop(run)
        return not is_importing

    def stop(self, run: Run) -> None:
        """Kill the child that runs it."""
        for child in list(self._children):
            child.kill(run)

    def show_stack(self, run: Run, tell: stacks.Tell) -> None:
        """Ask the run's child for the stack, or read that of the thread here while the function is being imported."""
        if run in self._importing:
            super().show_stack(run, tell)
        elif not any(child.ask(run, tell) for child in list(self._children)):
            tell(stacks.ENDED)

    def place(self, run: Run) -> TracebackType | None:
        """The position during the import of the function. Later ones come from the child before the timeout; see
        `_look`."""
        return super().place(run) if run in self._importing else None

    def close(self) -> None:
        """Let idle children end by themselves, and kill the others."""
        self._closed = True
        super().close()
        children = list(self._children)
        for child in children:
            child.close()
        deadline = monotonic() + CLOSE_SECONDS
        for child in children:
            child.end(max(deadline - monotonic(), 0.0))

    def _start_thread(self) -> None:
        start_thread("dhara-child", self._serve, self._fail)

    def _serve(self) -> None:
        goes_on, me = True, threading.get_ident()
        while goes_on:
            self._starts[me] = monotonic()
            if (child := self._new_child()) is None:
                return
            self._children.add(child)
            del self._starts[me]
            self._ring()
            goes_on = self._serve_with(child)
            self._children.discard(child)
            child.close()
            child.end(CLOSE_SECONDS)

    def _serve_with(self, child: ChildProcess) -> bool:
        """Send runs to the child as long as it can take them; False if this thread is not needed any more."""
        while self._is_fit(child):
            try:
                is_wanted = self._tickets.get(timeout=IDLE_TICK_SECONDS)
            except Empty:
                continue
            if not is_wanted:
                return False
            if not self._is_fit(child):
                self._tickets.put(True)  # the child has died; another one can take the ticket
            elif (run := self._next()) is not None and not self._serve_one(child, run):
                return False
        return True

    def _is_fit(self, child: ChildProcess) -> bool:
        return child.lives and (not self._max_tasks or child.tasks < self._max_tasks)

    def _serve_one(self, child: ChildProcess, run: Run) -> bool:
        self._importing.add(run)
        self._take(run, partial(self._start, partial(self._perform, child)))
        isolation.close_all()  # the import of the function or its backoff may have opened connections here
        with self._guard:
            self._importing.discard(run)
            is_given_up = run in self._given_up
            self._given_up.discard(run)
        return not is_given_up

    def _perform(self, child: ChildProcess, run: Run) -> Outcome:
        self._importing.discard(run)
        return child.perform(run)

    def _new_child(self) -> ChildProcess | None:
        """Start a child; None if the worker ends or children do not start."""
        reason = ""
        for failures in range(MAX_FAILURES):
            sleep(PAUSE_SECONDS * failures)
            if self._closed:
                return None
            try:
                child = ChildProcess(self._folder)
            except OSError as error:  # out of memory, file descriptors or processes
                reason = str(error)
                continue
            reason = child.problem()
            if not reason:
                return child
        self._fail(f"child processes do not start: {reason}")
        return None
