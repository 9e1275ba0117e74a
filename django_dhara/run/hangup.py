"""Lets a worker and its children outlive a closed terminal, and the signals that scripts for other servers send."""

from __future__ import annotations

import os
import select
import signal
from collections.abc import Callable, Iterable
from contextlib import suppress


def handle_signals(stop: Callable[[], object] = lambda: None) -> None:
    """Call `stop` on SIGHUP, and ignore SIGUSR1. Keep any handler that `nohup` or the project has set."""

    def hang_up(*_: object) -> None:
        _leave_closed_terminal()
        stop()

    for number, handler in (signal.SIGHUP, hang_up), (signal.SIGUSR1, lambda *_: None):
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, handler)


def pass_on(pids: Iterable[int]) -> None:
    """Send SIGHUP to processes that write to the same terminal, since the terminal may signal only their parent."""
    for pid in pids:
        with suppress(ProcessLookupError):
            os.kill(pid, signal.SIGHUP)


def _leave_closed_terminal() -> None:
    """Discard the output if nothing reads it any longer. Otherwise, `print()` would make a task fail."""
    outputs = select.poll()
    for descriptor in (1, 2):
        outputs.register(descriptor, 0)
    for descriptor, events in outputs.poll(0):
        if events & (select.POLLERR | select.POLLHUP):
            null = os.open(os.devnull, os.O_WRONLY)
            os.dup2(null, descriptor)
            os.close(null)
