"""Captures a command's output and gives it an empty stdin, without affecting other threads.

`contextlib.redirect_stdout()` would redirect every thread. Instead, when the first command runs, the standard streams
are replaced with proxies that use a context variable to select the target stream. The proxies are never removed,
because other threads may be using them.
"""

from __future__ import annotations

import io
import os
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from contextvars import ContextVar
from pathlib import Path
from threading import Lock
from typing import Any, TextIO

from django_dhara.lifecycle.current import CurrentRun, current_run
from django_dhara.logs import scrubbing
from django_dhara.logs.capture import OutputCapture, is_handling_record

_redirected: ContextVar[dict[str, TextIO] | None] = ContextVar("dhara_command_streams", default=None)
_installation = Lock()
#: `SCRUB` and `REDACT_LOGS` would miss a secret in a line that is split, so a longer line than this is not logged.
#: With `SCRUB`, it is left out of the result too.
MAX_SCRUBBED_BYTES = 1_000_000


class Output(io.RawIOBase):
    """Keeps the last `max_bytes` of the text that is written to its two streams, and adds it to the run's log."""

    name = "<output of a command>"

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes, self._end, self._size = max_bytes, bytearray(), 0
        self.log = OutputCapture()
        run = current_run.get()
        has_rules = scrubbing.is_configured() or scrubbing.is_configured("REDACT_LOGS")
        self._scrubbers = [_Scrubber(self, run) for _ in range(2)] if run and (has_rules or run.secrets) else []
        targets: list[Any] = [*self._scrubbers] or [self]
        streams = [
            io.TextIOWrapper(raw, encoding="utf-8", errors="backslashreplace", write_through=True) for raw in targets
        ]
        self.stream, self.error_stream = streams[0], streams[-1]

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self.keep(data)
        self.log.write(bytes(data))
        return len(data)

    def keep(self, data: bytes | bytearray) -> None:
        """Add text to the result, but not to the log."""
        self._size += len(data)
        self._end += data
        del self._end[: -self._max_bytes]

    def flush(self) -> None:
        self.log.flush()

    def fileno(self) -> int:
        """Return the file descriptor of the process's stdout, so that this stream can be passed to a subprocess."""
        return 1

    def text(self, max_bytes: int | None = None) -> str:
        """Return the output or its last bytes, once the command has ended."""
        for scrubber in self._scrubbers:
            scrubber.pass_on()
        end = self._end[-(max_bytes or self._max_bytes) :]
        omitted = self._size - len(end)
        notice = f"[... {omitted} bytes left out ...]\n" if omitted > 0 else ""
        return notice + end.decode(errors="replace").replace("\0", "\N{REPLACEMENT CHARACTER}")


class _Scrubber(io.RawIOBase):
    """Collects whole lines of one stream, however it is flushed, and passes them on once they are scrubbed."""

    name = Output.name

    def __init__(self, output: Output, run: CurrentRun) -> None:
        self._output, self._run, self._pending = output, run, bytearray()
        self._is_too_long, self._keeps_long_lines = False, not (scrubbing.is_configured() or run.secrets)

    def writable(self) -> bool:
        return True

    def fileno(self) -> int:
        return self._output.fileno()

    def write(self, data: Any) -> int:
        for number, piece in enumerate(() if scrubbing.is_scrubbing.get() else bytes(data).split(b"\n")):
            if number:
                self.pass_on("\n")
            self._pending += piece
            if self._is_too_long or len(self._pending) > MAX_SCRUBBED_BYTES:
                if self._keeps_long_lines:
                    self._output.keep(self._pending)
                self._is_too_long, self._pending = True, bytearray()
        return len(data)

    def pass_on(self, ending: str = "") -> None:
        if self._is_too_long:
            self._is_too_long = False
            notice = f"(This line was not stored, because it is too long to scrub.){ending}".encode()
            self._output.log.write(notice)
            self._output.keep(ending.encode() if self._keeps_long_lines else notice)
            return
        line, self._pending = self._pending, bytearray()
        text = scrubbing.scrub(self._run, line.removesuffix(b"\r").decode(errors="replace"))
        self._output.write((text + "\r" * line.endswith(b"\r") + ending).encode(errors="backslashreplace"))


def redirect(output: TextIO, errors: TextIO | None = None) -> ExitStack:
    """Redirect stdout and stderr, and read stdin from the null device, in the current context only.

    Use this in a `with` statement. It is no `@contextmanager`, which fails for an exception that is a frozen dataclass.
    """
    with ExitStack() as stack:
        empty = stack.enter_context(Path(os.devnull).open(encoding="utf-8"))
        streams = {"stdin": empty, "stdout": output, "stderr": errors or output}
        with _installation:
            for name in streams:
                stream = getattr(sys, name)
                if stream is not None and not isinstance(stream, _Proxy):
                    setattr(sys, name, _Proxy(name, stream))
        stack.callback(_redirected.reset, _redirected.set(streams))
        return stack.pop_all()


class _Proxy:
    """Forwards to the command's stream while a command runs in this context, and to the original stream otherwise."""

    def __init__(self, name: str, original: TextIO) -> None:
        self._name, self._original = name, original

    def _stream(self) -> TextIO:
        streams = _redirected.get()
        # A log handler may write to the current `sys.stderr`, but a record is not part of the command's output.
        return streams[self._name] if streams and not is_handling_record() else self._original

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream(), name)

    def __iter__(self) -> Iterator[str]:
        return iter(self._stream())

    def __next__(self) -> str:
        return next(self._stream())

    def __enter__(self) -> TextIO:
        return self._stream().__enter__()

    def __exit__(self, *exception: object) -> None:
        self._stream().close()
