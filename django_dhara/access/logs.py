"""Reads the logs of a task's runs, its warnings and the output of commands, for display in the admin and the API.

A log can contain any argument of the task, in a form that `REDACT` would not recognize. So if redaction is enabled,
logs are shown only through the function in `DHARA["REDACT_LOGS"]`.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple
from uuid import UUID

from django.utils.module_loading import import_string

from django_dhara import humanize
from django_dhara.access import redaction
from django_dhara.commands.definition import is_command
from django_dhara.conf import project
from django_dhara.encoding.jsonb import storable
from django_dhara.encoding.tracebacks import OUTPUT_HEADING
from django_dhara.models import RunLog, Task
from django_dhara.results import warnings_of
from django_dhara.telemetry import log_lines

#: Why the lines of a log are hidden: `REDACT` is set without `REDACT_LOGS`, or `REDACT_LOGS` has failed.
HiddenReason = Literal["no_redactor", "redactor_failed"]
HIDDEN_OUTPUT = "(The output is hidden, because you cannot see the log of this task.)"
#: The notice in a text that was shortened. `REDACT_LOGS` may have replaced its number.
_CUT = re.compile(r"((?:^|\n) *+\[\.\.\. .{0,50} bytes left out \.\.\.\]\n)")
#: What is hidden on each side of it: up to 200 characters of the line, and the rest of the last word.
_BESIDE_CUT = re.compile(r"^.{0,200}\S*")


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


class DisplayedWarning(NamedTuple):
    kind: str
    #: None if the message is hidden.
    message: str | None
    at: datetime


def list_logs(alias: str, task: UUID, *, with_lines: bool = False) -> list[RunLog]:
    """Return a task's logs, oldest first."""
    logs = RunLog.objects.using(alias).filter(task_id=task, lease__gte=0).order_by("lease")
    return list(logs if with_lines else logs.defer("lines"))


def display_lines(function: str, log: RunLog, *, after: int = 0, cut: Callable[[str], str] = str) -> DisplayedLines:
    """Prepare the lines of a log for display.

    Args:
        function: the dotted path of the task's function.
        after: skip the lines up to this number.
        cut: removes what this reader may not see. It gets each message before `REDACT_LOGS` can change it.
    """
    rows = [row for row in log.lines if row[0] > after]
    messages = _redact_or_hide(function, [cut(row[4]) for row in rows])
    if isinstance(messages, str):
        return DisplayedLines([], messages)
    return DisplayedLines([_to_line(row, _widen_cuts(message)) for row, message in zip(rows, messages, strict=True)])


def display_warnings(task: Task, *, cut: Callable[[str], str] = str) -> list[DisplayedWarning]:
    """Prepare the warnings of a task for display. It must have been loaded through `with_warnings()`."""
    shown = []
    for kind, message, at in warnings_of(task):
        text = display_traceback(task.function, cut(message), may_see_logs=False)
        redacted = _redact_or_hide(task.function, [text]) if text else [""]
        shown.append(DisplayedWarning(kind, _widen_cuts(redacted[0]) if isinstance(redacted, list) else None, at))
    return shown


def display_result(function: str, text: str, *, may_see_logs: bool) -> str:
    """Prepare the JSON text of a result for display. The output of a command has the guards of a log."""
    if not (text.startswith('"') and is_command(function)):
        return text
    return json.dumps(_display_output(function, json.loads(text), may_see_logs), ensure_ascii=False)


def display_traceback(function: str, text: str, *, may_see_logs: bool) -> str:
    """Prepare a traceback for display. It may end with the output of a command."""
    if not (heading := OUTPUT_HEADING.search(text)):
        return text
    return text[: heading.end()] + _display_output(function, text[heading.end() :], may_see_logs)


def _display_output(function: str, text: str, may_see_logs: bool) -> str:
    lines = _redact_or_hide(function, text.split("\n")) if may_see_logs else None
    return _widen_cuts("\n".join(lines)) if isinstance(lines, list) else HIDDEN_OUTPUT


def _widen_cuts(text: str) -> str:
    """Hide the text beside a cut, since `REDACT_LOGS` cannot recognize a secret of which a part is missing."""
    parts = _CUT.split(text)
    if len(parts) == 1 or not is_redacting():
        return text
    for cut in range(1, len(parts), 2):
        parts[cut - 1] = _BESIDE_CUT.sub("", parts[cut - 1][::-1])[::-1]
        parts[cut + 1] = _BESIDE_CUT.sub("", parts[cut + 1])
    return "".join(parts)


def is_redacting() -> bool:
    """Return whether `REDACT_LOGS` is set, even if its value is invalid."""
    return bool(project.read_with_fallbacks().redact_logs) or any(
        problem.option == "REDACT_LOGS" for problem in project.find_problems()
    )


def _redact_or_hide(function: str, messages: list[str]) -> list[str] | HiddenReason:
    path = project.read_with_fallbacks().redact_logs
    if not path and is_redacting():
        return "redactor_failed"
    if not path:
        return "no_redactor" if redaction.is_redacting() else messages
    try:
        return _redact(path, function, messages)
    except Exception as error:  # noqa: BLE001 - the project's function can raise any exception
        # The exception's message is left out, because it may quote the text that should have been redacted.
        log_lines.LOG_HIDDEN.log_throttled(function, function=function, error_class=type(error).__name__)
        return "redactor_failed"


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
