"""Runs many `async def` suspects in one extra child process. `shared_child_main.py` is the child's side.

If the child dies, any of its functions may be the cause, so all of its runs count as lost, and their tasks get a child
each next time.
"""

from __future__ import annotations

import threading
from asyncio import CancelledError
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from time import monotonic, sleep
from types import TracebackType
from typing import Any

from django_dhara.errors import ChildDied
from django_dhara.run import execution
from django_dhara.run.connections import isolation
from django_dhara.run.host import background, stacks
from django_dhara.run.processes import child_process, process_executor
from django_dhara.run.processes.child_process import ChildProcess
from django_dhara.run.processes.process_executor import ProcessExecutor
from django_dhara.run.processes.sent_run import CONFIRM_SECONDS, SentRun, refuse_late_message
from django_dhara.run.state import Run
from django_dhara.run.stops import Place, Stop
from django_dhara.run.threads.async_executor import BLOCKED_SECONDS
from django_dhara.run.threads.executors import (
    DoneCallback,
    Executor,
    FailCallback,
    should_start,
    start_function,
    start_thread,
)
from django_dhara.states import HandedBack, Lost, Outcome
from django_dhara.telemetry import log_lines

#: How often new runs and the changes of their states are sent to the child.
TICK_SECONDS = 0.05
#: The number of timed-out runs whose threads can still add a warning.
MAX_ABANDONED = 100


class SharedChild(Executor):
    """Starts the child when it gets a run, and ends it like the other extra children.

    Args:
        pool: starts and ends the child.
    """

    location = Place.SHARED_CHILD

    def __init__(self, pool: ProcessExecutor, done: DoneCallback, fail: FailCallback) -> None:
        super().__init__()
        self._pool, self._done, self._fail = pool, done, fail
        self._session: _Session | None = None
        self._is_serving = False
        self._lock = threading.Lock()

    def submit(self, run: Run) -> None:
        with self._lock:
            self._waiting.append(run)
            if not self._is_serving:
                self._is_serving = True
                start_thread("dhara-child", self._serve, self._fail)

    def take_stranded(self) -> list[Run]:
        """Remove and return the runs that wait in vain, because the child has failed to start."""
        with self._lock:
            return [] if self._is_serving else self.take_back()

    def time_out(self, run: Run) -> bool:
        """Return True, because the function at the latest ends with the child."""
        return True

    def wait_until_stopped(self, run: Run) -> None:
        """Wait until the run has been cut off in the child. Kill the child if that takes too long."""
        deadline = monotonic() + CONFIRM_SECONDS + 2 * TICK_SECONDS
        while (session := self._session) and (sent := session.sent.get(run.key)) and not sent.is_confirmed:
            if monotonic() > deadline:
                session.kill("it did not stop a function that had timed out")
                return
            sleep(0.01)

    def stop(self, run: Run) -> None:
        if Stop.INTERRUPTED in run.stop_reasons and (session := self._session) and run.key in session.sent:
            session.kill("the worker is stopping")

    def show_stack(self, run: Run, callback: stacks.AnswerCallback) -> None:
        if (session := self._session) and (sent := session.sent.get(run.key)):
            sent.request_stack(callback)
        else:
            callback(stacks.WAITS if run.outcome is None else stacks.ENDED)

    def get_traceback(self, run: Run) -> TracebackType | None:
        """Return None. The child sends the stack shortly before the timeout."""
        return None

    def _serve(self) -> None:
        keep_running = True
        while keep_running:
            has_started = self._pool.lend_extra_child(self._serve_child)
            with self._lock:
                self._is_serving = keep_running = has_started and bool(self._waiting)

    def _serve_child(self, child: ChildProcess) -> None:
        self._session = session = _Session(child, self._done)
        needed_at = monotonic()
        try:
            while session.is_busy or self._may_go_on(child, needed_at):
                while (run := self._next()) is not None:
                    session.start(run)
                if session.is_busy:
                    needed_at = monotonic()
                session.exchange_messages()
        except Exception as error:  # unpickling what a function has written can raise any exception
            session.lose_runs(error)
        finally:
            self._session = None
            session.close()

    def _may_go_on(self, child: ChildProcess, needed_at: float) -> bool:
        is_needed = bool(self._waiting) or monotonic() < needed_at + process_executor.EXTRA_IDLE_SECONDS
        return is_needed and self._pool.can_take_run(child)


