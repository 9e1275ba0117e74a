"""Writes the log events that `log_lines.py` declares.

A log record carries the event name as `dhara_event` and each field as `dhara_<field>`, so that these attributes do not
collide with Python's or with those of a project's record factory. Messages are single lines without control characters,
so that a queue name or an external error message cannot forge log lines.
"""

from __future__ import annotations

import logging
import re
import threading
from collections.abc import Hashable
from dataclasses import dataclass
from time import monotonic
from typing import Any
from uuid import UUID

from django_dhara.encoding.payload import plain

#: Longer field values are truncated. The full text of an error is in the database.
MAX_CHARACTERS = 500
#: The initial and the maximum pause, in seconds, between repeats of a throttled message. The pause doubles each time
#: the message is logged. It is reset once the message has not occurred for twice the length of the current pause.
PAUSE_SECONDS, MAX_PAUSE_SECONDS = 10.0, 600.0
#: The maximum number of distinct messages that the throttle tracks. Beyond that, the oldest is dropped.
MAX_THROTTLED_MESSAGES = 1000


class LogThrottle:
    """Limits how often a repeated message is logged."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._states: dict[Hashable, _ThrottleState] = {}

    def due(self, reason: Hashable) -> int | None:
        """Return None if the message should be suppressed. Otherwise, return the number of suppressed repeats.

        Repeats are counted from the last time the message was logged. `reason` is the key that identifies the message.
        """
        now = monotonic()
        with self._lock:
            state = self._states.get(reason)
            if state is None or now > state.last_seen + 2 * state.pause:
                self._states.pop(reason, None)
                if len(self._states) >= MAX_THROTTLED_MESSAGES:
                    del self._states[next(iter(self._states))]
                self._states[reason] = _ThrottleState(now + PAUSE_SECONDS, PAUSE_SECONDS, now)
                return 0
            state.last_seen = now
            if now < state.silent_until:
                state.suppressed += 1
                return None
            state.pause = min(state.pause * 2, MAX_PAUSE_SECONDS)
            state.silent_until = now + state.pause
            suppressed, state.suppressed = state.suppressed, 0
            return suppressed


@dataclass(slots=True)
class _ThrottleState:
    silent_until: float
    pause: float
    last_seen: float
    suppressed: int = 0


_throttle = LogThrottle()


@dataclass(frozen=True, slots=True)
class Event:
    """A type of log record, with a name, a level, and a message template that contains its fields."""

    name: str
    level: int
    text: str
    logger: logging.Logger
    #: Additional fields that are set on the record but do not appear in the message.
    more: tuple[str, ...] = ()

    @property
    def fields(self) -> tuple[str, ...]:
        """The names of all fields. Each one is set on the log record as `dhara_<field>`."""
        return tuple(dict.fromkeys((*re.findall(r"%\((\w+)\)", self.text), *self.more)))

    @property
    def is_enabled(self) -> bool:
        return self.logger.isEnabledFor(self.level)

    def log(self, *, exc_info: Any = None, **values: Any) -> None:
        """Log the event. Fields that are not in the message text become attributes of the record only."""
        if self.is_enabled:
            self._write(self.text, values, exc_info)

    def log_throttled(self, about: Hashable, /, *, exc_info: Any = None, **values: Any) -> bool:
        """Log the event with throttling. Repeats with the same `about` key are logged at increasing intervals.

        The next message that is logged says how many were suppressed.

        Returns:
            True if the event was logged, and False if it was suppressed.
        """
        suppressed = _throttle.due((self.name, about)) if self.is_enabled else None
        if suppressed:
            text = f"{self.text} (%(left_out)d similar messages were suppressed)"
            self._write(text, {**values, "left_out": suppressed}, exc_info)
        elif suppressed is not None:
            self._write(self.text, values, exc_info)
        return suppressed is not None

    def build_record(self, error: BaseException | None, values: dict[str, Any]) -> logging.LogRecord:
        """Return the record that `log()` would write."""
        fields, extra = self._convert(values)
        exc_info = None if error is None else (type(error), error, error.__traceback__)
        return self.logger.makeRecord(self.logger.name, self.level, "", 0, self.text, (fields,), exc_info, extra=extra)

    def _write(self, text: str, values: dict[str, Any], exc_info: Any) -> None:
        fields, extra = self._convert(values)
        args = [fields] if fields else []
        self.logger.log(self.level, text, *args, exc_info=exc_info, extra=extra, stacklevel=3)

    def _convert(self, values: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the arguments of the message, and the attributes of the record."""
        fields = {name: to_log_value(value) for name, value in values.items()}
        return fields, {"dhara_event": self.name, **{attribute_name(name): value for name, value in fields.items()}}


class EventLogger:
    """Declares the events of one logger. `more` names the fields that do not appear in an event's text."""

    def __init__(self, name: str) -> None:
        self._logger = logging.getLogger(name)

    def debug(self, name: str, text: str, *more: str) -> Event:
        return Event(name, logging.DEBUG, text, self._logger, more)

    def info(self, name: str, text: str, *more: str) -> Event:
        return Event(name, logging.INFO, text, self._logger, more)

    def warning(self, name: str, text: str, *more: str) -> Event:
        return Event(name, logging.WARNING, text, self._logger, more)

    def error(self, name: str, text: str, *more: str) -> Event:
        return Event(name, logging.ERROR, text, self._logger, more)


def attribute_name(field: str) -> str:
    """Return the name of the record attribute that holds a field.

    A name that starts with an underscore is not a public field. Only `LineFormatter` uses such a value.
    """
    return f"_dhara{field}" if field.startswith("_") else f"dhara_{field}"


def to_log_value(value: Any) -> Any:
    """Convert a value for a log field. Numbers are unchanged, and other values become a single short line."""
    if value is None or isinstance(value, (bool, int, float)):
        return value
    text = str(value) if isinstance(value, (str, UUID)) else one_line(value)
    return plain(text if len(text) <= MAX_CHARACTERS else f"{text[:MAX_CHARACTERS]}…")


def one_line(error: object) -> str:
    """Return an exception's message on a single line, or its class name if the message is empty or `str()` raises."""
    try:
        return " ".join(str(error).split()) or type(error).__name__
    except Exception:  # noqa: BLE001
        return type(error).__name__
