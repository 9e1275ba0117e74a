"""The thread for user code other than tasks: signal receivers and log handlers."""

from __future__ import annotations

import contextvars
import threading
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from time import monotonic
from typing import Any

from django_dhara.run.announcements import Call, only_frees_memory
from django_dhara.run.connections import isolation
from django_dhara.run.host import stacks, stuck_handlers
from django_dhara.run.threads.executors import FailCallback, start_thread
from django_dhara.telemetry import log_lines

#: If one call takes this long, a new thread continues with the calls after it.
STUCK_SECONDS = 10.0
#: The worker stops if more calls than this are stuck, or if a log handler has been stuck for this long.
MAX_STUCK, MAX_BYPASS_SECONDS = 10, 600.0
#: How often a stopping worker checks how much time the receivers have left.
TICK_SECONDS = 0.05


class _WriteRecord(partial[Any]):
    """A call that writes one of the worker's own log records."""


@dataclass(eq=False, slots=True)
class _Caller:
    """The state of one thread that makes calls."""

    #: When the current call began.
    busy_since: float = inf
    #: Set when the thread must make no further calls.
    is_dismissed: bool = False
    bypass: stuck_handlers.Bypass | None = None


class SignalThread:
    """The thread that calls the receivers of signals and writes the control loop's log records.

    Receivers and log handlers belong to the project and may be slow, so they must not run on the control loop.
    """

    #: If more than this many calls are queued, the worker stops claiming tasks until the receivers catch up.
    FULL = 10_000

    def __init__(self, fail: FailCallback, *, reuse_connections: bool = False) -> None:
        self._fail, self._reuse_connections = fail, reuse_connections
        self._waiting: SimpleQueue[Call | None] = SimpleQueue()
        self._context = contextvars.copy_context()
        #: The replaced threads whose calls have not returned.
        self._stuck: dict[threading.Thread, _Caller] = {}
        self._start()

    def submit(self, call: Call) -> None:
        self._waiting.put(call)

    def submit_record(self, write: Call) -> None:
        """Like `submit()`, for a log record. It is written even if the receivers before it run out of time."""
        self._waiting.put(_WriteRecord(write))

    @property
    def waiting(self) -> int:
        return self._waiting.qsize()

    @property
    def is_full(self) -> bool:
        return self.waiting > self.FULL

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive() and not self._caller.is_dismissed

    def check(self) -> None:
        """Replace the thread if it is stuck, and stop the worker if that does not help."""
        self._heal()
        if len(self._stuck) > MAX_STUCK:
            self._fail(f"{len(self._stuck)} signal receivers or log handlers have not returned")
        for caller in self._stuck.values():
            if caller.bypass and monotonic() > caller.busy_since + MAX_BYPASS_SECONDS:
                self._fail(f"the log handler {type(caller.bypass.handler).__name__} has not returned")

    def close(self, timeout: float, seconds_left: Callable[[], float] = lambda: inf) -> None:
        """Wait up to `timeout` seconds for all submitted calls to finish, and log how many have not.

        Args:
            seconds_left: can end the wait sooner, as after a second stop signal.
        """
        self._waiting.put(None)
        deadline = monotonic() + timeout
        while (thread := self._next_to_wait_for(timeout)) and monotonic() < deadline and seconds_left() > 0:
            thread.join(TICK_SECONDS)
            self._heal()
        self._caller.is_dismissed = True
        if self._caller.busy_since < inf:
            self._abandon()
        self._drop_remaining_calls()

    def _next_to_wait_for(self, timeout: float) -> threading.Thread | None:
        """A replaced thread may only be slow, so its receiver gets `timeout` seconds in total too."""
        cutoff = monotonic() - timeout
        slow = [thread for thread, caller in self._stuck.items() if not caller.bypass and caller.busy_since > cutoff]
        return next((thread for thread in (self._thread, *slow) if thread.is_alive()), None)

    def _drop_remaining_calls(self) -> None:
        calls = [call for call in self._take_all() if not only_frees_memory(call)]
        self._waiting.put(None)  # the thread may be waiting for the one that was just taken
        records: list[Call] = [call for call in calls if isinstance(call, _WriteRecord)]
        count = len(calls) - len(records) + len(self._stuck)
        for caller in self._stuck.values():
            if caller.bypass:
                caller.bypass.handler.createLock()  # `logging.shutdown()` would wait for the old one
                records.append(caller.bypass.log_count)

        def write_records() -> None:
            while records:
                self._call(records[0])
                del records[0]

        if records:
            stuck_handlers.call_briefly(write_records)
        if count := count + len(records):
            stuck_handlers.log_before_exit(log_lines.RECEIVERS_DROPPED, count=count)

    def _take_all(self) -> Iterator[Call]:
        with suppress(Empty):
            while True:
                if call := self._waiting.get_nowait():
                    yield call

    def _heal(self) -> None:
        for thread in [thread for thread in self._stuck if not thread.is_alive()]:
            if bypass := self._stuck.pop(thread).bypass:
                bypass.remove()
                self.submit_record(bypass.log_count)
        if monotonic() > self._caller.busy_since + STUCK_SECONDS and self.is_alive:
            self._abandon()
            self._start(partial(_log_stuck_call, self._thread, self._caller))

    def _abandon(self) -> None:
        self._caller.is_dismissed = True
        if handler := stuck_handlers.handler_of(self._thread):
            self._caller.bypass = stuck_handlers.Bypass(handler)
        self._stuck[self._thread] = self._caller

    def _start(self, first_call: Call | None = None) -> None:
        self._caller = _Caller()
        self._thread = start_thread("dhara-signals", partial(self._serve, self._caller, first_call), self._on_crash)

    def _on_crash(self, reason: str) -> None:
        self._caller.is_dismissed = True  # so that the record about the crash is not queued for this thread
        self._fail(reason)

    def _serve(self, caller: _Caller, call: Call | None) -> None:
        context = isolation.make_thread_context(self._context)
        while not caller.is_dismissed and (call := call or self._waiting.get()):
            caller.busy_since = monotonic()
            context.copy().run(self._call, call)
            if self._waiting.empty() or self._reuse_connections:  # `before_run` would close what is not kept
                self._call(lambda: isolation.after_run("a signal receiver", reuse=self._reuse_connections))
            call, caller.busy_since = None, inf
        if caller.bypass:  # the worker may have ended, in a process that goes on
            caller.bypass.remove()
        isolation.close_all()

    def _call(self, call: Call) -> None:
        try:
            isolation.before_run()
            call()
        except BaseException:
            with suppress(BaseException):  # logging may fail too, if the original error came from a broken log handler
                log_lines.ANNOUNCEMENT_FAILED.log_throttled("", exc_info=True)


def _log_stuck_call(thread: threading.Thread, caller: _Caller) -> None:
    culprit = f"The log handler {type(caller.bypass.handler).__name__}" if caller.bypass else "A signal receiver"
    log_lines.RECEIVER_STUCK.log(culprit=culprit, seconds=STUCK_SECONDS, stack=stacks.summarize(thread))
