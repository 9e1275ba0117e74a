"""Two log formatters: plain text that is safe from log injection, and JSON with one object per line.

Use them in `LOGGING` or with `dhara_worker --log-format`. They can format records from any logger. They do not require
Django to be set up, because Django configures logging before it loads the apps.
"""

from __future__ import annotations

import json
import logging
import math
from datetime import UTC, datetime
from typing import Any

from django_dhara.encoding.payload import plain

#: The standard attributes of a log record. All others come from `extra`.
_STANDARD_ATTRIBUTES = frozenset(vars(logging.makeLogRecord({}))) | {"message", "asctime", "taskName"}


class LineFormatter(logging.Formatter):
    """Format records as text.

    Control characters are escaped, and continuation lines such as a traceback are indented, so that logged data cannot
    be mistaken for the start of a new record. Records about a run have the same format, whether django_dhara or Django
    logged them.
    """

    def __init__(self, fmt: str = "%(asctime)s %(levelname)s %(name)s: %(message)s", **options: Any) -> None:
        super().__init__(fmt, **options)

    def formatMessage(self, record: logging.LogRecord) -> str:  # noqa: N802
        record.message = self.describe(record)
        return plain(super().formatMessage(record))

    def describe(self, record: logging.LogRecord) -> str:
        """Return the text of a record, without the time and the level."""
        fields = {
            name.removeprefix("dhara_"): value for name, value in vars(record).items() if name.startswith("dhara_")
        }
        event = fields.get("event")
        has_expired = getattr(record, "_dhara_has_expired", False)
        if event in _RUN_EVENTS and fields.get("outcome") in _OUTCOMES and not has_expired:
            fields.setdefault("error_message", getattr(record, "_dhara_error_message", None))
            fields["wait_seconds"] = getattr(record, "_dhara_wait_seconds", None)
            return _describe_run(fields, has_traceback=bool(record.exc_info))
        if event == "task.canceled":
            ending = "expired before it could start" if has_expired else "was canceled"
            return f"CANCELED  {fields['function']} {ending} [{fields['task_id']}]"
        if event == "task.started":
            return f"RUNNING   {fields['function']} started [{fields['task_id']}]"
        if event == "worker.drains" and not getattr(record, "_dhara_was_signaled", True):
            return record.message.rpartition("; ")[0]  # leave out the advice about a second signal
        if event == "worker.check_warns" and fields.get("hint"):
            return f"{record.message} Hint: {fields['hint']}"
        return record.message

    def formatException(self, ei: Any) -> str:  # noqa: N802
        return _indent_lines(super().formatException(ei))

    def formatStack(self, stack_info: str) -> str:  # noqa: N802
        return _indent_lines(super().formatStack(stack_info))

    def format(self, record: logging.LogRecord) -> str:
        cached_text = record.exc_text
        record.exc_text = None  # ignore any traceback text cached by another handler's formatter
        try:
            return super().format(record)
        finally:
            record.exc_text = cached_text


_RUN_EVENTS = frozenset({"task.completed", "task.dead", "task.canceled", "task.rescued", "run.failed", "run.ended"})
#: The phrase to print for each value of the `outcome` field.
_OUTCOMES = {
    "complete": "finished",
    "fail": "failed",
    "time out": "timed out",
    "discard": "failed permanently",
    "snooze": "snoozed",
    "interrupt": "was interrupted",
    "hand back": "was handed back",
    "cancel": "was canceled",
    "lost": "lost its worker",
}


