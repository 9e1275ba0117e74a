"""The parent's side of a child process: start it, send it one run at a time, and kill it.

`child_main.py` is the other side.

Messages are pickled, which is safe between a process and its own child. Exceptions are sent as text, because unpickling
an exception would run its class's code in the parent.
"""

from __future__ import annotations

import json
import os
import signal
import socket
import subprocess
import sys
import threading
from asyncio import CancelledError
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from pathlib import Path
from time import monotonic
from typing import Any

from django.conf import settings
from django.db import connections

from django_dhara import __version__
from django_dhara.errors import ChildDied, LeaseLost, UnknownFunction
from django_dhara.run import execution, stacks
from django_dhara.run.state import Run
from django_dhara.states import HandedBack, Outcome
from django_dhara.telemetry import counters

#: How often the parent checks whether the current run should be stopped.
TICK_SECONDS = 0.1
#: A function's stack is recorded this many seconds before its timeout.
STACK_BEFORE_TIMEOUT_SECONDS = 0.3
#: How long to wait for a process to exit after it has closed its connection.
EXIT_WAIT_SECONDS = 5.0
#: The parent gives up on a child that is not ready after this many seconds.
START_SECONDS = 120.0

#: The child's startup script. It takes the database names from the parent, because in tests they differ from the
#: settings.
_BOOT_SCRIPT = """
import json, sys
fd, sys.path[:], names = json.loads(sys.argv[1])
import django
from django.db import connections
for alias in names.keys() & connections.settings.keys():
    connections.settings[alias]["NAME"] = names[alias]
django.setup()
from django_dhara.management.console import setup_logging
from django_dhara.run.child_main import main
setup_logging()
main(fd)
"""


class ChildError(Exception):
    """Stands in for an exception raised by a function in a child process. The message is the original traceback."""


def _database_names() -> dict[str, Any]:
    return {alias: connections.settings[alias]["NAME"] for alias in connections}


