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
from contextlib import contextmanager
from contextvars import ContextVar
from pathlib import Path
from threading import Lock
from typing import Any, TextIO

from django_dhara.logs import scrubbing
from django_dhara.logs.capture import OutputCapture

_redirected: ContextVar[dict[str, TextIO] | None] = ContextVar("dhara_command_streams", default=None)
_installation = Lock()


class Output(io.RawIOBase):
    """Keeps the last `max_bytes` of the text that is written to `stream`, and adds it to the run's log."""

    name = "<output of a command>"

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes, self._end, self._size = max_bytes, bytearray(), 0
        self._log = OutputCapture()
        self.stream = io.TextIOWrapper(self, encoding="utf-8", errors="backslashreplace", write_through=True)

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        self._size += len(data)
        self._end += data
        del self._end[: -self._max_bytes]
        self._log.write(bytes(data))
        return len(data)

    def flush(self) -> None:
        self._log.flush()

    def finish(self) -> None:
        self._log.finish()

    def fileno(self) -> int:
        """Return the file descriptor of the process's stdout, so that this stream can be passed to a subprocess."""
        return 1

    def text(self) -> str:
        end = self._end
        if self._size > len(end) and scrubbing.is_configured():  # a secret cannot be recognized without its beginning
            end = end.partition(b"\n")[2]
        omitted = self._size - len(end)
        notice = f"[... {omitted} bytes left out ...]\n" if omitted > 0 else ""
        return notice + end.decode(errors="replace").replace("\0", "\N{REPLACEMENT CHARACTER}")


@contextmanager
def redirect(output: TextIO) -> Iterator[None]:
    """Send stdout and stderr to `output`, and read stdin from the null device, in the current context only."""
    with Path(os.devnull).open(encoding="utf-8") as empty:
        streams = {"stdin": empty, "stdout": output, "stderr": output}
        with _installation:
            for name in streams:
                stream = getattr(sys, name)
                if stream is not None and not isinstance(stream, _Proxy):
                    setattr(sys, name, _Proxy(name, stream))
        token = _redirected.set(streams)
        try:
            yield
        finally:
            _redirected.reset(token)


class _Proxy:
    """Forwards to the command's stream while a command runs in this context, and to the original stream otherwise."""

    def __init__(self, name: str, original: TextIO) -> None:
        self._name, self._original = name, original

    def _stream(self) -> TextIO:
        streams = _redirected.get()
        return streams[self._name] if streams else self._original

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
