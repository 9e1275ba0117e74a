"""Once Dhara has refused a step, that decides the outcome of the run, whatever the function catches or returns."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import TracebackType
from typing import Generic, TypeVar

from django_dhara.errors import Suspended

T = TypeVar("T")


class Block(Generic[T]):
    """A context manager that provides `value`, and calls `on_exit` with the block's exception or with None.

    `@contextmanager` does not let all exceptions pass: it fails for StopIteration, and for a frozen dataclass.
    """

    def __init__(
        self, value: T, on_exit: Callable[[BaseException | None], None], on_enter: Callable[[], None] | None = None
    ) -> None:
        self._value, self._on_exit, self._on_enter = value, on_exit, on_enter

    def __enter__(self) -> T:
        if self._on_enter:
            self._on_enter()
        return self._value

    def __exit__(self, cls: object, error: BaseException | None, traceback: object) -> None:
        self._on_exit(error)

    async def __aenter__(self) -> T:
        """A needless `async with context.cleanup()` must work, since the slip might only show after a real failure."""
        return self.__enter__()

    async def __aexit__(self, cls: object, error: BaseException | None, traceback: object) -> None:
        self._on_exit(error)


class Decision:
    """Holds the first refusal of a run: a wait, a cancellation, a lost lease, a mistake, or an error while storing."""

    def __init__(self) -> None:
        self._refusal: BaseException | None = None
        self._traceback: TracebackType | None = None

    def refuse(self, error: BaseException, *, keeps_traceback: bool = False) -> BaseException:
        """Decide the run, unless it is decided already. Return the exception, for the caller to raise.

        Args:
            keeps_traceback: record the exception as it is now, because it is about to be raised a second time.
        """
        if self._refusal is None:
            self._refusal, self._traceback = error, error.__traceback__ if keeps_traceback else None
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
