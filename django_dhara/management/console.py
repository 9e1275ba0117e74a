"""Prints a worker's log to the terminal, for projects that have not configured logging themselves."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator
from logging.handlers import RotatingFileHandler, TimedRotatingFileHandler
from typing import Any

from django.conf import settings

from django_dhara.formatters import FORMATTERS, JSONFormatter, LineFormatter
from django_dhara.logs.capture import QUEUE_LOGGERS
from django_dhara.signals import is_failure_expected
from django_dhara.telemetry import log_events, log_lines, log_receivers

#: The environment variable for `--log-format`. Child processes read it, too.
LOG_FORMAT_ENV_VAR = "DHARA_LOG_FORMAT"
#: Their subclasses may lock the files.
_ROTATING_HANDLERS = (RotatingFileHandler, TimedRotatingFileHandler)


class _ConsoleHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """The handler that this module adds. It is a subclass so that `has_own_handler` can recognize it."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(_TerminalFormatter())


class _TerminalFormatter(LineFormatter):
    """Formats each line as the time, the level and the message.

    Records that do not come from django_dhara also include the name of their logger.
    """

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)-7s %(message)s")

    def describe(self, record: logging.LogRecord) -> str:
        text = super().describe(record)
        return text if hasattr(record, "dhara_event") else f"{record.name}: {text}"


def setup_logging(format_: str | None = None) -> None:
    """Print `django_dhara` records of level INFO and above to stderr, unless the logger already has a handler.

    Without a handler, Python shows only warnings, so drains, failed attempts and retries would not be visible.

    Args:
        format_: "text" or "json", for every handler that prints to the terminal, including the project's. If None, the
            environment variable is used. If that is not set either, the project's own formats are kept.
    """
    format_ = format_ or os.environ.get(LOG_FORMAT_ENV_VAR)
    if format_ in FORMATTERS:
        os.environ[LOG_FORMAT_ENV_VAR] = format_
    _enable_loggers()
    if not logging.getLogger("django_dhara").hasHandlers():
        _log_to_terminal()
    if format_ in FORMATTERS:
        for handler in _terminal_handlers():
            handler.setFormatter(JSONFormatter() if is_json() else _TerminalFormatter())


def _enable_loggers() -> None:
    """Undo `disable_existing_loggers` for the queue's loggers, which exist early if the settings import Dhara."""
    if settings.configured and settings.LOGGING and settings.LOGGING.get("disable_existing_loggers", True):
        for name in list(logging.root.manager.loggerDict):
            if f"{name}.".startswith(QUEUE_LOGGERS):
                logging.getLogger(name).disabled = False


def _log_to_terminal() -> None:
    """Send django_dhara's log records to the terminal. Log every run if DEBUG is on, and otherwise only failures."""
    is_debug = settings.configured and settings.DEBUG
    logger, handler = logging.getLogger("django_dhara"), _ConsoleHandler()
    logger.addHandler(handler)
    if is_debug or not is_json():
        prints_dead_tasks = [
            _log_finished_tasks(logging.getLogger(name), is_debug) for name in ("django.tasks", "django_tasks")
        ]
        if all(prints_dead_tasks) and not is_json():
            handler.addFilter(_is_not_last_failure)
    if logger.level == logging.NOTSET:
        logger.setLevel(logging.INFO)
        if is_debug and not is_json():
            _log_requeued_runs()
    for terminal_handler in _terminal_handlers():
        if terminal_handler.formatter is None:
            terminal_handler.setFormatter(_TerminalFormatter())


