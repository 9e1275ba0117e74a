"""Tracks the functions that this worker cannot import.

For a while, their tasks are left to other workers, which may have newer code.
"""

from __future__ import annotations

from time import monotonic

from django_dhara.telemetry import log_lines

#: How long the worker skips the tasks of a function that it could not import.
UNKNOWN_SECONDS = 60.0


class UnknownFunctions:
    """The paths of the functions that this worker could not import."""

    def __init__(self) -> None:
        #: The time until which each function is excluded from claims, by the monotonic clock.
        self._until: dict[str, float] = {}

    def add(self, path: str, reason: BaseException | None) -> None:
        """Exclude the function's tasks from claims, and log the reason the first time."""
        if path not in self._until:
            log_lines.FUNCTION_UNKNOWN.log(function=path, reason=reason, seconds=UNKNOWN_SECONDS)
        self._until[path] = monotonic() + UNKNOWN_SECONDS

    def paths(self) -> list[str]:
        """Return the paths of the functions that are currently excluded from claims."""
        if self._until:
            now = monotonic()
            self._until = {path: expiry for path, expiry in self._until.items() if expiry > now}
        return list(self._until)
