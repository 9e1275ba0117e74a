"""Lets the code that a task function calls find out which task is running, and how much time it has."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from django_dhara.conf import Options
    from django_dhara.lifecycle.claim import Claim


class CurrentRun(Protocol):
    """The part of a run that code inside a task may use. `Run` in `run/state.py` implements it."""

    @property
    def claim(self) -> Claim: ...
    @property
    def alias(self) -> str: ...
    @property
    def options(self) -> Options: ...
    @property
    def rules(self) -> Options: ...
    @property
    def seconds(self) -> float | None: ...
    @property
    def timeout(self) -> float: ...
    @property
    def soft_timeout(self) -> float | None: ...
    def note_caught_cancellation(self) -> None: ...


#: The run whose function is executing in this context.
current_run: ContextVar[CurrentRun | None] = ContextVar("dhara_current_run", default=None)
