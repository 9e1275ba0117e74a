"""Reads the logs of a task's runs for display in the admin and the API.

A log can contain any argument of the task, in a form that `REDACT` would not recognize. So if redaction is enabled,
logs are shown only through the function in `DHARA["REDACT_LOGS"]`.
"""

from __future__ import annotations

from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple
from uuid import UUID

from django.utils.module_loading import import_string

from django_dhara import humanize
from django_dhara.access import redaction
from django_dhara.conf import project
from django_dhara.database import sql
from django_dhara.encoding.jsonb import storable
from django_dhara.lifecycle.cleanup import LOGS
from django_dhara.models import RunLog
from django_dhara.telemetry import log_lines

#: Why the lines of a log are hidden: `REDACT` is set without `REDACT_LOGS`, or `REDACT_LOGS` has failed.
HiddenReason = Literal["no_redactor", "redactor_failed"]


class DisplayedLine(NamedTuple):
    """A line after redaction, with its invisible characters escaped."""

    #: The line's position in the run's log, starting at 1. The numbers of lines that were left out are missing.
    number: int
    time: datetime
    level: str
    logger: str
    message: str


class DisplayedLines(NamedTuple):
    lines: list[DisplayedLine]
    hidden: HiddenReason | None = None


def list_logs(alias: str, task: UUID, *, with_lines: bool = False) -> list[RunLog]:
    """Return a task's logs, oldest first. There are none if the table does not exist yet."""
    if not LOGS.exists(sql.on(alias)):
        return []
    logs = RunLog.objects.using(alias).filter(task_id=task).order_by("lease")
    return list(logs if with_lines else logs.defer("lines"))


def display_lines(function: str, log: RunLog, *, after: int = 0) -> DisplayedLines:
    """Prepare the lines of a log for display.

    Args:
        function: the dotted path of the task's function.
        after: skip the lines up to this number.
    """
    path = project.read_with_fallbacks().redact_logs
    if not path and any(problem.option == "REDACT_LOGS" for problem in project.find_problems()):
        return DisplayedLines([], "redactor_failed")
    if not path and redaction.is_redacting():
        return DisplayedLines([], "no_redactor")
    rows = [row for row in log.lines if row[0] > after]
    messages = [row[4] for row in rows]
    try:
        messages = _redact(path, function, messages) if path else messages
    except Exception as error:  # noqa: BLE001 - the project's function can raise any exception
        # The exception's message is left out, because it may quote the text that should have been redacted.
        log_lines.LOG_HIDDEN.log_throttled(function, function=function, error_class=type(error).__name__)
        return DisplayedLines([], "redactor_failed")
    return DisplayedLines([_to_line(row, message) for row, message in zip(rows, messages, strict=True)])


def _redact(path: str, function: str, messages: list[str]) -> list[str]:
    redact = import_string(path)
    for name in redaction.function_names(function):
        messages = [redact(name, message) for message in messages]
        if not all(isinstance(message, str) for message in messages):
            raise TypeError("REDACT_LOGS must return a string")
    return [storable(message) for message in messages]


def _to_line(row: list[Any], message: str) -> DisplayedLine:
    number, time, level, logger, _ = row
    level, logger = humanize.escape_invisible(level), humanize.escape_invisible(logger)
    text = humanize.escape_invisible_multiline(message)
    return DisplayedLine(number, datetime.fromtimestamp(time, UTC), level, logger, text)