def _describe_run(fields: dict[str, Any], *, has_traceback: bool) -> str:
    """Describe a finished run.

    For example: "PENDING   shop.tasks.ship failed after 120 ms on attempt 1: OSError ... [id]".
    """
    if "step" in fields:
        return _describe_suspension(fields, fields["wait_seconds"])
    text = f"{fields['state']:9} {fields['function']} {_OUTCOMES[fields['outcome']]}"
    if "duration" in fields:
        text += f" after {_format_seconds(fields['duration'])}"
    error = fields.get("error_class", "").rpartition(".")[2]
    if "attempt" in fields and (error or fields["attempt"] > 1):
        text += f" on attempt {fields['attempt']}"
    if error:
        text += ": " + ": ".join(filter(None, (error, fields.get("error_message"))))
    if "then" in fields:
        text += f"; {fields['then']}"
    elif error and fields["event"] == "task.dead" and not has_traceback:
        text += f" (fingerprint {fields['fingerprint']})"
    return f"{text} [{fields['task_id']}]"


def _describe_suspension(fields: dict[str, Any], wait_seconds: float | None) -> str:
    """Describe a run that has ended at a step. `wait_seconds` is None for a wait without a timeout.

    For example: "PENDING   shop.tasks.fulfill ran for 12 ms and waits at 'paid' for up to 24.0 h [id]".
    """
    verb = "continues" if wait_seconds == 0 else "waits"
    text = f"{fields['state']:9} {fields['function']} ran for {_format_seconds(fields['duration'])} and {verb}"
    limit = f" for up to {_format_wait(wait_seconds)}" if wait_seconds else ""
    place = f" at {fields['step']!r}" if fields["step"] else " later"
    return f"{text}{place}{limit} [{fields['task_id']}]"


def _format_wait(seconds: float) -> str:
    if seconds < 7200:
        return _format_seconds(seconds)
    return f"{seconds / 3600:.1f} h" if seconds < 172_800 else f"{seconds / 86_400:.1f} days"


def _format_seconds(seconds: float) -> str:
    """Format a duration. Unlike `humanize`, this does not depend on the active language."""
    if seconds < 0.9995:
        return f"{seconds * 1000:.{1 if seconds < 0.01 else 0}f} ms"
    return f"{seconds:.1f} s" if seconds < 120 else f"{seconds / 60:.1f} min"


def _indent_lines(text: str) -> str:
    return "\n".join(f"    {plain(line)}" for line in text.splitlines())


class JSONFormatter(logging.Formatter):
    """Format records as JSON, one object per line.

    Keys are `time`, `level`, `logger`, `message`, and anything passed in `extra`. Our records also have `event` and its
    fields. Records from a task's function have `task_id`. Records with an exception have its traceback as `exception`.
    """

    def format(self, record: logging.LogRecord) -> str:
        from django_dhara.signals import current_task

        entry: dict[str, Any] = {
            "time": datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds"),
            "level": record.levelname,
            "logger": record.name,
            "message": _safe_message(record),
        }
        for name, value in vars(record).items():
            if name not in _STANDARD_ATTRIBUTES and not name.startswith("_dhara_"):
                entry.setdefault(name.removeprefix("dhara_"), _to_json_value(value))
        if "task_id" not in entry and (task := current_task.get()):
            entry["task_id"] = str(task)
        if record.exc_info:
            entry["exception"] = self.formatException(record.exc_info)
        if record.stack_info:
            entry["stack"] = self.formatStack(record.stack_info)
        return json.dumps(entry)


def _safe_message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except Exception as error:  # noqa: BLE001 - still log the record if its arguments do not match the format
        return f"{record.msg} (formatting its arguments raised {type(error).__name__})"


def _to_json_value(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else str(value)
    if value is None or isinstance(value, (bool, str)):
        return value
    try:
        return json.loads(json.dumps(value, allow_nan=False))
    except Exception:  # noqa: BLE001 - the value can be any object; logging its text is better than losing the record
        return _safe_str(value)


def _safe_str(value: Any) -> str:
    try:
        return str(value)
    except Exception:  # noqa: BLE001
        return f"<{type(value).__name__}>"


#: The formatter for each value of `--log-format`.
FORMATTERS: dict[str, type[logging.Formatter]] = {"text": LineFormatter, "json": JSONFormatter}
