"""Keeps the processes that a function forks, as `multiprocessing` does, from behaving like the worker.

It also sets the name by which `multiprocessing` knows this process.
"""

from __future__ import annotations

import atexit
import os
import signal
import threading
from multiprocessing import active_children, current_process, util
from typing import Any

#: How long an exiting worker waits for `multiprocessing` to clean up.
CLEANUP_SECONDS = 1.0

#: A forked process appends an item to this list. Checking the list's length is cheaper than comparing process ids,
#: which would take two system calls per run.
forks: list[None] = []

_DEFAULT_HANDLERS: dict[int, Any] = {
    signal.SIGINT: signal.default_int_handler,
    **{getattr(signal, name): signal.SIG_DFL for name in ("SIGTERM", "SIGHUP", "SIGUSR1") if hasattr(signal, name)},
}
_thread = threading.local()


def name_process(name: str) -> None:
    """Set the name that `multiprocessing` and `logging` report for this process."""
    current_process().name = name


def _block_signals() -> None:
    """Hold back signals during a fork, since one that arrives before the handlers are reset would be lost."""
    _thread.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULT_HANDLERS)


def _unblock_signals() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _thread.mask)


def _reset_forked_process() -> None:
    """Remove the worker's signal handlers, so that `terminate()` works. A function's own handlers stay."""
    forks.append(None)
    for number, default in _DEFAULT_HANDLERS.items():
        if str(getattr(signal.getsignal(number), "__module__", "")).startswith("django_dhara."):
            signal.signal(number, default)
            signal.set_wakeup_fd(-1)
    _unblock_signals()


def run_exit_functions() -> None:
    """Call the functions of `atexit`, but give that of `multiprocessing` only `CLEANUP_SECONDS`.

    It waits for every process that is not a daemon, and forever for a `Pool` whose processes were killed by a signal.
    """
    clean_up = util._exit_function  # type: ignore[attr-defined]  # noqa: SLF001
    atexit.unregister(clean_up)
    atexit._run_exitfuncs()  # noqa: SLF001
    thread = threading.Thread(target=clean_up, name="dhara-exit", daemon=True)
    thread.start()
    thread.join(CLEANUP_SECONDS)
    for process in active_children():
        if process.daemon:
            process.terminate()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_block_signals, after_in_parent=_unblock_signals, after_in_child=_reset_forked_process)