def _log_finished_tasks(task_logger: logging.Logger, is_debug: bool) -> bool:
    """Print a log record for each DEAD task. If DEBUG is on, also print one for each completed task.

    This replaces the default output. With DEBUG on, Django prints two records per task without a timestamp, and the
    django-tasks backport prints nothing.

    Returns:
        True if DEAD tasks will be printed, or False if the project has configured this logger itself.
    """
    parent_handlers = logging.getLogger("django").handlers if task_logger.name.startswith("django.") else []
    if task_logger.handlers or any(handler.formatter for handler in parent_handlers):
        return False
    handler = _ConsoleHandler()
    handler.setLevel(logging.INFO if is_debug else logging.ERROR)
    handler.addFilter(lambda record: is_json() or record.funcName != "log_task_started")
    task_logger.addHandler(handler)
    for parent_handler in filter(_is_terminal, parent_handlers):
        parent_handler.addFilter(lambda record: record.name != task_logger.name or record.levelno < handler.level)
    if is_debug and task_logger.level == logging.NOTSET:
        task_logger.setLevel(logging.INFO)
    return task_logger.isEnabledFor(logging.ERROR)


def _is_not_last_failure(record: logging.LogRecord) -> bool:
    """Filter out the record of a task's final failed attempt.

    The next record reports that the task is DEAD, and includes the same error with its traceback.
    """
    fields = vars(record)
    is_last_failure = (fields.get("dhara_event"), fields.get("dhara_state")) == (log_lines.RUN_FAILED.name, "DEAD")
    return not is_last_failure or is_failure_expected()


def _log_requeued_runs() -> None:
    """Log every failure, including repeated ones, and also log runs that requeue their task, such as by snoozing."""
    log_receivers.log_every_failure()
    logger = log_lines.RUN_ENDED.logger
    if logger.level == logging.NOTSET:
        logger.setLevel(logging.DEBUG)
        logger.addFilter(lambda record: record.levelno > logging.DEBUG or _is_requeued(vars(record)))


def _is_requeued(fields: dict[str, Any]) -> bool:
    return fields.get("dhara_state") in ("PENDING", "HELD") and fields.get("dhara_outcome") not in ("fail", "time out")


def report(event: log_events.Event, stream: Any, *, exc_info: Any = None, **fields: Any) -> None:
    """Log an event that the user must see.

    If the logging configuration would not print the event to the terminal, write it directly to `stream`.
    """
    if is_json() or not has_own_handler():
        event.log(exc_info=exc_info, **fields)
        if is_json() or (_reaches_terminal(event) and getattr(stream, "_out", stream) in (sys.stdout, sys.stderr)):
            return
    record = logging.LogRecord(event.logger.name, event.level, "", 0, event.text % fields, (), exc_info)
    record.dhara_event = event.name
    stream.write(f"{_TerminalFormatter().format(record)}\n")
    stream.flush()


def _reaches_terminal(event: log_events.Event) -> bool:
    logger = event.logger if event.is_enabled else None
    while logger is not None:
        if any(
            _is_terminal(handler) and handler.level <= event.level and not handler.filters
            for handler in logger.handlers
        ):
            return True
        logger = logger.parent if logger.propagate else None
    return False


def _is_terminal(handler: logging.Handler) -> bool:
    return getattr(handler, "stream", None) in (sys.stdout, sys.stderr)


def is_json() -> bool:
    """Return whether the terminal log format is JSON, in which case commands must not print plain text."""
    return os.environ.get(LOG_FORMAT_ENV_VAR) == "json"


def has_own_handler() -> bool:
    """Return whether `setup_logging` added its own handler to the `django_dhara` logger."""
    return any(isinstance(handler, _ConsoleHandler) for handler in logging.getLogger("django_dhara").handlers)


def _terminal_handlers() -> Iterator[logging.Handler]:
    yield from filter(_is_terminal, _all_handlers())
    if logging.lastResort is not None:
        yield logging.lastResort


def warn_of_rotation() -> None:
    """Call this if several processes log. Each would rotate the files, and so replace what the others have rotated."""
    for path in {each.baseFilename for each in _all_handlers() if type(each) in _ROTATING_HANDLERS}:
        log_lines.LOG_ROTATES.log(path=path)


def _all_handlers() -> Iterator[Any]:
    for logger in [logging.root, *map(logging.getLogger, list(logging.root.manager.loggerDict))]:
        yield from logger.handlers
