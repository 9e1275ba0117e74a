"""Runs many `async def` suspects in one extra child process. `shared_child_main.py` is the child's side.

A coroutine is timed out, canceled and interrupted there as it is on the worker's own event loop. If the child dies, any
of its functions may be the cause, so all of its runs count as lost, and their tasks get a child each next time.
"""

from __future__ import annotations

import threading
from asyncio import CancelledError
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from math import inf
from queue import SimpleQueue
from time import monotonic, sleep
from types import TracebackType
from typing import Any

from django_dhara.errors import ChildDied, LeaseLost
from django_dhara.run import child_process, execution, isolation, process_executor, stacks
from django_dhara.run.async_executor import BLOCKED_SECONDS
from django_dhara.run.child_process import CONFIRM_SECONDS, STACK_BEFORE_TIMEOUT_SECONDS, ChildProcess
from django_dhara.run.cutoff import CLEANUP_SECONDS
from django_dhara.run.executors import DoneCallback, Executor, FailCallback, should_start, start_function, start_thread
from django_dhara.run.process_executor import ProcessExecutor
from django_dhara.run.state import Run, Stop
from django_dhara.states import HandedBack, Lost, Outcome
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_log import Line

#: How often new runs and the changes of their states are sent to the child.
TICK_SECONDS = 0.05
#: The reasons for which the child must abort a run's database work, and confirm that.
_CUTOFFS = frozenset({Stop.TIMED_OUT, Stop.INTERRUPTED, Stop.LEASE_LOST})
#: The number of timed-out runs whose threads can still add a warning.
MAX_ABANDONED = 100


@dataclass(slots=True)
class _Sent:
    """What the child knows of a run."""

    run: Run
    state: tuple[frozenset[Stop], bool] = (frozenset(), False)
    #: When the run was cut off, and whether the child has confirmed that.
    cut_off_at: float = inf
    is_confirmed: bool = False
    has_requested_stack: bool = False
    stack_callbacks: list[stacks.AnswerCallback] = field(default_factory=list)


class SharedChild(Executor):
    """Starts the child when it gets a run, and ends it like the other extra children.

    Args:
        pool: starts and ends the child.
    """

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

    def replace(self, run: Run) -> bool:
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
        if not ((session := self._session) and session.request_stack(run, callback)):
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
    """The runs of one shared child. Only `kill()` and `request_stack()` may be called from other threads."""

    def __init__(self, child: ChildProcess, done: DoneCallback) -> None:
        self._child, self._done = child, done
        self.sent: dict[tuple[Any, int], _Sent] = {}
        self._abandoned: dict[tuple[Any, int], _Sent] = {}  # they have ended, but their threads may still warn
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
        stacks.run_in_thread(partial(self._prepare_and_send, run))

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
            self.sent[run.key] = _Sent(run)
            claim = child_process.claim_values(run.claim)
            self._send("run", claim, run.worker, run.alias, run.options, run.lease_ends)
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
            self._send_state(sent)
        self._outbox.put(())  # only passes a failover on
        if reason := self._reason_to_kill(runs):
            self.kill(reason)

    def _send_state(self, sent: _Sent) -> None:
        run = sent.run
        if (state := (run.stop_reasons, run.at_risk)) != sent.state:
            if not _CUTOFFS.isdisjoint(state[0]):
                sent.cut_off_at = min(sent.cut_off_at, monotonic())
            sent.state = state
            self._send("state", run.key, *state)
        if not sent.has_requested_stack and _is_near_timeout(run):
            sent.has_requested_stack = True
            self.request_stack(run, partial(child_process.save_stack, run))

    def _reason_to_kill(self, runs: list[_Sent]) -> str:
        now = monotonic()
        if any(not sent.is_confirmed and now > sent.cut_off_at + CONFIRM_SECONDS for sent in runs):
            return "it did not stop a function in time"
        if runs and not self._preparing and all(now > sent.cut_off_at + CLEANUP_SECONDS for sent in runs):
            return "its remaining functions did not stop"
        # A timeout would use up an attempt of a task that has only waited for another one.
        is_blocked = len(runs) > 1 and now > self._loop_seen_at + BLOCKED_SECONDS
        if is_blocked and any(_is_near_timeout(sent.run) and not sent.run.abandoned for sent in runs):
            return "a function has blocked its event loop"
        return ""

    def _on_message(self, kind: str, *values: Any) -> None:
        if kind == "tick":
            self._loop_seen_at = monotonic()
        elif kind == "warning" and (sent := self.sent.get(values[0]) or self._abandoned.get(values[0])):
            sent.run.add_warning(values[1])
        elif sent := self.sent.get(values[0]):  # a thread of a run that has ended may still log
            self._on_run_message(sent, kind, *values[1:])
        elif kind == "checkpoint":
            self._send("answer", values[1], False)

    def _on_run_message(self, sent: _Sent, kind: str, *values: Any) -> None:
        run = sent.run
        if kind == "progress":
            run.reporter.progress(run, *values)
        elif kind == "log":
            run.reporter.log(run, Line(*values))
        elif kind == "effects":
            run.effects.function = values[0]
        elif kind == "checkpoint":
            stacks.run_in_thread(partial(self._store_checkpoint, run, *values))
        elif kind == "stack":
            sent.stack_callbacks.pop(0)({"where": f"child process {self._child.pid}", "stack": values[0]})
        elif kind == "cut off":
            sent.is_confirmed = True
        elif kind == "ended":
            self._forget(sent, child_process.read_report(run, *values))

    def _store_checkpoint(self, run: Run, number: int, text: str) -> None:
        is_stored = False
        with suppress(LeaseLost):
            run.reporter.checkpoint(run, text)
            is_stored = True
        self._send("answer", number, is_stored)

    def request_stack(self, run: Run, callback: stacks.AnswerCallback) -> bool:
        """Return whether the child has the run. If so, the callback gets its stack later."""
        if sent := self.sent.get(run.key):
            sent.stack_callbacks.append(callback)
            self._send("stack", run.key)
        return sent is not None

    def _send(self, *message: Any) -> None:
        self._outbox.put(("shared", *message))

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

    def _forget(self, sent: _Sent, outcome: Outcome) -> None:
        del self.sent[sent.run.key]
        if sent.run.abandoned:
            self._abandoned = dict([*self._abandoned.items(), (sent.run.key, sent)][-MAX_ABANDONED:])
        self._end(sent.run, outcome)
        for callback in sent.stack_callbacks:
            callback(stacks.ENDED)

    def _end(self, run: Run, outcome: Outcome) -> None:
        run.outcome = outcome
        self._done(run)


def _is_near_timeout(run: Run) -> bool:
    return (run.seconds or 0.0) > run.timeout - STACK_BEFORE_TIMEOUT_SECONDS


def _outcome_after_death(run: Run, cause: str) -> Outcome:
    if run.canceled or run.abandoned:
        return execution.outcome_for_exception(run, CancelledError())
    return Lost(execution.describe(run, ChildDied(f"the child process that this task shared has exited: {cause}")))
