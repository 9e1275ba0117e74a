"""Once Dhara has refused a step, that decides the outcome of the run, whatever the function catches or returns."""

from __future__ import annotations

import sys
from types import TracebackType

from django_dhara.errors import Suspended


class Decision:
    """Holds the first refusal of a run: a wait, a cancellation, a lost lease, a mistake, or an error while storing."""

    def __init__(self) -> None:
        self._refusal: BaseException | None = None
        self._traceback: TracebackType | None = None

    def refuse(self, error: BaseException, *, traceback: TracebackType | None = None) -> BaseException:
        """Decide the run, unless it is decided already. Return the exception, for the caller to raise.

        Args:
            traceback: the traceback to record, for an exception of the function's own that is raised again.
        """
        if self._refusal is None:
            self._refusal, self._traceback = error, traceback
        return error

    def raise_if_decided(self) -> None:
        if self._refusal is not None:
            raise self._refusal

    def stop_if_ignored(self) -> None:
        """Like `raise_if_decided`, for a function that asks for another step.

        A `finally` block gets the same exception again. But a function that has swallowed the exception might do so in
        an endless loop, so it gets one that `except Exception` does not catch.
        """
        if self._refusal is not None:
            is_handling = isinstance(self._refusal, Suspended) or sys.exception() is self._refusal
            raise self._refusal if is_handling else Suspended()

    def refusal(self) -> BaseException | None:
        """Return the refusal, for the outcome of the run."""
        if self._refusal is not None and self._traceback is not None:
            BaseException.with_traceback(self._refusal, self._traceback)
        return self._refusal
