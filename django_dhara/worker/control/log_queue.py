"""Passes the control loop's log records to the signal thread, which writes them.

A project's log handler may block (on a mail server, for example) or raise an exception. On the control loop's thread,
that could delay lease renewals or crash the loop.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any


@contextmanager
def redirect_records(callback: Callable[[Callable[[], Any]], None], is_alive: Callable[[], bool]) -> Iterator[None]:
    """Within this context, pass the current thread's log records to another thread, which writes them.

    Args:
        callback: schedules a call on the other thread.
        is_alive: returns whether that thread is alive. If it is not, the current thread writes its own records.
    """
    thread = threading.get_ident()

    def redirect(record: logging.LogRecord) -> bool:
        if threading.get_ident() != thread or not is_alive():
            return True
        callback(partial(logging.getLogger(record.name).callHandlers, record))
        return False

    loggers = logging.getLogger("django_dhara.worker"), logging.getLogger("django_dhara")
    for each in loggers:
        each.addFilter(redirect)
    try:
        yield
    finally:
        for each in loggers:
            each.removeFilter(redirect)