class _Session:
    """The runs of one shared child. Other threads may only call `kill()`, and look a run up in `sent`."""

    def __init__(self, child: ChildProcess, done: DoneCallback) -> None:
        self._child, self._done = child, done
        self.sent: dict[tuple[Any, int], SentRun] = {}
        self._abandoned: dict[tuple[Any, int], SentRun] = {}  # they have ended, but their threads may still warn
        #: The runs for which another thread is recording the start.
        self._preparing: set[Run] = set()
        self._loop_seen_at = monotonic()
        self._kill_reason = ""
        self._is_over = False
        #: Held while a run is added to `sent`, so that nothing else about the run is sent before it.
        self._lock = threading.Lock()
        #: Messages are sent by a thread of their own, because that blocks while a function holds the child's GIL.
        self._outbox: SimpleQueue[tuple[Any, ...] | None] = SimpleQueue()
        self._writer = threading.Thread(target=self._write, name="dhara-child-writer", daemon=True)
        self._writer.start()

    @property
    def is_busy(self) -> bool:
        return bool(self._preparing or self.sent)

    def start(self, run: Run) -> None:
        """Start the run from another thread, since that may wait for the database and for the project's code."""
        run.picked = monotonic()
        self._preparing.add(run)
        background.start(partial(self._prepare_and_send, run))

    def _prepare_and_send(self, run: Run) -> None:
        start: Callable[[Run], Any] = partial(start_function, self._send_run)  # type: ignore[arg-type]
        outcome = execution.run_task(run, start) if should_start(run, monotonic()) else HandedBack()
        self._preparing.discard(run)
        isolation.close_all()
        if outcome is not None:
            self._end(run, outcome)

    def _send_run(self, run: Run) -> Outcome | None:
        with self._lock:
            if self._is_over:
                return HandedBack()
            if not self.sent:
                self._loop_seen_at = monotonic()
            self.sent[run.key] = SentRun(run, Place.SHARED_CHILD, self._child.pid, self._outbox.put)
            claim = child_process.claim_values(run.claim)
            self._outbox.put(("share", claim, run.worker, run.alias, run.options, run.lease_ends))
            self._child.tasks += 1
        return None

    def exchange_messages(self) -> None:
        """Handle the child's messages for one tick, and then send it what has changed.

        Raises:
            EOFError, OSError: the child has exited.
        """
        until = monotonic() + TICK_SECONDS
        while (seconds := until - monotonic()) > 0 and (message := self._child.receive(seconds)):
            self._on_message(*message)
        with self._lock:
            runs = list(self.sent.values())
        for sent in runs:
            sent.send_changes()
        self._outbox.put(())  # only passes a failover on
        if reason := self._reason_to_kill(runs):
            self.kill(reason)

    def _reason_to_kill(self, runs: list[SentRun]) -> str:
        if any(sent.must_kill for sent in runs):
            return "it did not stop a function in time"
        if runs and not self._preparing and all(sent.is_overdue for sent in runs):
            return "its remaining functions did not stop"
        # A timeout would use up an attempt of a task that has only waited for another one.
        is_blocked = len(runs) > 1 and monotonic() > self._loop_seen_at + BLOCKED_SECONDS
        if is_blocked and any(sent.is_near_timeout and not sent.run.abandoned for sent in runs):
            return "a function has blocked its event loop"
        return ""

    def _on_message(self, kind: str, key: Any = None, *values: Any) -> None:
        sent = self.sent.get(key) or (self._abandoned.get(key) if kind == "warning" else None)
        if kind == "tick":
            self._loop_seen_at = monotonic()
        elif sent is None:
            refuse_late_message(self._outbox.put, kind, *values)
        elif kind == "ended":
            self._forget(sent, child_process.read_report(sent.run, *values))
        elif kind == "checkpoint":  # the other runs must not wait for the database
            background.start(partial(sent.on_message, kind, *values))
        else:
            sent.on_message(kind, *values)

    def _write(self) -> None:
        with suppress(OSError):  # the thread that reads the child's messages notices its death too
            while (message := self._outbox.get()) is not None:
                self._child.send(message)

    def close(self) -> None:
        self._outbox.put(None)
        self._writer.join(child_process.EXIT_WAIT_SECONDS)

    def kill(self, reason: str) -> None:
        self._kill_reason = self._kill_reason or reason
        self._child.kill_all()

    def lose_runs(self, error: Exception) -> None:
        """End all runs, because the child has died or has sent something unreadable."""
        is_dead = isinstance(error, EOFError | OSError)
        code = self._child.end(child_process.EXIT_WAIT_SECONDS if is_dead else 0.0, has_runs=bool(self.sent))
        with self._lock:
            self._is_over = True
        cause = child_process.describe_exit_code(code) if is_dead else f"it sent an unreadable message: {error!r:.200}"
        cause = f"it was killed, because {self._kill_reason}" if self._kill_reason else cause
        if count := sum(not (sent.run.canceled or sent.run.abandoned) for sent in self.sent.values()):
            log_lines.SHARED_CHILD_DIED.log(count=count, reason=cause)
        for sent in list(self.sent.values()):
            sent.run.ended = monotonic()
            self._forget(sent, _outcome_after_death(sent.run, cause))

    def _forget(self, sent: SentRun, outcome: Outcome) -> None:
        del self.sent[sent.run.key]
        if sent.run.abandoned:
            self._abandoned = dict([*self._abandoned.items(), (sent.run.key, sent)][-MAX_ABANDONED:])
        self._end(sent.run, outcome)
        sent.close()

    def _end(self, run: Run, outcome: Outcome) -> None:
        run.outcome = outcome
        self._done(run)


def _outcome_after_death(run: Run, cause: str) -> Outcome:
    if run.canceled or run.abandoned:
        return execution.outcome_for_exception(run, CancelledError())
    return Lost(execution.describe(run, ChildDied(f"the child process that this task shared has exited: {cause}")))
