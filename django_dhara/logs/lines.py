"""Holds the lines of one run in memory. If there are too many, the first and the last ones are kept."""

from __future__ import annotations

import json
import threading
from collections import deque
from typing import NamedTuple

from django_dhara.telemetry.task_log import Line

#: The bytes that a line counts for in addition to its text: its number, its time and its punctuation.
_LINE_OVERHEAD = 40


class Snapshot(NamedTuple):
    """A log in the form in which it is stored."""

    #: A JSON list. Each item is a list of a line's number, which starts at 1, followed by the fields of `Line`.
    lines: str
    #: The number of lines that the run has written, including those that were left out.
    total: int


class LogBuffer:
    """Keeps up to `max_bytes` of lines: a third from the start, and the rest from the end. It is thread-safe."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._first: list[tuple[int, Line, int]] = []
        self._last: deque[tuple[int, Line, int]] = deque()
        # The lock is reentrant, because a signal handler or a finalizer may log while the lock is held.
        self._lock = threading.RLock()
        self.total = self.size = 0

    def add(self, line: Line) -> None:
        size = len(line.message.encode()) + len(line.level) + len(line.logger) + _LINE_OVERHEAD
        with self._lock:
            self.total += 1
            self.size += size
            is_at_start = not self._last and self.size <= self._max_bytes // 3
            (self._first if is_at_start else self._last).append((self.total, line, size))
            while self.size > self._max_bytes and len(self._last) > 1:
                self.size -= self._last.popleft()[2]

    def snapshot(self) -> Snapshot:
        with self._lock:
            entries, total = [*self._first, *self._last], self.total
        return Snapshot(json.dumps([(number, *line) for number, line, _ in entries], ensure_ascii=False), total)
