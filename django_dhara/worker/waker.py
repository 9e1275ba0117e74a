"""Wakes the control loop: when a run ends, an OS signal arrives, or the database sends a notification."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from selectors import EVENT_READ, DefaultSelector
from types import FrameType
from typing import Any

from django_dhara.worker import lease_backup_process


class Waker:
    """Waits on a pipe to this process and, if there is one, on the socket of the listening session."""

    def __init__(self) -> None:
        #: The read end of the pipe.
        self.reader, self._writer = os.pipe()
        #: Whether each OS signal writes a byte to the pipe.
        self.hears_signals = False
        os.set_blocking(self.reader, False)
        os.set_blocking(self._writer, False)
        self._selector = DefaultSelector()
        self._selector.register(self.reader, EVENT_READ)
        self.is_asleep = False

    def ring(self) -> None:
        """Wake the loop, from any thread. It costs nothing while the loop is awake or has been woken already."""
        if self.is_asleep:
            self.is_asleep = False
            try:
                os.write(self._writer, b"!")
            except BlockingIOError:
                return  # a full pipe wakes the loop as well

    def wait(self, seconds: float, socket: int | None, anything: Callable[[], bool]) -> None:
        """Sleep for at most `seconds`, unless `anything` returns True.

        `anything` is called after the loop is marked as asleep. So either it sees a change, or the change wakes the
        loop.
        """
        self.is_asleep = True
        try:
            if not anything():
                self._select(seconds, socket)
        finally:
            self.is_asleep = False

    def _select(self, seconds: float, socket: int | None) -> None:
        if socket is not None:
            self._selector.register(socket, EVENT_READ)
        try:
            for key, _ in self._selector.select(max(seconds, 0)):
                if key.fd == self.reader:
                    self._drain_pipe()
        finally:
            if socket is not None:
                self._selector.unregister(socket)

    def _drain_pipe(self) -> None:
        try:
            while os.read(self.reader, 4096):
                pass
        except BlockingIOError:
            return

    @contextmanager
    def on_signals(self, handler: Callable[[], Any]) -> Iterator[None]:
        """Call `handler` on SIGTERM and SIGINT. Python allows that on the main thread only; on others this does
        nothing."""
        if threading.current_thread() is not threading.main_thread():
            yield
            return

        def handle(number: int, frame: FrameType | None) -> None:
            handler()

        def ignore(number: int, frame: FrameType | None) -> None:
            """The lease backup process checks whether this one is alive. The byte that Python writes to the pipe is the
            answer."""

        handlers = {signal.SIGTERM: handle, signal.SIGINT: handle, lease_backup_process.SIGNAL: ignore}
        before = {number: signal.signal(number, handler) for number, handler in handlers.items()}
        # Python resumes an interrupted select(). The byte that is written to this descriptor ends it.
        wakeup_fd = signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)
        self.hears_signals = True
        try:
            yield
        finally:
            self.hears_signals = False
            signal.set_wakeup_fd(wakeup_fd)
            for number, old in before.items():
                signal.signal(number, old)

    def close(self) -> None:
        """Close the pipe. Call it after `on_signals` has ended: otherwise a signal could write to another file that has
        reused the descriptor."""
        self._selector.close()
        os.close(self.reader)
        os.close(self._writer)
