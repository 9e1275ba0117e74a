"""Functions that cannot be imported here. Their tasks are left to other workers for a while, which may be newer."""

from __future__ import annotations

from time import monotonic

from django_dhara.telemetry import log_lines

#: How long tasks are not claimed whose function cannot be imported here.
UNKNOWN_SECONDS = 60.0


class UnknownFunctions:
    """The paths of these functions."""

    def __init__(self) -> None:
        #: Until when each is left out, by the monotonic clock.
        self._until: dict[str, float] = {}

    def add(self, path: str, reason: BaseException | None) -> None:
        """Leave its tasks out from now on, and log the reason the first time."""
        if path not in self._until:
            log_lines.FUNCTION_UNKNOWN.log(function=path, reason=reason, seconds=UNKNOWN_SECONDS)
        self._until[path] = monotonic() + UNKNOWN_SECONDS

    def paths(self) -> list[str]:
        """Those whose tasks are left out now."""
        if self._until:
            now = monotonic()
            self._until = {path: until for path, until in self._until.items() if until > now}
        return list(self._until)
