"""Advises `--processes` for functions that do not work on a worker's threads."""

from __future__ import annotations

import re
import threading

from django_dhara.conf import Options, capacity
from django_dhara.errors import add_note, exception_chain
from django_dhara.lifecycle.current import current_run
from django_dhara.telemetry import log_lines

#: Its current figure is global, so charts get mixed up without any error.
PYPLOT = "matplotlib.pyplot"
#: The errors of `signal`, Tk, sqlite3, greenlet and Django's connections.
_WRONG_THREAD = re.compile(r"main thread|(same|different) thread", re.IGNORECASE)
_first_warning = threading.Lock()


def warn_of_pyplot(options: Options) -> None:
    if options.concurrency == 1 or not _is_on_thread() or _first_warning.locked():
        return
    # Every worker imports all tasks, so with --capacity, the library is probably for a group that has processes.
    if not (options.processes or capacity.uses_processes(options)) and _first_warning.acquire(blocking=False):
        log_lines.NOT_THREAD_SAFE.log(library=PYPLOT)


def explain(error: BaseException) -> None:
    """Add a note to an error that is about the current thread. This runs none of the exception's own code."""
    if (run := current_run.get()) and run.options.processes:  # such a worker still runs coroutines on a thread
        return
    arguments = (value for each in exception_chain(error) for value in vars(BaseException)["args"].__get__(each))
    if _is_on_thread() and any(type(text) is str and _WRONG_THREAD.search(text, 0, 500) for text in arguments):
        add_note(error, "This task ran on a thread. With `dhara_worker --processes N`, it runs on a main thread.")


def _is_on_thread() -> bool:
    return threading.current_thread() is not threading.main_thread()
