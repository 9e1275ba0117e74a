"""The code that runs in a child process. A child runs one function at a time, and can be killed if it gets stuck.

The child is a new interpreter or a fork of the preloaded process; either way, "parent" means the worker. The child gets
one end of a socket pair, over which both sides send tuples. The parent sends batches of runs (see `child_gate.py`) and
changes to the current run's state; the child sends outcomes, and the reports of `child_reporter.py`. A listener thread
passes cancellations on to the function, and exits the process when the parent has exited.
"""

from __future__ import annotations

import asyncio
import contextvars
import ctypes
import locale
import os
import pickle
import random
import signal
import sys
import threading
from asyncio import CancelledError
from collections import deque
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing.connection import Connection
from queue import SimpleQueue
from time import monotonic, sleep
from traceback import print_exc
from typing import Any, NoReturn
from uuid import UUID

from django_dhara import __version__, signals
from django_dhara.compat import task_backends
from django_dhara.conf import Options
from django_dhara.database import failover, spare_connections
from django_dhara.logs import capture
from django_dhara.run import cutoff, execution, interrupts
from django_dhara.run.connections import isolation
from django_dhara.run.connections.lost_writes import outcome_after_rollback
from django_dhara.run.host import forks, hangup, output, stacks
from django_dhara.run.processes import child_gate, fork_safety
from django_dhara.run.processes.child_gate import PROTOCOL
from django_dhara.run.processes.child_process import build_report
from django_dhara.run.processes.child_reporter import ChildReporter
from django_dhara.run.processes.shared_child_main import SharedRuns
from django_dhara.run.state import Run
from django_dhara.run.stops import Place
from django_dhara.run.threads.async_executor import call_coroutine
from django_dhara.states import HandedBack, Outcome
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines

#: Once its connection is closed, an idle child has this long for the receivers of `child_stopping`, and then to exit.
STOP_SECONDS, EXIT_GRACE_SECONDS = 10.0, 1.0
#: If it has not exited by then, it has this much longer to flush its files.
FLUSH_SECONDS = 1.5
#: The parent is woken before this many bytes of messages are unread, so that sending never waits for a sleeping parent.
MAX_UNREAD_BYTES = 7000
_PR_SET_PDEATHSIG = 1


def _process_state() -> tuple[str, str]:
    """Return the locale and the working directory. If a function changed them, later runs would be affected."""
    try:
        return locale.setlocale(locale.LC_ALL), os.getcwd()  # noqa: PTH109 - faster than Path.cwd()
    except OSError:  # the directory was deleted
        return locale.setlocale(locale.LC_ALL), ""


def main(socket: int, gate: int, modules: Iterable[str] = ()) -> None:
    """The entry point of a child process. Django has already been set up.

    Args:
        socket, gate: the inherited file descriptors.
        modules: the modules that the worker's system checks have imported, and that may connect signal receivers.
    """
    load_project(modules)
    random.seed()  # if a module has set a seed, all children would draw the same numbers
    isolation.watch_connections()
    capture.install()
    signals.send_signal(signals.child_started, None)
    isolation.remember_decimal_context()
    isolation.close_all()  # tasks must not reuse connections that apps opened during setup
    for descriptor in socket, gate:
        os.set_inheritable(descriptor, False)  # subprocesses started by tasks must not inherit it
    child = Child(Connection(socket), gate)
    child.serve()
    spare_connections.close_all()
    signals.send_signal(signals.child_stopping, None)
    output.log_losses()
    child.has_stopped.set()


def load_project(modules: Iterable[str]) -> None:
    """Do the part of a child's start that the preloaded process can do in advance. It is safe to repeat."""
    # Ignore signals sent to the whole process group, because the parent decides when the child stops.
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, lambda *_: None)
    hangup.handle_signals()
    output.protect()
    forks.watch_pools()
    registry.discover()
    for name in modules:
        try:
            import_module(name)
        except Exception:  # the code may have changed since the worker imported it, and most tasks do not need it
            print_exc()


def exit_with_parent() -> None:
    """Have the kernel kill this child when its parent exits, which works even if the child is stuck in C code.

    This is only available on Linux. On other systems the listener thread exits the process. A fork does not call
    this, since it may outlive the preloaded process. The worker's `Lifeline` kills it.
    """
    if sys.platform == "linux":
        parent = os.getppid()
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL)
        if os.getppid() != parent:
            os._exit(1)


def _exit_with_programs() -> NoReturn:
    """Kill this child's process group. If the parent has died, its `Lifeline` does that too, but only on Linux."""
    with suppress(OSError):
        os.killpg(os.getpid(), signal.SIGKILL)
    os._exit(1)


def _flush_files_when(event: threading.Event) -> None:
    event.wait()
    fork_safety.flush_files(including_new=True)