class ChildProcess:
    """One child process.

    Args:
        folder: the child's working directory, or None to inherit it from this process.
    """

    def __init__(self, folder: str | None) -> None:
        parent_socket, child_socket = socket.socketpair()
        with parent_socket, child_socket:
            for sock in (parent_socket, child_socket):
                sock.setblocking(True)  # a function may have called socket.setdefaulttimeout()
            child_socket.set_inheritable(True)
            self._process = subprocess.Popen(  # noqa: S603 - our own interpreter
                [
                    sys.executable,
                    *[f"-W{option}" for option in sys.warnoptions],
                    "-c",
                    _BOOT_SCRIPT,
                    json.dumps([child_socket.fileno(), [*map(str, sys.path)], _database_names()], default=str),
                ],
                env=os.environ | {"DJANGO_SETTINGS_MODULE": settings.SETTINGS_MODULE},
                pass_fds=[child_socket.fileno()],
                stdin=subprocess.DEVNULL,
                cwd=folder if folder and Path(folder).is_dir() else None,
                start_new_session=True,  # Ctrl-C in a terminal must reach only the worker
            )
            self._connection: Connection[Any, Any] = Connection(parent_socket.detach())
        #: The number of runs that were sent to this child.
        self.tasks = 0
        self._run: Run | None = None
        self._lock = threading.Lock()
        #: The callbacks that are waiting for the child's stack. Requests that have been sent are keyed by their number.
        self._stack_requests: list[stacks.AnswerCallback] = []
        self._sent_requests: dict[int, stacks.AnswerCallback] = {}
        self._request_number = 0
        self._sent_state = (False, False, False)
        self._kill_at = float("inf")
        self._has_requested_stack = False

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def is_alive(self) -> bool:
        return self._process.poll() is None

    def wait_until_ready(self) -> str:
        """Wait until the child is ready, then return an empty string. If it fails to start, kill it and return the
        reason."""
        if self._wait_for_first_message() == ("ready", __version__):
            return ""
        if self.is_alive:
            self.end(0.0)
            return f"the child is not running django_dhara {__version__}. Restart this worker if the code has changed."
        return f"{describe_exit_code(self.end(0.0))}. See their output above."

    def _wait_for_first_message(self) -> Any:
        deadline = monotonic() + START_SECONDS
        try:
            while self.is_alive and monotonic() < deadline:
                if self._connection.poll(TICK_SECONDS):
                    return self._connection.recv()
        except (EOFError, OSError):
            self.end(TICK_SECONDS)
        return None

    def perform(self, run: Run) -> Outcome:
        """Run the function in the child process and return its outcome. A crash of the child also yields an outcome."""
        with self._lock:
            self._run = run
        self.tasks += 1
        self._sent_state, self._kill_at, self._has_requested_stack = (False, False, False), float("inf"), False
        has_started = False
        try:
            self._connection.send(("run", run.claim, run.worker, run.alias, run.options))
            while (message := self._next_message(run))[0] != "ended":
                # A stack message may be left over from the previous run.
                has_started = has_started or message[0] != "stack"
                self._on_message(run, *message)
            _, outcome, run.settled, unknown_function_message, enqueued = message
            counters.ENQUEUED.add_all(enqueued)
        except (EOFError, OSError):
            return self._dead_child_outcome(run) if has_started else HandedBack()
        except Exception as read_error:
            self.end(0.0)
            return execution.outcome_for_exception(
                run, ChildDied(f"could not read a message from the child process: {read_error!r:.200}")
            )
        finally:
            run.ended = monotonic()
            self._close_stack_requests()
        if unknown_function_message is not None:
            run.unknown, run.exception = True, UnknownFunction(unknown_function_message)
        error = getattr(outcome, "error", None)
        if error is not None:
            run.exception = ChildError(error.traceback or f"{error.class_path}: {error.message}")
        return outcome  # type: ignore[no-any-return]

    def _next_message(self, run: Run) -> Any:
        self._send_state(run)
        while not self._connection.poll(TICK_SECONDS):
            if not self.is_alive and not self._connection.poll(0):
                raise EOFError  # the child has exited, but a process that it forked may be keeping the connection open
            self._send_state(run)
        return self._connection.recv()

    def _send_state(self, run: Run) -> None:
        """Send changes of the run's state to the child. Kill the child if a canceled function does not stop in time."""
        state = (run.canceled or run.lost, run.stopping, run.at_risk)
        if state != self._sent_state:
            if state[0] and not self._sent_state[0]:
                self._kill_at = monotonic() + run.options.cancel_seconds
            self._sent_state = state
            self._connection.send(("state", *state))
        self._request_stack_near_timeout(run)
        self._send_stack_requests()
        if run.abandoned or monotonic() > self._kill_at:
            self.kill(run)

    def _request_stack_near_timeout(self, run: Run) -> None:
        """Request the function's stack shortly before its timeout.

        The child is killed at the timeout, after which it can no longer report where the function was stuck.
        """
        if not self._has_requested_stack and (run.seconds or 0.0) > run.timeout - STACK_BEFORE_TIMEOUT_SECONDS:
            self._has_requested_stack = True
            self._stack_requests.append(partial(_save_stack, run))

    def _on_message(self, run: Run, kind: str, *values: Any) -> None:
        if kind == "progress":
            run.reporter.progress(run, *values)
        elif kind == "stack":
            number, text = values
            if callback := self._sent_requests.pop(number, None):
                callback({"where": f"child process {self._process.pid}", "stack": text})
        elif kind == "checkpoint":
            number, text = values
            try:
                run.reporter.checkpoint(run, text)
            except LeaseLost:
                self._connection.send(("answer", number, False))
            else:
                self._connection.send(("answer", number, True))

    def _dead_child_outcome(self, run: Run) -> Outcome:
        """Return the outcome of a run whose child process has died.

        An atomic function may have settled its task before the child died. The worker detects that case when it tries
        to write this outcome.
        """
        code = self.end(EXIT_WAIT_SECONDS)
        if run.canceled or run.abandoned or run.lost:
            return execution.outcome_for_exception(run, CancelledError())
        return execution.outcome_for_exception(
            run, ChildDied(f"the child process exited while running the task: {describe_exit_code(code)}")
        )

    def request_stack(self, run: Run, tell: stacks.AnswerCallback) -> bool:
        """Request the child's stack if it is executing `run`, and return whether it is.

        The stack is passed to the `tell` callback. This method is safe to call from any thread, because the request is
        sent by the thread that serves the child.
        """
        with self._lock:
            is_executing = self._run is run
            if is_executing:
                self._stack_requests.append(tell)
        return is_executing

    def _send_stack_requests(self) -> None:
        while self._stack_requests:
            self._request_number += 1
            self._sent_requests[self._request_number] = self._stack_requests.pop()
            self._connection.send(("stack", self._request_number))

    def _close_stack_requests(self) -> None:
        """Respond to all pending stack requests, reporting that the run has ended."""
        with self._lock:
            self._run = None
            callbacks = [*self._stack_requests, *self._sent_requests.values()]
            self._stack_requests, self._sent_requests = [], {}
        for callback in callbacks:
            callback(stacks.ENDED)

    def kill(self, run: Run) -> None:
        """Kill the child and its subprocesses if it is executing `run`. Safe to call from any thread."""
        with self._lock:
            if self._run is run:
                self._kill()

    def close(self) -> None:
        """Close the connection, which makes an idle child exit. A busy child is killed."""
        with self._lock:
            if self._run is not None:
                self._kill()
            self._connection.close()

    def end(self, seconds: float) -> int:
        """Wait for the process to exit and return its exit code. Kill it if that takes longer than `seconds`."""
        try:
            return self._process.wait(seconds)
        except subprocess.TimeoutExpired:
            self._kill()
            return self._process.wait()

    def _kill(self) -> None:
        """Kill the child's process group.

        The child has its own session, so the group contains every process that its functions have started, except for
        daemons that have left the group.
        """
        if self.is_alive:
            with suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    # Old names, kept for backward compatibility.
    lives, problem, ask = is_alive, wait_until_ready, request_stack


def _save_stack(run: Run, response: dict[str, str]) -> None:
    run.seen = response.get("stack", "")


def describe_exit_code(code: int) -> str:
    """Return a human-readable description of a subprocess's exit code."""
    if code >= 0:
        return f"exit code {code}"
    try:
        name = signal.Signals(-code).name
    except ValueError:
        name = f"signal {-code}"
    hint = " (manually, or by the kernel because memory ran out)" if name == "SIGKILL" else ""
    return f"killed by {name}{hint}"
