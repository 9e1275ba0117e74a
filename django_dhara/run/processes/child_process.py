"""The parent's side of a child process: start it, send it runs, and kill it.

`child_main.py` is the other side. `sent_run.py` handles the messages about the current run.

Messages are pickled, which is safe between a process and its own child. Exceptions are sent as text, because unpickling
an exception would run its class's code in the parent.
"""

from __future__ import annotations

import os
import pickle
import select
import signal
import socket
import subprocess
import threading
from asyncio import CancelledError
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import fields
from math import inf
from multiprocessing.connection import Connection
from operator import attrgetter
from pathlib import Path
from time import monotonic
from typing import Any, Protocol
from uuid import UUID

from django_dhara import __version__
from django_dhara.conf import Options
from django_dhara.database import failover
from django_dhara.errors import ChildDied, UnknownFunction
from django_dhara.lifecycle import Claim
from django_dhara.run import announcements, execution
from django_dhara.run.host import stacks
from django_dhara.run.host.lifeline import Lifeline
from django_dhara.run.processes.child_gate import PROTOCOL, Gate
from django_dhara.run.processes.sent_run import SentRun, refuse_late_message
from django_dhara.run.state import Run
from django_dhara.run.stops import Place, Stop
from django_dhara.states import Completed, HandedBack, Outcome, State
from django_dhara.telemetry import counters

#: How often the parent checks whether the current run should be stopped.
TICK_SECONDS = 0.1
#: If a run of a batch has not started after this many seconds, it is taken back, so that another child can run it.
BATCH_SECONDS = 0.1
#: How long to wait for a process to exit after it has closed its connection.
EXIT_WAIT_SECONDS = 5.0
#: The parent gives up on a child that is not ready after this many seconds.
START_SECONDS = 120.0
#: No message is this long. If a function writes to the child's connection, its bytes usually look like a larger length.
MAX_MESSAGE_BYTES = 500_000_000

#: Stands for the exit code of a fork whose preloaded process could not report it.
UNKNOWN_EXIT_CODE = -1000

#: Returns the values of a claim, with its id as a number. They are pickled several times as fast as the objects.
claim_values = attrgetter("id.int", *[field.name for field in fields(Claim)][1:])


class ChildError(Exception):
    """Stands in for an exception raised by a function in a child process. The message is the original traceback."""


class Process(Protocol):
    """A `subprocess.Popen`, or a fork of the preloaded process."""

    pid: int

    def poll(self) -> int | None: ...

    def wait(self, timeout: float | None = None) -> int: ...


#: Starts a child in a folder, and passes descriptors to it.
Launch = Callable[[str | None, Sequence[int]], Process]


