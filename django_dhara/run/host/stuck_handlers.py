"""Keeps the log going while one of the project's log handlers hangs."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from django_dhara.run.host import stacks
from django_dhara.telemetry import log_events, log_lines

#: How long an exiting worker waits for its last log records to be written.
LAST_RECORD_SECONDS = 0.1


def handler_of(thread: threading.Thread) -> logging.Handler | None:
    """Return the log handler that the thread is calling, if any."""
    for frame, _ in stacks.thread_frames(thread.ident):
        if frame.f_code.co_name == "handle" and isinstance(handler := frame.f_locals.get("self"), logging.Handler):
            return handler
    return None


class Bypass(logging.Filter):
    """Keeps records away from a stuck handler, since every thread that logs would wait for the handler's lock."""

    def __init__(self, handler: logging.Handler) -> None:
        super().__init__()
        self.handler = handler
        #: How many records the handler has missed.
        self.count = 0
        handler.addFilter(self)

    def filter(self, record: logging.LogRecord) -> bool:
        self.count += 1
        if getattr(record, "dhara_event", "") in _EVENTS_ABOUT_LOSSES and self.handler is not logging.lastResort:
            _write_to_stderr(record)  # the stuck handler may be the only one
        return False

    def remove(self) -> None:
        self.handler.removeFilter(self)

    def log_count(self) -> None:
        if self.count:
            log_lines.RECORDS_DROPPED.log(handler=type(self.handler).__name__, count=self.count)


_EVENTS_ABOUT_LOSSES = {
    event.name
    for event in (
        log_lines.RECEIVER_STUCK,
        log_lines.RECEIVERS_DROPPED,
        log_lines.RECORDS_DROPPED,
        log_lines.EXIT_CUT_OFF,
    )
}


def log_before_exit(event: log_events.Event, **fields: Any) -> None:
    """Log an event without waiting for a handler. If one of them is slow, write the event to stderr too."""
    if not call_briefly(partial(event.log, **fields)):
        record = logging.LogRecord(event.logger.name, event.level, "", 0, event.text % fields, (), None)
        record.dhara_event = event.name
        call_briefly(partial(_write_to_stderr, record))


def call_briefly(call: Callable[[], object]) -> bool:
    """Make the call on another thread, and return whether it has ended within `LAST_RECORD_SECONDS`."""
    thread = threading.Thread(target=call, name="dhara-exit", daemon=True)
    try:
        thread.start()
    except RuntimeError:  # the process is out of threads
        call()
        return True
    thread.join(LAST_RECORD_SECONDS)
    return not thread.is_alive()


def _write_to_stderr(record: logging.LogRecord) -> None:
    if logging.lastResort is not None:
        logging.lastResort.handle(record)
