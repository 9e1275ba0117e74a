"""Collects the logs of a worker's runs, decides which of them to keep, and writes them from the control loop.

A log is written by its own statement, after the outcomes that are due. If that statement fails, only the log is
affected. Runs that log nothing never reach this module.
"""

from __future__ import annotations

import json
import threading
from collections import deque
from contextlib import suppress
from itertools import islice
from math import inf
from time import monotonic
from typing import Protocol
from uuid import UUID
from weakref import WeakSet

import psycopg

from django_dhara.database.session import Busy
from django_dhara.database.sql import UNSTORABLE_ERRORS, Execute
from django_dhara.lifecycle.current import CurrentRun
from django_dhara.logs import store
from django_dhara.logs.warning_store import WarningWriter
from django_dhara.states import Completed, HandedBack, Snoozed
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_log import Line

#: How often to check for logs that are due, and how long to wait after a write has failed.
CHECK_SECONDS, RETRY_SECONDS = 0.1, 2.0
#: The time between two writes of a running function's log. Each write replaces the whole log, so the time grows with
#: the log's size, from the minimum for an empty log to the maximum for a full one.
MIN_LIVE_SECONDS, MAX_LIVE_SECONDS = 1.0, 3.0
#: The maximum time that a stopping worker spends on writing logs.
FINISH_SECONDS = 2.0
#: One statement writes about this many characters and logs of ended runs at most, so that it does not take long.
MAX_BATCH_SIZE, MAX_BATCH_RUNS = 500_000, 500
#: The logs of ended runs may take this many characters while they wait for the database. Then the oldest are dropped.
MAX_BACKLOG_SIZE = 16_000_000
#: The bytes that a line counts for in addition to its text: its number, its time and its punctuation.
_LINE_OVERHEAD = 40


class LoggedRun(CurrentRun, Protocol):
    """The values of a run that decide whether its log is kept, and whether the log is complete."""

    @property
    def abandoned(self) -> bool: ...
    @property
    def lost(self) -> bool: ...


class _OpenLog:
    """A running function's log of up to `max_bytes`: a third from the start, and the rest from the end. Thread-safe."""

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._first: list[tuple[int, Line, int]] = []
        self._last: deque[tuple[int, Line, int]] = deque()
        # The lock is reentrant, because a signal handler or a finalizer may log while the lock is held.
        self._lock = threading.RLock()
        self.total = self.size = 0
        #: How many lines have been written, and when the log may be written again.
        self.written, self.due_at = 0, 0.0

    def add(self, line: Line) -> None:
        size = len(line.message.encode()) + len(line.level) + len(line.logger) + _LINE_OVERHEAD
        with self._lock:
            self.total += 1
            self.size += size
            is_at_start = not self._last and self.size <= self._max_bytes // 3
            (self._first if is_at_start else self._last).append((self.total, line, size))
            while self.size > self._max_bytes and len(self._last) > 1:
                self.size -= self._last.popleft()[2]

    def snapshot(self) -> tuple[str, int]:
        """Return `Entry.lines` and `Entry.total`."""
        with self._lock:
            entries, total = [*self._first, *self._last], self.total
        return json.dumps([(number, *line) for number, line, _ in entries], ensure_ascii=False), total