class ChildProcess:
    """One child process.

    Args:
        folder: the child's working directory, or None to inherit it from this process.
    """

    def __init__(self, folder: str | None, launch: Launch) -> None:
        self._gate = Gate()
        try:
            self._process, self._connection = _spawn(folder, self._gate.child_end, launch)
        except BaseException:
            self._gate.close()
            raise
        #: None once the child's exit has been handled. Its id may then belong to another process.
        self._lifeline: Lifeline | None = Lifeline(-self.pid)
        self._has_message, self._is_woken = select.poll(), select.poll()
        self._has_message.register(self._connection.fileno(), select.POLLIN)
        self._is_woken.register(self._gate.own_end, select.POLLIN)
        self._is_woken.register(self._connection.fileno(), 0)  # only reports that the child has closed the connection
        #: The bytes that have been read, but not yet taken as messages. One read usually gets all outcomes of a batch.
        self._input = bytearray()
        #: The number of runs that this child has started.
        self.tasks = 0
        #: False if a function has damaged the child, which must then get no more runs.
        self.is_usable = True
        #: The runs of the current batch that have neither ended nor been taken back. The first one has started.
        self._runs: deque[Run] = deque()
        #: Runs that `kill()` has taken back, and that have not been passed on yet.
        self._unstarted: list[Run] = []
        #: The monotonic time after which the child starts no more runs of the batch.
        self._start_until = 0.0
        self._is_closed = False
        #: The options that the child has received. They are sent again only if they change.
        self._sent_options: Options | None = None
        self._sent_primaries: dict[str, failover.Primary] = {}
        self._lock = threading.Lock()
        #: The first of `_runs`, while there is one.
        self._current: SentRun

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def wait_until_ready(self, deadline: float = inf) -> str:
        """Wait until the child is ready, and return "". If it fails to start, kill it and return the reason."""
        deadline = min(deadline, monotonic() + START_SECONDS)
        if self._wait_for_first_message(deadline) == ("ready", __version__, PROTOCOL):
            return ""
        if monotonic() >= deadline:
            self.end(0.0)
            return "a child process was not ready in time"
        if self.is_alive:
            self.end(0.0)
            return f"the child is not running django_dhara {__version__}. Restart this worker if the code has changed."
        return f"{describe_exit_code(self.end(0.0))}. See their output above."

    def _wait_for_first_message(self, deadline: float) -> Any:
        try:
            while self.is_alive and monotonic() < deadline:
                if self._connection.poll(TICK_SECONDS):
                    return self._receive()
        except (EOFError, OSError, ValueError):
            self.end(TICK_SECONDS)
        return None

    def perform(self, run: Run) -> Outcome:
        """Run the function in the child process and return its outcome. A crash of the child also yields an outcome."""
        [(_, outcome)] = self.perform_batch([run], lambda runs: None)
        return outcome

    def perform_batch(
        self, runs: Sequence[Run], put_back: Callable[[list[Run]], None]
    ) -> Iterator[tuple[Run, Outcome]]:
        """Have the child execute the runs in order, and yield each run with its outcome.

        The first run always gets an outcome. Any of the others may instead be passed to `put_back`, or be returned by
        `take_back()`, which means that its function has not been called.
        """
        self.tasks += 1
        try:
            self._send_batch(runs)
            if len(runs) > 1 and not self._is_woken.poll(BATCH_SECONDS * 1000):
                put_back(self.take_back())
            has_next = True
            while has_next:
                run = self._runs[0]
                *report, has_next = self._wait_for_end(put_back)
                outcome = read_report(run, *report)
                if run.stop_reasons and self._must_end_with(outcome):
                    self.kill_all()
                    self.is_usable = False
                put_back(self._advance(has_next=has_next))
                yield run, outcome
        except Exception as error:
            run, outcome = self._runs[0], self._outcome_after_failure(self._runs[0], error, put_back)
            run.ended = monotonic()
            put_back(self._advance(has_next=False))
            yield run, outcome

    def _must_end_with(self, outcome: Outcome) -> bool:
        """A child ends with a run that was cut off. So it does if a canceled function has left programs behind."""
        was_canceled = Stop.CANCELED in self._current.reasons
        return self._current.is_cut_off or (was_canceled and type(outcome) is not Completed and _has_programs(self.pid))

    def _send_batch(self, runs: Sequence[Run]) -> None:
        first = runs[0]
        with self._lock:
            self._runs.extend(runs)
            self._current = self._track(first)
            if self._is_closed:
                raise EOFError
            self._gate.add_tokens(len(runs))
            self._gate.clear_wakeups()
        lease_ends = min([run.lease_ends for run in runs])
        self._start_until = min(monotonic() + BATCH_SECONDS, lease_ends)
        options = None if first.options is self._sent_options else first.options
        claims = [claim_values(run.claim) for run in runs]
        message = ("run", claims, first.worker, first.alias, options, self._start_until, lease_ends)
        self._send_primaries()
        self._connection.send_bytes(pickle.dumps(message))
        self._sent_options = first.options

    def _send_primaries(self) -> None:
        if failover.primaries != self._sent_primaries:
            self._sent_primaries = failover.primaries.copy()
            self._connection.send(("primaries", self._sent_primaries))

    def _track(self, run: Run) -> SentRun:
        return SentRun(run, Place.CHILD, self._process.pid, self._connection.send)

    def take_back(self) -> list[Run]:
        """Remove and return the runs of the batch that the child has not started. Safe to call from any thread."""
        with self._lock:
            return self._take_back()

    def _take_back(self) -> list[Run]:
        count = 0 if self._is_closed else self._gate.remove_tokens(len(self._runs) - 1)
        runs, self._unstarted = [self._runs.pop() for _ in range(count)][::-1] + self._unstarted, []
        return runs

    def _advance(self, *, has_next: bool) -> list[Run]:
        """Remove the run that has ended. If the batch is over, remove and return the runs that have not started."""
        with self._lock:
            unstarted_runs = [] if has_next else self._take_back()
            ended_run, ended = self._runs.popleft(), self._current
            if has_next:
                self.tasks += 1
                next_run = self._runs[0]
                next_run.picked = next_run.started = ended_run.ended
                self._current = self._track(next_run)
                next_run.on_begin(next_run)
            else:  # a child that died may have taken a token for a run that it did not start
                unstarted_runs[:0] = self._runs
                self._runs.clear()
        ended.close()
        return unstarted_runs

    def _wait_for_end(self, put_back: Callable[[list[Run]], None]) -> Sequence[Any]:
        """Process the child's messages until the run has ended, and return the values of that last message."""
        while True:
            if not (self._input or self._has_message.poll(0)):
                self._wait_for_message(put_back)
            kind, *values = self._receive()
            if kind == "ended":
                return tuple(values)
            self._supervise(put_back)
            self._on_message(kind, *values)

    def _receive(self) -> Any:
        """Return the next message, which begins with its length in four bytes."""
        self._fill(4)
        if (end := 4 + int.from_bytes(self._input[:4])) > MAX_MESSAGE_BYTES:
            raise ValueError("its length is invalid")
        self._fill(end)
        message = self._input[4:end]
        del self._input[:end]
        return pickle.loads(message)  # noqa: S301 - from our own child

    def _fill(self, size: int) -> None:
        while len(self._input) < size:
            if not (data := os.read(self._connection.fileno(), 65_536)):
                raise EOFError
            self._input += data

    def _wait_for_message(self, put_back: Callable[[list[Run]], None]) -> None:
        if len(self._runs) == 1:
            self._send_state()
        while not self._has_message.poll(1000 * (TICK_SECONDS if len(self._runs) == 1 else BATCH_SECONDS)):
            if not self.is_alive and not self._has_message.poll(0):
                raise EOFError  # the child has exited, but a process that it forked may be keeping the connection open
            self._supervise(put_back)

    def _supervise(self, put_back: Callable[[list[Run]], None]) -> None:
        """Take back the rest of a batch whose time is up, and pass the current run's state on to the child.

        The state is only sent if no other run can follow, because the child may have started that one already.
        """
        if monotonic() >= self._start_until:
            put_back(self.take_back())
        if len(self._runs) == 1:
            self._send_state()

    def _outcome_after_failure(self, run: Run, error: Exception, put_back: Callable[[list[Run]], None]) -> Outcome:
        """Return the outcome of the current run if the child has died or has sent something unreadable.

        An atomic function may have settled its task before the child died. The worker detects that case when it tries
        to write this outcome.
        """
        is_dead = isinstance(error, (EOFError, OSError))
        put_back(self.take_back())
        with self._lock:
            has_started = not self._is_closed and not self._gate.remove_tokens(1)
        code = self.end(EXIT_WAIT_SECONDS if is_dead else 0.0)
        if not is_dead:
            error = ChildDied(f"could not read a message from the child process: {error!r:.200}")
        elif not has_started:
            return HandedBack()
        elif run.canceled or run.abandoned:
            return execution.outcome_for_exception(run, CancelledError())
        else:
            error = ChildDied(f"the child process exited while running the task: {describe_exit_code(code)}")
        return execution.outcome_for_exception(run, error)

    def _send_state(self) -> None:
        self._current.send_changes()
        self._send_primaries()
        self._kill_if_due()

    def _kill_if_due(self) -> None:
        if self._current.must_kill:
            self.kill(self._current.run)

    def _on_message(self, kind: str, key: tuple[UUID, int] | None = None, *values: Any) -> None:
        if kind == "unusable":
            self.is_usable = False
        elif key == self._current.run.key:
            self._current.on_message(kind, *values)
            if kind == "cut off":
                self._kill_if_due()
        else:
            refuse_late_message(self._connection.send, kind, *values)

    def request_stack(self, run: Run, callback: stacks.AnswerCallback) -> bool:
        """Request the child's stack if it is executing `run`, and return whether it is.

        The stack is passed to `callback`. This method is safe to call from any thread, because the request is
        sent by the thread that serves the child.
        """
        with self._lock:
            is_executing = bool(self._runs) and self._runs[0] is run
            if is_executing:
                self._current.request_stack(callback)
        return is_executing

    def send(self, message: tuple[Any, ...]) -> None:
        """Tell a shared child of any new primary server, and then send the message, unless it is empty."""
        self._send_primaries()
        if message:
            self._connection.send(message)

    def receive(self, seconds: float) -> Any:
        """Return the next message of a shared child, or None if there is none within `seconds`.

        Raises:
            EOFError, OSError: the child has exited.
        """
        if self._input or self._has_message.poll(1000 * seconds):
            return self._receive()
        if not self.is_alive and not self._has_message.poll(0):
            raise EOFError
        return None

    def kill(self, run: Run) -> None:
        """Kill the child and its subprocesses if it is executing `run`. Safe to call from any thread.

        Runs that would have followed in the batch are prevented from starting, so that none is killed halfway.
        """
        with self._lock:
            if run in self._runs:
                self._unstarted = self._take_back()
                if self._runs[-1] is run:
                    self.kill_all()

    def close(self) -> None:
        """Close the connection, which makes an idle child exit. A busy child is killed."""
        with self._lock:
            if self._runs:
                self.kill_all()
            if not self._is_closed:
                self._is_closed = True
                self._connection.close()
                self._gate.close()

    def end(self, seconds: float, *, has_runs: bool = False) -> int:
        """Wait for the process to exit and return its exit code. Kill it if that takes longer than `seconds`.

        The programs that its functions have started are killed too, unless it has exited by itself between two runs.
        `has_runs` says that a shared child is not between two runs.
        """
        try:
            code = self._process.wait(seconds)
            is_orderly = (code >= 0 or (code == UNKNOWN_EXIT_CODE and self._is_closed)) and not (self._runs or has_runs)
        except subprocess.TimeoutExpired:
            is_orderly = False
        if not is_orderly:
            self.kill_all()
        lifeline, self._lifeline = self._lifeline, None
        if lifeline:
            lifeline.release()
        return self._process.wait(None)

    def kill_all(self) -> None:
        """Kill the child's process group, whatever it is running. Safe to call from any thread.

        The child has its own session, so the group contains every process that its functions have started, except for
        daemons that have left the group.
        """
        if self._lifeline:
            with suppress(ProcessLookupError, PermissionError):  # macOS refuses if only zombies are left
                os.killpg(self._process.pid, signal.SIGKILL)


