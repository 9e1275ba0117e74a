"""Sends a worker's error mails in the background, so that a slow mail server does not hold up the signal thread."""

from __future__ import annotations

import logging
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from copy import copy
from functools import partial
from typing import Any

from django.conf import settings
from django.utils.log import AdminEmailHandler

from django_dhara.run.connections import isolation
from django_dhara.run.host import stuck_handlers
from django_dhara.telemetry import floods, log_lines

#: How many mails are sent at a time, and how many may wait.
MAX_THREADS, MAX_WAITING = 4, 1000
#: How often a stopping worker checks how much time the mails have left.
TICK_SECONDS = 0.05


@contextmanager
def send_in_background(seconds_left: Callable[[], float]) -> Iterator[None]:
    """Within this context, mails about the worker's log events do not block. At its end, wait for them."""
    outbox = _Outbox()
    loggers = map(logging.getLogger, (floods.TASKS_LOGGER, "django_dhara.worker"))
    handlers = {handler for logger in loggers for handler in floods.handlers_of(logger)}
    filters = {each: partial(_divert, each, outbox) for each in handlers if type(each).emit is AdminEmailHandler.emit}
    for handler, divert in filters.items():
        handler.addFilter(divert)
    try:
        yield
    finally:
        for handler, divert in filters.items():
            handler.removeFilter(divert)
        outbox.close(seconds_left)


def _divert(handler: Any, outbox: _Outbox, record: logging.LogRecord) -> bool:
    """Write the mail now, while the exception still has its local variables, and leave only the sending for later."""
    if not (settings.ADMINS and hasattr(record, "dhara_event")):
        return True
    writer = copy(handler)
    fields = {name: value for name, value in vars(record).items() if name.startswith("dhara_")}

    def send_later(*args: Any, **kwargs: Any) -> None:
        sender = _Sender(partial(handler.send_mail, *args, **kwargs))
        outbox.add(partial(sender.handle, logging.makeLogRecord(fields)))

    writer.send_mail = send_later
    writer.emit(record)
    return False


class _Sender(logging.Handler):
    """Sends one mail. It is a handler because `mail/reports.py` looks for one to learn what the mail is about."""

    def __init__(self, send: Callable[[], object]) -> None:
        super().__init__()
        self._send = send

    def emit(self, record: logging.LogRecord) -> None:
        self._send()


class _Outbox:
    """The mails that have not been sent yet. Its threads exist only while there are some."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: deque[Callable[[], object]] = deque()
        self._threads: dict[object, threading.Thread] = {}

    def add(self, send: Callable[[], object]) -> None:
        if len(self._waiting) >= MAX_WAITING:
            log_lines.ADMIN_MAIL_FAILED.log_throttled("", reason=f"{MAX_WAITING} mails are waiting already")
            return
        with self._lock:
            self._waiting.append(send)
            if len(self._threads) < MAX_THREADS:
                thread = threading.Thread(target=partial(self._serve, key := object()), name="dhara-mail", daemon=True)
                thread.start()
                self._threads[key] = thread

    def close(self, seconds_left: Callable[[], float]) -> None:
        for thread in list(self._threads.values()):
            while thread.is_alive() and seconds_left() > 0:
                thread.join(TICK_SECONDS)
        if count := len(self._waiting) + len(self._threads):
            stuck_handlers.log_before_exit(log_lines.RECEIVERS_DROPPED, count=count)

    def _serve(self, key: object) -> None:
        while send := self._take(key):
            try:
                send()
            except Exception as error:  # noqa: BLE001 - each mail backend has errors of its own
                log_lines.ADMIN_MAIL_FAILED.log_throttled("", reason=error)
            isolation.close_all()

    def _take(self, key: object) -> Callable[[], object] | None:
        with self._lock:
            if self._waiting:
                return self._waiting.popleft()
            del self._threads[key]
            return None
