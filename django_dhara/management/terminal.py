"""Full-screen output in a terminal. The terminal's state is always restored when the command exits."""

from __future__ import annotations

import os
import select
import signal
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from types import FrameType
from typing import Any

from django_dhara.management.overview_text import Line

with suppress(ImportError):  # on Windows, `dhara_top` says that it cannot run
    import termios
    import tty

_ENTER, _LEAVE = "\x1b[?1049h\x1b[?25l", "\x1b[0m\x1b[?25h\x1b[?1049l"
_STYLES = {"head": "\x1b[1m", "error": "\x1b[1;31m", "title": "\x1b[7m", "old": "\x1b[2m"}


class Terminal:
    """Draws to the terminal that this process runs in, and reads key presses from it."""

    def __init__(self) -> None:
        self._input = sys.stdin.fileno()
        self._saved_attributes: list[Any] | None = None
        self._wakeup_reader, self._wakeup_writer = os.pipe()
        os.set_blocking(self._wakeup_writer, False)
        self._no_color = bool(os.environ.get("NO_COLOR"))
        self._is_writing = self._is_suspend_pending = False

    @contextmanager
    def full_screen(self) -> Iterator[None]:
        """Switch the terminal to full-screen mode for the duration of the block.

        Ctrl-C raises KeyboardInterrupt. SIGTERM and SIGHUP raise SystemExit.
        """
        handlers = {
            signal.SIGTERM: _exit_on_signal,
            signal.SIGHUP: _exit_on_signal,
            signal.SIGTSTP: self._suspend,
            signal.SIGWINCH: lambda *_: None,  # makes `read_key()` return when the window is resized
        }
        previous_handlers = {signum: signal.signal(signum, handler) for signum, handler in handlers.items()}
        previous_wakeup_fd = signal.set_wakeup_fd(self._wakeup_writer, warn_on_full_buffer=False)
        try:
            self._enter()
            yield
        finally:
            self._leave()
            signal.set_wakeup_fd(previous_wakeup_fd)
            for signum, handler in previous_handlers.items():
                signal.signal(signum, handler)

    def draw(self, lines: Sequence[Line]) -> None:
        """Redraw the screen with these lines. They are sent in a single write to avoid flicker."""
        rows = "\r\n".join(f"{self._apply_style(line)}\x1b[K" for line in lines)
        self._write(f"\x1b[H{rows}\x1b[J")

    def read_key(self, seconds: float) -> str:
        """Wait up to `seconds` for a key press and return it. Return "" on timeout or if the window was resized."""
        poll = select.poll()
        for source in (self._input, self._wakeup_reader):
            poll.register(source, select.POLLIN)
        ready_fds = [source for source, _ in poll.poll(max(seconds, 0) * 1000)]
        if self._wakeup_reader in ready_fds:
            os.read(self._wakeup_reader, 1024)
        if self._input in ready_fds:
            # End of input means that the terminal was closed, so treat it as "q".
            return os.read(self._input, 1).decode("ascii", "replace") or "q"
        return ""

    def _apply_style(self, line: Line) -> str:
        style = "" if self._no_color and line.kind != "title" else _STYLES.get(line.kind, "")
        return f"{style}{line.text}\x1b[0m" if style else line.text

    def _enter(self) -> None:
        self._saved_attributes = termios.tcgetattr(self._input)
        tty.setcbreak(self._input)
        self._write(_ENTER)

    def _leave(self) -> None:
        if self._saved_attributes is None:
            return
        # If the terminal was closed, these calls fail, and there is nothing to restore.
        with suppress(OSError, termios.error):
            termios.tcsetattr(self._input, termios.TCSADRAIN, self._saved_attributes)
        with suppress(OSError):
            self._write(_LEAVE)
        self._saved_attributes = None

    def _suspend(self, number: int, frame: FrameType | None) -> None:
        """Handle Ctrl-Z: restore the terminal, and return to full-screen mode when the process resumes."""
        self._is_suspend_pending = self._is_writing
        if self._is_writing:  # writing to stdout from inside another write would raise RuntimeError
            return
        self._leave()
        os.kill(os.getpid(), signal.SIGSTOP)
        self._enter()

    def _write(self, text: str) -> None:
        self._is_writing = True
        try:
            sys.stdout.write(text)
            sys.stdout.flush()
        finally:
            self._is_writing = False
        if self._is_suspend_pending:
            self._suspend(signal.SIGTSTP, None)


def _exit_on_signal(number: int, frame: FrameType | None) -> None:
    raise SystemExit(128 + number)