def _spawn(folder: str | None, gate: int, launch: Launch) -> tuple[Process, Connection[Any, Any]]:
    parent_socket, child_socket = socket.socketpair()
    with parent_socket, child_socket:
        for sock in (parent_socket, child_socket):
            sock.setblocking(True)  # a function may have called socket.setdefaulttimeout()
        return launch(folder, [child_socket.fileno(), gate]), Connection(parent_socket.detach())


def _has_programs(child: int) -> bool:
    """Whether the child's process group has other members. This is always false on systems without /proc."""
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):  # the process has just ended
            if (pid := int(path.name)) != child and os.getpgid(pid) == child:
                return True
    return False


def build_report(run: Run) -> tuple[Any, ...]:
    """In the child: return the arguments of `read_report` for a run that has its outcome."""
    unknown_function_message = str(run.exception) if run.unknown else None
    exception, run.exception = run.exception, None
    if exception is not None:
        announcements.clear_locals(exception)  # break the reference cycle between the exception and the run
    outcome = run.outcome
    is_plain = type(outcome) is Completed and outcome.warning is None and outcome.type_note is None
    report = outcome.result if is_plain else outcome  # type: ignore[union-attr]  # text is pickled much faster
    return report, run.settled, unknown_function_message, counters.ENQUEUED.take(), (run.started, monotonic())


def read_report(
    run: Run,
    outcome: Outcome | str,
    settled: State | None,
    unknown_function_message: str | None,
    enqueued: Any,
    times: tuple[float | None, float],
) -> Outcome:
    """Apply a child's report about an ended run, and return its outcome.

    Args:
        outcome: for a run that has simply completed, only the JSON text of its result.
        times: its start and end by the monotonic clock, which processes share.
    """
    run.settled, run.started, run.ended = settled, times[0] or run.started, times[1]
    if enqueued:
        counters.ENQUEUED.add_all(enqueued)
    if isinstance(outcome, str):
        return Completed(outcome)
    if unknown_function_message is not None:
        run.unknown, run.exception = True, UnknownFunction(unknown_function_message)
    error = getattr(outcome, "error", None)
    if error is not None:
        run.exception = ChildError(error.traceback or f"{error.class_path}: {error.message}")
    return outcome


def describe_exit_code(code: int) -> str:
    if code == UNKNOWN_EXIT_CODE:
        return "the exit code is unknown, because the preloaded process has not reported it"
    if code >= 0:
        return f"exit code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = f"signal {-code}"
    hint = " (manually, or by the kernel because memory ran out)" if name == "SIGKILL" else ""
    return f"killed by {name}{hint}"
