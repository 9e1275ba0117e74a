"""Passes log records and the output of commands to the run in whose context they were written.

Records are captured by wrapping `Logger.callHandlers()`, rather than with a handler. A handler on the root logger would
miss loggers that do not propagate, turn off `logging.lastResort` and `logging.basicConfig()`, and be removed by the
next `dictConfig()`.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Mapping
from contextlib import suppress
from contextvars import ContextVar
from functools import lru_cache, wraps
from time import time_ns
from typing import Any

from django_dhara.encoding.masking import Secrets
from django_dhara.encoding.tracebacks import clean_text
from django_dhara.lifecycle.current import CurrentRun, current_run
from django_dhara.logs.scrubbing import is_scrubbing, scrub
from django_dhara.tasks import registry
from django_dhara.telemetry.task_log import Line

#: The loggers that report on the queue itself, each followed by a dot. Their records are not captured.
QUEUE_LOGGERS = ("django_dhara.", "django.tasks.", "django_tasks.")
#: The maximum size of the name of a logger or a level.
_MAX_NAME_BYTES = 100
#: Output without a line break is split into lines of about this many bytes.
_MAX_PENDING_BYTES = 8000

#: True while a record is being handled. Anything that a handler logs or prints is not captured a second time.
_is_handling: ContextVar[bool] = ContextVar("dhara_is_handling_record", default=False)
#: The process in which `install()` was called. A process that a function forks cannot reach the worker's buffers.
_process: int | None = None
_formatter = logging.Formatter()
_UNMASKED_FIELDS = vars(logging.LogRecord("", 0, "", 0, "", (), None)).keys() - {"args", "exc_info", "exc_text"}


def install() -> None:
    """Start capturing in this process. Repeated calls have no effect."""
    global _process
    if _process is None:
        _wrap_call_handlers()
    _process = os.getpid()


def _wrap_call_handlers() -> None:
    call_handlers = logging.Logger.callHandlers

    @wraps(call_handlers)
    def call_handlers_and_capture(self: logging.Logger, record: logging.LogRecord) -> None:
        run = current_run.get()
        if run is None:
            call_handlers(self, record)
            return
        is_captured = _is_captured(run)
        token = _is_handling.set(True)
        try:
            if run.secrets:
                _mask_record(record, run.secrets)
            call_handlers(self, record)  # first, because a handler's filter may remove secrets from the record
            if is_captured and not _is_about_queue(record):
                _add(run, record.levelname, record.name, scrub(run, _format(record)))
        finally:
            _is_handling.reset(token)

    # Handlers such as loguru's take the first frame outside of the file of `logging` for the origin of a record.
    wrapper: Any = call_handlers_and_capture
    wrapper.__code__ = wrapper.__code__.replace(co_filename=logging.__file__)
    logging.Logger.callHandlers = call_handlers_and_capture  # type: ignore[method-assign]


def _mask_record(record: logging.LogRecord, secrets: Secrets) -> None:
    """Mask the message, the exception and the extra fields of a record, before any handler gets it."""
    with suppress(Exception):  # the handlers report a record that cannot be formatted
        if isinstance(record.msg, dict):
            record.msg = secrets.mask_value(record.msg)
        elif (masked := secrets.mask(message := record.getMessage())) != message:
            record.msg, record.args = masked, ()
    fields = vars(record)
    fields.update({name: secrets.mask_value(fields[name]) for name in fields.keys() - _UNMASKED_FIELDS})


def is_handling_record() -> bool:
    return _is_handling.get()


def _is_captured(run: CurrentRun) -> bool:
    """Return whether to capture a line now. The mail tasks are left out, since an email backend may log the message."""
    return (
        run.outcome is None
        and run.options.keep_logs != "never"
        and run.claim.function not in registry.internal
        and not _is_handling.get()
        and not is_scrubbing.get()
        and _process == os.getpid()
    )


def _is_about_queue(record: logging.LogRecord) -> bool:
    """Return whether the queue has logged the record, or Django has logged one of the queue's statements.

    Such a statement may contain the arguments of another task, or the body of an email.
    """
    if record.name == "django.db.backends":
        return "dhara_" in str(getattr(record, "sql", ""))
    return f"{record.name}.".startswith(QUEUE_LOGGERS)


def _format(record: logging.LogRecord) -> str:
    """Return the record's message with its traceback and stack. The record is not changed."""
    parts = []
    try:
        parts.append(_event_of(record.msg) if isinstance(record.msg, Mapping) else record.getMessage())
        if record.exc_info and record.exc_info[0] is not None:
            parts.append(record.exc_text or _formatter.formatException(record.exc_info))
        if record.stack_info:
            parts.append(_formatter.formatStack(record.stack_info))
    except Exception as error:  # noqa: BLE001 - an argument's `__str__` can raise any exception
        template = [record.msg] if isinstance(record.msg, str) else []
        parts = [*(parts or template), f"(Formatting this record raised {type(error).__name__}.)"]
    return "\n".join(parts)


def _event_of(fields: Mapping[object, object]) -> str:
    """Return the message of a structured record. Its other fields are meant for a formatter, which may hide some."""
    return str(fields.get("event", fields.get("message", f"(A record with the fields {', '.join(map(str, fields))}.)")))


def _add(run: CurrentRun, level: object, logger: object, message: str) -> None:
    text = clean_text(message, max_bytes=run.options.max_log_bytes // 4)
    run.add_line(Line(time_ns() // 1_000_000 / 1000, _clean_name(str(level)), _clean_name(str(logger)), text))


@lru_cache(maxsize=256)
def _clean_name(name: str) -> str:
    return clean_text(name, max_bytes=_MAX_NAME_BYTES)


class OutputCapture:
    """Splits a stream of UTF-8 into lines, and adds them to the log of the run that was current at its creation."""

    def __init__(self) -> None:
        self._run, self._pending = current_run.get(), b""

    def write(self, data: bytes) -> None:
        if self._run is None or not _is_captured(self._run):
            return
        *lines, self._pending = (self._pending + data).split(b"\n")
        for line in lines:
            _add(self._run, "", "", line.decode(errors="replace").removesuffix("\r"))
        if len(self._pending) > _MAX_PENDING_BYTES:
            self.flush()

    def flush(self) -> None:
        """Add an unfinished line to the log. A command may hang after it has printed "Connecting...", for example."""
        if self._pending:
            self.write(b"\n")