class LogWriter:
    """The logs that have not been written completely. Any thread may call `add()`; the control loop does the rest."""

    def __init__(self) -> None:
        self._running: dict[LoggedRun, _OpenLog] = {}
        #: The runs whose logs are complete. A late line must not start a new log, which would replace the stored one.
        self._closed: WeakSet[LoggedRun] = WeakSet()
        self._ended: deque[store.Entry] = deque()
        self._backlog_size = 0
        self.warnings = WarningWriter()
        self._lock = threading.RLock()
        self._collect_at = self._write_at = 0.0

    def add(self, run: LoggedRun, line: Line) -> None:
        if (log := self._running.get(run)) is None:
            with self._lock:
                if run in self._closed:
                    return
                log = self._running.setdefault(run, _OpenLog(run.options.max_log_bytes))
        log.add(line)

    @property
    def due_at(self) -> float:
        return self._collect_at if self._running or self._ended or self.warnings.pending else inf

    def collect(self) -> None:
        """Queue or drop the logs of the runs that have ended. This needs no database."""
        if (now := monotonic()) < self.due_at:
            return
        self._collect_at = now + CHECK_SECONDS
        for run in list(self._running):
            if run.outcome is not None:
                self._close(run)

    def _close(self, run: LoggedRun) -> None:
        self._closed.add(run)
        log = self._running.pop(run)
        if log.written or _should_keep(run):
            self._ended.append(_to_entry(run, log, is_complete=True))
            self._backlog_size += len(self._ended[-1].lines)
        while self._backlog_size > MAX_BACKLOG_SIZE:
            self._forget_ended(1)
            log_lines.LOGS_DROPPED.log_throttled("backlog", reason="too many logs are waiting for the database")

    def _forget_ended(self, count: int) -> None:
        for _ in range(count):
            self._backlog_size -= len(self._ended.popleft().lines)

    def write(self, execute: Execute, worker: UUID) -> None:
        """Write one batch of the logs that are due. If the database is unavailable or busy, they are kept."""
        self.warnings.write(execute)
        if not (self._running or self._ended) or (now := monotonic()) < self._write_at:
            return
        self._write_at = now + RETRY_SECONDS
        is_full = self._write_batch(execute, worker, now)
        self._write_at = 0.0 if is_full else now + CHECK_SECONDS / 2

    def finish(self, execute: Execute, worker: UUID) -> None:
        """Write the remaining logs of a stopping worker, including those of the functions that it has interrupted."""
        self.warnings.finish(execute)
        for run in list(self._running):
            self._close(run)
        deadline = monotonic() + FINISH_SECONDS
        with suppress(Busy):
            while self._ended and monotonic() < deadline:
                self._write_batch(execute, worker, monotonic())
        if self._ended:
            log_lines.LOGS_DROPPED.log(reason="the worker is stopping, and the database is busy")

    def _write_batch(self, execute: Execute, worker: UUID, now: float) -> bool:
        """Write the logs of ended runs, followed by those of running functions. Return whether more may be due."""
        ended: list[store.Entry] = []
        live: dict[LoggedRun, store.Entry] = {}
        size = 0
        for entry in islice(self._ended, MAX_BATCH_RUNS):
            if size < MAX_BATCH_SIZE:
                ended.append(entry)
                size += len(entry.lines)
        for run in self._due_runs(now):
            if size < MAX_BATCH_SIZE:
                live[run] = _to_entry(run, self._running[run], is_complete=False)
                size += len(live[run].lines)
        if ended or live:
            _store(execute, worker, [*ended, *live.values()])
        self._forget_ended(len(ended))
        for run, entry in live.items():
            fullness = min(len(entry.lines) / run.options.max_log_bytes, 1.0)
            pause = MIN_LIVE_SECONDS + (MAX_LIVE_SECONDS - MIN_LIVE_SECONDS) * fullness
            self._running[run].written, self._running[run].due_at = entry.total, now + pause
        return size >= MAX_BATCH_SIZE or len(ended) == MAX_BATCH_RUNS

    def _due_runs(self, now: float) -> list[LoggedRun]:
        """Return the running functions whose logs are due, starting with the log that has waited the longest."""
        due_runs = [
            run
            for run, log in self._running.copy().items()
            if log.due_at <= now and log.total > log.written and _should_keep(run)
        ]
        return sorted(due_runs, key=lambda run: self._running[run].due_at)


def _should_keep(run: LoggedRun) -> bool:
    is_long = (run.seconds or 0.0) >= run.options.long_run_seconds
    return is_long or run.options.keep_logs == "always" or _has_failed(run)


def _has_failed(run: LoggedRun) -> bool:
    is_successful = run.outcome is None or isinstance(run.outcome, (Completed, Snoozed, HandedBack))
    return run.abandoned or run.lost or not is_successful


def _to_entry(run: LoggedRun, log: _OpenLog, *, is_complete: bool) -> store.Entry:
    claim = run.claim
    return store.Entry(
        claim.id, claim.lease, claim.attempt, claim.attempted_at, is_complete, _has_failed(run), *log.snapshot()
    )


def _store(execute: Execute, worker: UUID, entries: list[store.Entry]) -> None:
    """Write the entries, or drop them if a retry cannot help."""
    try:
        store.store(execute, worker, entries)
    except UNSTORABLE_ERRORS as error:
        if len(entries) == 1 or not isinstance(error, (psycopg.DataError, UnicodeError)):
            log_lines.LOGS_DROPPED.log_throttled(type(error).__name__, reason=_describe(error))
            return
        for half in (entries[: len(entries) // 2], entries[len(entries) // 2 :]):
            _store(execute, worker, half)


def _describe(error: Exception) -> str:
    """Describe an error without its details, which may quote the log."""
    return (isinstance(error, psycopg.Error) and error.diag.message_primary) or type(error).__name__
