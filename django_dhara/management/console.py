"""Prints a worker's log to the terminal, for projects that have not configured logging themselves."""

from __future__ import annotations

import logging
import os
import sys
from collections.abc import Iterator

from django.conf import settings

from django_dhara.formatters import FORMATTERS, LineFormatter

#: The environment variable for `--log-format`. Child processes read it, too.
LOG_FORMAT_ENV_VAR = "DHARA_LOG_FORMAT"


class _ConsoleHandler(logging.StreamHandler):  # type: ignore[type-arg]
    """The handler that this module adds. It is a subclass so that `has_own_handler` can recognize it."""


def setup_logging(format_: str | None = None) -> None:
    """Print `django_dhara` records of level INFO and above to stderr, unless the logger already has a handler.

    Without a handler, Python shows only warnings, so drains, failed attempts and retries would not be visible.

    Args:
        format_: "text" or "json", for every handler that prints to the terminal, including the project's. If None, the
            environment variable is used. If that is not set either, only our own handler is formatted, as text.
    """
    format_ = format_ or os.environ.get(LOG_FORMAT_ENV_VAR)
    logger = logging.getLogger("django_dhara")
    if not logger.hasHandlers():
        logger.addHandler(_new_handler())
        if settings.DEBUG:
            for name in ("django.tasks", "django_tasks"):
                _log_ended_tasks(logging.getLogger(name))
        if logger.level == logging.NOTSET:
            logger.setLevel(logging.INFO)
    if format_ in FORMATTERS:
        os.environ[LOG_FORMAT_ENV_VAR] = format_
        for terminal_handler in _terminal_handlers():
            terminal_handler.setFormatter(FORMATTERS[format_]())


def _new_handler() -> _ConsoleHandler:
    handler = _ConsoleHandler()
    handler.setFormatter(LineFormatter("%(asctime)s %(levelname)s %(message)s"))
    return handler


def _log_ended_tasks(task_logger: logging.Logger) -> None:
    """Print one record for each task that has ended.

    By default, with DEBUG on, Django prints two records per task without a timestamp, and the django-tasks backport
    prints none.
    """
    parent_handlers = logging.getLogger("django").handlers if task_logger.name.startswith("django.") else []
    if task_logger.handlers or any(handler.formatter for handler in parent_handlers):
        return  # the project has chosen its own format
    for handler in parent_handlers:
        if getattr(handler, "stream", None) in (sys.stdout, sys.stderr):
            handler.addFilter(lambda record: record.name != task_logger.name)
    handler = _new_handler()
    handler.addFilter(lambda record: is_json() or record.funcName != "log_task_started")
    task_logger.addHandler(handler)
    if task_logger.level == logging.NOTSET:
        task_logger.setLevel(logging.INFO)


def is_json() -> bool:
    """Return whether the terminal log format is JSON, in which case commands must not print plain text."""
    return os.environ.get(LOG_FORMAT_ENV_VAR) == "json"


def has_own_handler() -> bool:
    """Return whether `setup_logging` added its own handler to the `django_dhara` logger."""
    return any(isinstance(handler, _ConsoleHandler) for handler in logging.getLogger("django_dhara").handlers)


def _terminal_handlers() -> Iterator[logging.Handler]:
    """Yield all handlers that print to the terminal, including `logging.lastResort`."""
    names = list(logging.root.manager.loggerDict)
    loggers = [logging.root, *(logging.getLogger(name) for name in names)]
    for handler in {id(handler): handler for logger in loggers for handler in logger.handlers}.values():
        if getattr(handler, "stream", None) in (sys.stdout, sys.stderr):
            yield handler
    if logging.lastResort is not None:
        yield logging.lastResort
