"""Wakes the control loop: when a run ends, an OS signal arrives, or the database sends a notification."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from math import inf
from selectors import EVENT_READ, DefaultSelector
from time import monotonic
from typing import Any

from django_dhara.worker.control.stop_signals import StopSignals
from django_dhara.worker.lease import lease_backup_process

#: Two due times. With `NOW`, the loop goes on without even looking at its pipe.
NOW, NEVER = -inf, inf


class Waker:
    """Lets the control loop sleep until a byte arrives on an internal pipe, or a notification on the LISTEN socket."""

    def __init__(self) -> None:
        #: The read end of the pipe.
        self.reader, self._writer = os.pipe()
        #: Whether each OS signal writes a byte to the pipe.
        self.handles_signals = False
        os.set_blocking(self.reader, False)
        os.set_blocking(self._writer, False)
        self._selector = DefaultSelector()
        self._selector.register(self.reader, EVENT_READ)
        self.is_asleep = False

    def wake(self) -> None:
        """Wake the loop, from any thread. This does nothing if the loop is already awake or has already been woken."""
        if self.is_asleep:
            self.is_asleep = False
            try:
                os.write(self._writer, b"!")
            except BlockingIOError:
                return  # if the pipe is full, the loop will wake up anyway

    def sleep_until(self, due_at: Callable[[], float], socket: int | None = None) -> None:
        """Sleep until the monotonic time that `due_at` returns, at the latest.

        The loop is marked as asleep before that call, so new work cannot be missed: either `due_at` sees it, or it
        wakes the loop.
        """
        self.is_asleep = True
        try:
            if (when := due_at()) > NOW:
                self._select(max(when - monotonic(), 0), socket)
        finally:
            self.is_asleep = False

    def _select(self, seconds: float, socket: int | None) -> None:
        if socket is not None:
            self._selector.register(socket, EVENT_READ)
        try:
            for key, _ in self._selector.select(seconds):
                if key.fd == self.reader:
                    self._drain_pipe()
        finally:
            if socket is not None:
                self._selector.unregister(socket)

    def _drain_pipe(self) -> None:
        with suppress(BlockingIOError):
            while os.read(self.reader, 4096):
                pass

    @contextmanager
    def on_signals(self, handler: Callable[[], Any], stop_signals: StopSignals | None = None) -> Iterator[None]:
        """Call `handler` for each distinct SIGTERM or SIGINT.

        Python only allows signal handlers to be installed on the main thread, so on other threads this does nothing.
        """
        if threading.current_thread() is not threading.main_thread():
            yield
            return

        handle = (stop_signals or StopSignals()).handler(handler)
        # The lease backup process sends a signal to check that the worker is alive. Once a handler is installed, even
        # one that does nothing, Python writes a byte to the pipe for each signal, and that byte is the response.
        handlers = {signal.SIGTERM: handle, signal.SIGINT: handle, lease_backup_process.SIGNAL: lambda *_: None}
        previous_handlers = {number: signal.signal(number, handler) for number, handler in handlers.items()}
        # Python retries select() after a signal, so each signal must also write a byte to the pipe to wake the loop.
        wakeup_fd = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        self.handles_signals = True
        try:
            yield
        finally:
            self.handles_signals = False
            signal.set_wakeup_fd(wakeup_fd)
            for number, previous_handler in previous_handlers.items():
                signal.signal(number, previous_handler)

    def close(self) -> None:
        """Close the pipe.

        Call this only after the `on_signals` block has exited. Otherwise a signal could write to an unrelated file that
        has reused the descriptor.
        """
        self._selector.close()
        os.close(self.reader)
        os.close(self._writer)
