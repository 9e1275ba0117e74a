"""The thread for user code other than tasks: signal receivers and log handlers."""

from __future__ import annotations

import contextvars
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import Any

from django_dhara.run import isolation
from django_dhara.run.executors import FailCallback, start_thread
from django_dhara.telemetry import log_lines


class SignalThread:
    """The thread that calls the receivers of signals and writes the control loop's log records.

    Receivers and log handlers belong to the project and may be slow, so they must not run on the control loop.
    """

    #: If more than this many calls are queued, the worker stops claiming tasks until the receivers catch up.
    FULL = 10_000

    def __init__(self, fail: FailCallback, *, reuse_connections: bool = False) -> None:
        self._reuse_connections = reuse_connections
        self._waiting: SimpleQueue[Callable[[], Any] | None] = SimpleQueue()
        self._context = contextvars.copy_context()
        self._thread = start_thread("dhara-signals", self._serve, fail)

    def submit(self, call: Callable[[], Any]) -> None:
        self._waiting.put(call)

    @property
    def waiting(self) -> int:
        return self._waiting.qsize()

    @property
    def is_full(self) -> bool:
        return self.waiting > self.FULL

    @property
    def is_alive(self) -> bool:
        return self._thread.is_alive()

    def close(self, timeout: float) -> None:
        """Wait up to `timeout` seconds for all submitted calls to finish."""
        self._waiting.put(None)
        self._thread.join(timeout)

    def _serve(self) -> None:
        context = isolation.make_thread_context(self._context)
        while (call := self._waiting.get()) is not None:
            context.copy().run(self._call, call)
            if self._waiting.empty() or self._reuse_connections:  # `before_run` would close what is not kept
                self._call(lambda: isolation.after_run("a signal receiver", reuse=self._reuse_connections))
        isolation.close_all()

    def _call(self, call: Callable[[], Any]) -> None:
        try:
            isolation.before_run()
            call()
        except BaseException:
            with suppress(BaseException):  # logging may fail too, if the original error came from a broken log handler
                log_lines.ANNOUNCEMENT_FAILED.log_throttled("", exc_info=True)