class Child(ChildReporter):
    """Runs functions in the child process, and exchanges messages with the parent."""

    def __init__(self, connection: Connection[Any, Any], gate: int) -> None:
        super().__init__()
        self._connection, self._gate = connection, gate
        #: How many more bytes may be sent before the parent has to be woken. None if it is reading messages already.
        self._quiet_bytes: int | None = None
        self._options: Options | None = None
        self._pid, self._main_thread = os.getpid(), threading.main_thread().ident
        #: Set when the receivers of `child_stopping` have returned.
        self.has_stopped = threading.Event()
        self._send_lock = threading.Lock()
        #: The thread that holds `_send_lock`.
        self._sender: int | None = None
        self._commands: SimpleQueue[tuple[Any, ...] | None] = SimpleQueue()
        #: The run that is currently executing.
        self._current: Run | None = None
        self._canceler = interrupts.Canceler(lambda run: run is self._current)
        #: The asyncio task of the run, if its function is `async def`.
        self._coroutine: asyncio.Task[Any] | None = None
        self._coroutine_context: contextvars.Context | None = None
        #: True while the main thread sends a message. An exception at that point would corrupt all later messages.
        self._main_thread_sends = False
        #: The latest run state received from the parent. It may arrive while the function is still being imported.
        self._run_state: tuple[Any, ...] = ()
        self._context = isolation.make_thread_context(contextvars.copy_context())
        self._process_state = _process_state()
        #: An event loop that the project has started during its setup is meant to stay.
        self._keeps_loop = asyncio._get_running_loop() is not None  # noqa: SLF001
        self._shared = SharedRuns(self)

    def serve(self) -> None:
        """Run functions until the parent closes the connection."""
        self._reset_signal_handlers()
        threading.Thread(target=self._listen, name="dhara-parent", daemon=True).start()
        self.send("ready", __version__, PROTOCOL)
        while (arguments := isolation.wait_for_work(self._commands)) is not None:
            self._run_batch(*arguments)

    def _run_batch(
        self,
        claims: list[tuple[Any, ...]],
        worker: UUID,
        alias: str,
        options: Options | None,
        start_until: float,
        lease_ends: float,
    ) -> None:
        """Run the tasks in order, until the parent takes the rest back or the monotonic time `start_until` has passed.

        The token for the next run is taken before an outcome is sent. Otherwise, the parent might already have sent
        another batch, and the token would belong to that batch. Sending blocks while the parent is frozen, so a run
        with a token must still check its lease.
        """
        self._options = options = options or self._options
        assert options is not None
        backend = type(task_backends[alias])
        self._quiet_bytes = MAX_UNREAD_BYTES if len(claims) > 1 else None
        output.check()
        has_token = child_gate.take_token(self._gate)
        runs = deque([self.create_run(claim, worker, backend, alias, options, lease_ends) for claim in claims])
        # Decoding all arguments at once is three times as fast as decoding between runs.
        for run in runs if len(runs) > 1 else ():
            with suppress(Exception):  # the run decodes them again, and fails
                if (task := registry.known(run.claim.function)) and execution.decode(run) is None:
                    run.task = task
        while has_token:
            run = runs.popleft()
            report = self._context.copy().run(self._run, run)
            self._exit_if_forked()
            output.flush()
            if run.has_left_loop:
                self.send("unusable")
            may_go_on = bool(runs) and monotonic() < start_until and not run.has_left_loop
            has_token = may_go_on and child_gate.take_token(self._gate)
            self.send("ended", *report, has_token, is_urgent=not has_token)

    def _reset_signal_handlers(self) -> None:
        """Functions run on the main thread, so they can change signal handlers and timers without restoring them."""
        for timer in (signal.ITIMER_REAL, signal.ITIMER_VIRTUAL, signal.ITIMER_PROF):
            signal.setitimer(timer, 0)
        signal.signal(signal.SIGINT, lambda *_: None)
        signal.signal(signal.SIGTERM, self._on_stop)

    def _restore_process_state(self) -> None:
        """Restore the locale and the working directory if the run has changed them.

        This is only possible in a child process. On threads, it would affect other functions that are running at the
        same time.
        """
        if _process_state() != self._process_state:
            locale_name, directory = self._process_state
            with suppress(locale.Error, OSError):
                locale.setlocale(locale.LC_ALL, locale_name)
                os.chdir(directory)

    def _run(self, run: Run) -> tuple[Any, ...]:
        has_lease, is_decoded = monotonic() <= run.lease_ends, run.task is not None
        run.outcome = execution.run_task(run, self._call, is_decoded=is_decoded) if has_lease else HandedBack()
        self._reset_signal_handlers()
        return build_report(run)

    def _call(self, run: Run) -> Outcome:
        isolation.begin(run)
        isolation.before_run()
        outcome = self._call_stoppable(run)
        run.has_left_loop = not self._keeps_loop and isolation.leave_event_loop(run.claim.function)
        if databases := isolation.after_run(run.claim.function, reuse=run.options.reuse_connections):
            outcome = outcome_after_rollback(run, outcome, databases)
        self._restore_process_state()
        return outcome

    def _call_stoppable(self, run: Run) -> Outcome:
        """Call the function. While it runs, the parent can interrupt it."""
        run.started, run.thread = monotonic(), threading.get_ident()
        try:
            self._current = run
            if self._run_state:
                self.apply_state(run, Place.CHILD, self._cancel, *self._run_state)
            return self._run_event_loop(run) if run.is_async else execution.execute(run)
        except BaseException as error:
            return execution.outcome_for_exception(run, error)
        finally:
            self._current = self._coroutine = self._coroutine_context = None

    def _run_event_loop(self, run: Run) -> Outcome:
        self._coroutine_context = contextvars.copy_context()
        with asyncio.Runner() as runner:
            return runner.run(self._call_coroutine(run), context=self._coroutine_context)

    async def _call_coroutine(self, run: Run) -> Outcome:
        self._coroutine = asyncio.current_task()
        if run.canceled or run.abandoned:
            raise CancelledError
        return await call_coroutine(run)

    # --------------------------------------------------------------------------------------------- the connection

    def _exit_if_forked(self) -> None:
        if os.getpid() != self._pid:
            os._exit(1)  # this process was forked by a function; the original process reports the outcome

    @property
    def is_sending(self) -> bool:
        return self._sender == threading.get_ident()

    def send(self, *message: Any, is_urgent: bool = True) -> None:
        self._exit_if_forked()
        thread = threading.get_ident()
        if is_main := thread == self._main_thread:
            self._main_thread_sends = True
        try:
            with self._send_lock:
                self._sender = thread
                try:
                    self._write(pickle.dumps(message), is_urgent)
                finally:
                    self._sender = None
        except OSError:
            _exit_with_programs()
        if is_main:
            self._main_thread_sends = False
            self._canceler.raise_if_canceled()

    def _write(self, data: bytes, is_urgent: bool) -> None:
        if self._quiet_bytes is not None:
            self._quiet_bytes -= len(data)
            if is_urgent or self._quiet_bytes < 0:
                self._quiet_bytes = None
                child_gate.wake_worker(self._gate)  # before the write, which blocks if the message is large
        rest = memoryview(len(data).to_bytes(4) + data)
        while rest:
            rest = rest[os.write(self._connection.fileno(), rest) :]

    def _listen(self) -> None:
        try:
            while True:
                self._dispatch_message(*self._connection.recv())
        except BaseException:
            self._exit()

    def _dispatch_message(self, kind: str, *values: Any) -> None:
        if kind == "run":
            self._run_state = ()
            self._commands.put(tuple(values))
        elif kind == "share":
            self._shared.start(*values)
        elif kind == "answer":
            self.on_answer(*values)
        elif kind == "primaries":
            for alias, primary in values[0].items():
                failover.follow(alias, primary)
        elif self._shared.is_used:
            self._shared.on_message(kind, *values)
        else:
            self._on_run_message(kind, *values)

    def _on_run_message(self, kind: str, key: tuple[UUID, int], *values: Any) -> None:
        if kind == "stack":
            stacks.request_stack(partial(self.send, "stack", key), self._format_current_stack)
            return
        self._run_state = values
        if (run := self._current) is not None:
            self.apply_state(run, Place.CHILD, self._cancel, *values)

    def _cancel(self, run: Run) -> None:
        if not run.is_async:
            self._canceler.cancel(run)
        elif (coroutine := self._coroutine) is not None:  # before it has started, it checks the run itself
            with suppress(RuntimeError):  # the event loop has just been closed
                coroutine.get_loop().call_soon_threadsafe(self._cancel_coroutine, run, coroutine)

    def _cancel_coroutine(self, run: Run, coroutine: asyncio.Task[Any]) -> None:
        cutoff.allow_cleanup_queries(run, self._coroutine_context)
        coroutine.cancel()

    def _format_current_stack(self) -> str:
        coroutine = self._coroutine
        if coroutine is not None and asyncio.current_task(coroutine.get_loop()) is not coroutine:
            return stacks.format_frames(stacks.coroutine_frames(coroutine.get_coro()))
        return stacks.format_frames(stacks.thread_frames(self._main_thread))

    def _on_stop(self, signum: int, frame: Any) -> None:
        """Handle SIGTERM. Python calls this on the main thread, between two bytecode instructions."""
        if not self._main_thread_sends:
            self._canceler.on_signal(frame)

    def _exit(self) -> NoReturn:
        """Exit the process, because the parent has exited or has closed the connection."""
        if self._current is not None or self._shared.runs:
            _exit_with_programs()
        # A flush can block, so it needs a thread. That must start now, since an exiting interpreter starts no threads.
        is_late = threading.Event()
        flusher = threading.Thread(target=_flush_files_when, args=[is_late], name="dhara-flush", daemon=True)
        with suppress(RuntimeError):  # the child must exit even if it has run out of threads
            flusher.start()
        self._commands.put(None)
        if self.has_stopped.wait(STOP_SECONDS):
            sleep(EXIT_GRACE_SECONDS)
        else:
            log_lines.CHILD_STOP_CUT_OFF.log(child=self._pid, seconds=STOP_SECONDS)
        is_late.set()
        if flusher.is_alive():
            flusher.join(FLUSH_SECONDS)
        forks.exit_process(1)
