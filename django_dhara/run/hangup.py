"""Lets a worker and its children outlive a closed terminal, and the signals that scripts for other servers send."""

from __future__ import annotations

import errno
import os
import signal
from collections.abc import Callable


def handle_signals(stop: Callable[[], object] = lambda: None) -> None:
    """Call `stop` on SIGHUP, and ignore SIGUSR1. Keep any handler that `nohup` or the project has set."""

    def hang_up(*_: object) -> None:
        leave_closed_terminal()
        stop()

    for number, handler in (signal.SIGHUP, hang_up), (signal.SIGUSR1, lambda *_: None):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, handler)


def leave_closed_terminal() -> None:
    """Discard the output if the terminal has been closed. Otherwise, `print()` would make a task fail."""
    for descriptor in (1, 2):
        try:
            os.write(descriptor, b"")
        except OSError as error:
            if error.errno == errno.EIO:
                null = os.open(os.devnull, os.O_WRONLY)
                os.dup2(null, descriptor)
                os.close(null)
