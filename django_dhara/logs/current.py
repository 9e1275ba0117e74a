"""The run to which the log records and warnings of this context belong."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from django_dhara.conf import Options
    from django_dhara.lifecycle import Claim
    from django_dhara.logs.lines import Line
    from django_dhara.states import Outcome
    from django_dhara.telemetry.task_warnings import TaskWarning


class WarnedRun(Protocol):
    """A run that accepts warnings about its task."""

    @property
    def claim(self) -> Claim: ...
    def add_warning(self, warning: TaskWarning) -> None: ...


class CapturedRun(WarnedRun, Protocol):
    """A run that accepts lines for its log until it has an outcome."""

    @property
    def options(self) -> Options: ...
    @property
    def outcome(self) -> Outcome | None: ...
    def add_line(self, line: Line) -> None: ...


#: The same run as `lifecycle.current.current_run`, with the members that a log needs. Always set both together.
captured_run: ContextVar[CapturedRun | None] = ContextVar("dhara_captured_run", default=None)
