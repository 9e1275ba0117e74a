"""Tells a second stop signal from a repeat of the first.

Wrappers such as `uv run` and `timeout` pass signals on. A signal to the whole process group therefore arrives twice.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from math import inf
from time import monotonic

#: A signal that follows another within this many seconds is the same signal.
REPEAT_SECONDS = 1.0
#: The same for Ctrl-C at a terminal. A wrapper is faster than this, and a person who presses the keys twice is slower.
KEY_REPEAT_SECONDS = 0.1


class StopSignals:
    """The SIGTERMs and SIGINTs of one process."""

    def __init__(self) -> None:
        self._last_at = -inf

    def install(self, callback: Callable[[], object]) -> None:
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, self.handler(callback))

    def handler(self, callback: Callable[[], object]) -> Callable[[int, object], None]:
        """Return a signal handler that calls `callback` once for each distinct signal."""

        def handle(number: int, frame: object) -> None:
            is_key = number == signal.SIGINT and any(map(os.isatty, (0, 1, 2)))
            now = monotonic()
            if now - self._last_at >= (KEY_REPEAT_SECONDS if is_key else REPEAT_SECONDS):
                self._last_at = now
                callback()

        return handle
