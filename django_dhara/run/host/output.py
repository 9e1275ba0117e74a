"""Keeps `print()` from failing or blocking a task when the reader of stdout or stderr has gone, or stops reading.

Log handlers and libraries hold references to the streams, so those are not replaced. Instead, the file at the bottom
of each stream gets another `write()`. It discards what cannot be written, and `check()` logs that.
"""

from __future__ import annotations

import io
import os
import select
import stat
import sys
from contextlib import suppress
from functools import partial
from typing import Any

from django_dhara.run.host import background
from django_dhara.telemetry import log_events, log_lines

#: A write waits this long for the reader. After that, output is discarded until the reader continues.
STALL_SECONDS = 5.0

_outputs: dict[int, _Output] = {}


def protect() -> None:
    """Protect this process's stdout and stderr. Each line is written at once, so that a kill cannot lose it."""
    for name, stream in ("stdout", sys.__stdout__), ("stderr", sys.__stderr__):
        with suppress(ValueError):  # the project has closed or detached the stream
            if isinstance(stream, io.TextIOWrapper) and (descriptor := stream.fileno()) not in _outputs:
                output = _outputs[descriptor] = _Output(name, descriptor)
                file: Any = getattr(stream.buffer, "raw", stream.buffer)
                file.write = output.write
                stream.reconfigure(line_buffering=True)


def flush() -> None:
    """Write any unfinished line."""
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except (AttributeError, OSError, ValueError):  # a function has closed or replaced the stream
            continue


def check() -> None:
    """Notice a reader that has gone or returned, and log what has happened since the last call. This never blocks."""
    for output in _outputs.values():
        output.check()


def redirect_if_unread() -> None:
    for output in _outputs.values():
        output.follow_reader()


def log_losses() -> None:
    """Log how much output was discarded, before the process exits."""
    for output in _outputs.values():
        if output.lost_bytes:
            log_lines.OUTPUT_DROPPED.log(stream=output.name, count=output.lost_bytes)


class _Output:
    def __init__(self, name: str, descriptor: int) -> None:
        self.name, self._descriptor = name, descriptor
        mode = os.fstat(descriptor).st_mode
        self._has_reader = stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(descriptor)
        #: A copy of the descriptor, while the descriptor itself leads to the null device.
        self._original: int | None = None
        #: Why output is being discarded, or "".
        self._problem = ""
        self._is_logged = False
        self.lost_bytes = 0

    def write(self, data: Any) -> int:
        rest = memoryview(bytes(data))
        size = len(rest)
        try:
            while rest and self._original is None:
                rest = rest[self._write_part(rest) :]
                self._problem = ""
        except OSError as error:
            if error.errno is None:  # a signal handler has raised it, as for a timeout
                raise
            self._problem = str(error.strerror)
        self.lost_bytes += len(rest)
        return size

    def _write_part(self, data: memoryview) -> int:
        """Write without O_NONBLOCK, which would also apply to all other processes that share the descriptor."""
        if not self._has_reader:
            return os.write(self._descriptor, data)
        if hasattr(os, "RWF_NOWAIT"):  # this keeps a long line in one piece
            try:
                return os.pwritev(self._descriptor, [data], -1, os.RWF_NOWAIT)
            except OSError as error:
                if error.errno is None:
                    raise
            except NotImplementedError:  # the system lacks the flag, so use the slower way below
                pass
        if not _poll(self._descriptor, select.POLLOUT, 0.0 if self._problem else STALL_SECONDS):
            raise OSError(0, "its reader has stopped reading")
        return os.write(self._descriptor, data[: select.PIPE_BUF])

    def follow_reader(self) -> None:
        """Write to the null device while the reader is gone, so that SIGPIPE does not kill a function's programs."""
        if not self._has_reader:
            return
        is_gone = _poll(self._original or self._descriptor, 0, 0.0) & (select.POLLERR | select.POLLHUP)
        if is_gone and self._original is None:
            self._problem = "its reader has gone"
            with suppress(OSError), io.FileIO(os.devnull, "w") as null:  # without free descriptors, try again later
                self._original = os.dup(self._descriptor)
                os.dup2(null.fileno(), self._descriptor)
        elif not is_gone and self._original is not None:  # a named pipe can get a new reader
            original, self._original, self._problem = self._original, None, ""
            os.dup2(original, self._descriptor)
            os.close(original)

    def check(self) -> None:
        self.follow_reader()
        if self._problem and not self._is_logged:
            self._is_logged = True
            self._log(log_lines.OUTPUT_FAILED, reason=self._problem)
        elif not self._problem:
            count, self.lost_bytes, self._is_logged = self.lost_bytes, 0, False
            if count:
                self._log(log_lines.OUTPUT_DROPPED, count=count)

    def _log(self, event: log_events.Event, **fields: Any) -> None:
        background.start(partial(event.log, stream=self.name, **fields))


def _poll(descriptor: int, events: int, seconds: float) -> int:
    poller = select.poll()
    poller.register(descriptor, events)
    ready = poller.poll(1000 * seconds)
    return ready[0][1] if ready else 0
