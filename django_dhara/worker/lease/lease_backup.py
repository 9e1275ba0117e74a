"""Starts a process that renews leases while a function blocks the interpreter.

A single call into C code, such as matching a pathological regular expression, can hold the GIL for minutes. Meanwhile
no thread of the worker runs, not even the control loop. If the loop has not run for a sixth of a lease, the backup
process sends the worker a signal, to check that it is alive. A live worker can respond without the GIL. If it responds,
the backup process keeps renewing the lease of each started run until that run times out. A frozen or dead process does
not respond, and its tasks are rescued.

The process (`lease_backup_process.py`) is a bare interpreter that connects to the database only when needed. It
starts with the worker, so that it does not delay the first tasks. A worker with child processes needs it only once it
has claimed an `async def` function.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import tempfile
from collections import deque
from mmap import mmap
from time import monotonic
from typing import Any

from django.conf import settings
from django.db import connections

from django_dhara.conf import Options
from django_dhara.database.session import serializable_parameters
from django_dhara.lifecycle.running import RENEW
from django_dhara.run.host.lifeline import Lifeline
from django_dhara.run.state import Run
from django_dhara.telemetry import log_lines
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.lease import lease_backup_process
from django_dhara.worker.lease.lease_backup_process import LOOP_TIMESTAMP, ROW

#: The delay before the backup process is started again after it has died or failed to start.
RESTART_SECONDS = 60.0


class LeaseBackup:
    """Shares the worker's started runs with the backup process, and keeps that process running.

    Args:
        waker: the `Waker` whose pipe receives a byte for each OS signal. The backup process is only started if the
            waker handles signals.
        size: the maximum number of runs that have started and are not settled. Further ones are not shared.
    """

    def __init__(self, options: Options, waker: Waker, size: int) -> None:
        self._options, self._waker, self._size = options, waker, size
        #: The shared memory, which holds the time of the last loop iteration and the runs in progress, and its file.
        self._memory: mmap | None = None
        self._file = -1
        self._free: deque[int] = deque()
        self._offsets: dict[Run, int] = {}
        self._process: subprocess.Popen[bytes] | None = None
        self._lifeline: Lifeline | None = None
        self._start_at = 0.0

    def add(self, run: Run) -> None:
        """Share a run with the backup process when its function starts. Safe to call from any thread."""
        if self._memory is None:
            return
        try:
            offset = self._offsets[run] = self._free.popleft()
        except IndexError:
            return
        timeout_at = (run.started or monotonic()) + run.timeout
        ROW.pack_into(self._memory, offset, run.claim.id.bytes, run.claim.lease, timeout_at)

    def drop(self, run: Run) -> None:
        """Remove a run that is settled, or whose lease is lost."""
        if self._memory is not None and (offset := self._offsets.pop(run, None)) is not None:
            ROW.pack_into(self._memory, offset, b"", 0, 0.0)
            self._free.append(offset)

    def record_iteration(self) -> None:
        """Record that the control loop is running."""
        if self._memory is not None:
            LOOP_TIMESTAMP.pack_into(self._memory, 0, monotonic())

    def start(self) -> None:
        """Start the backup process unless it is running. This is checked at most once every `RESTART_SECONDS`."""
        now = monotonic()
        if now >= self._start_at and self._waker.handles_signals:
            self._start_at = now + RESTART_SECONDS
            if self._process is None or self._process.poll() is not None:
                self._start_process()

    def close(self) -> None:
        """Stop the backup process. The memory stays mapped, because threads that still run may write to it."""
        self._stop_process()
        self._start_at = float("inf")
        if self._memory is not None:
            os.close(self._file)

    def _start_process(self) -> None:
        self._stop_process()
        try:
            if self._memory is None:
                self._create_memory()
            self._process = self._spawn_process()
            self._lifeline = Lifeline(self._process.pid)
        except OSError as error:  # out of memory, file descriptors or processes
            log_lines.STANDIN_FAILED.log_throttled("", reason=error)

    def _create_memory(self) -> None:
        if hasattr(os, "memfd_create"):
            self._file = os.memfd_create("dhara")
        else:
            with tempfile.TemporaryFile() as file:
                self._file = os.dup(file.fileno())
        length = LOOP_TIMESTAMP.size + self._size * ROW.size
        os.ftruncate(self._file, length)
        self._free = deque(range(LOOP_TIMESTAMP.size, length, ROW.size))
        self._memory = mmap(self._file, 0)
        self.record_iteration()

    def _spawn_process(self) -> subprocess.Popen[bytes]:
        # The new process inherits the blocked signals, so they cannot kill it before its `main()` ignores them.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, lease_backup_process.STOP_SIGNALS)
        try:
            process = subprocess.Popen(  # noqa: S603 - runs the current Python interpreter
                [sys.executable, "-I", "-S", lease_backup_process.__file__],
                env=os.environ | {"DJANGO_SETTINGS_MODULE": settings.SETTINGS_MODULE or ""},
                pass_fds=[self._waker.reader, self._file],
                stdin=subprocess.PIPE,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        assert process.stdin is not None
        process.stdin.write(json.dumps(self._get_process_settings()).encode() + b"\n")
        process.stdin.flush()
        return process

    def _stop_process(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            assert process.stdin is not None
            process.kill()
            process.wait()
            process.stdin.close()
        if self._lifeline is not None:
            self._lifeline.release()

    def _get_process_settings(self) -> dict[str, Any]:
        """Return the backup process's settings. They are sent through a pipe, because they contain a password."""
        options = self._options
        return {
            "memory": self._file,
            "answers": self._waker.reader,
            "worker": os.getpid(),
            "path": [*map(str, sys.path)],
            "silence": options.lease_seconds / 6,
            "database": options.database,
            "parameters": serializable_parameters(options.database, options.deadline_seconds),
            "role": connections[options.database].settings_dict.get("OPTIONS", {}).get("assume_role"),
            "statement": RENEW,
            "lease": options.lease_seconds,
            "deadline": options.deadline_seconds,
        }
