"""Implements `context.cleanup()` and `context.fallback()`.

Both kinds of steps start while an exception is being handled, so only the function can say which it means. A
declaration is about the exception that is being handled when its block begins. `step_failures.py` acts on it.
"""

from __future__ import annotations

from asyncio import CancelledError
from dataclasses import dataclass
from itertools import takewhile

from django_dhara.encoding.exceptions import causes
from django_dhara.errors import StepError
from django_dhara.steps.running.handling import Handling

_UNDECLARED = """\
The step {name!r} {outcome}, because it starts while {error} is being handled. Declare what it is for, inside the \
`except` or `finally` block, and then retry the task:

    with context.cleanup():  # retry the code that has failed, and run this only after its last attempt
        context.step({name!r}, ...)

    with context.fallback():  # run this at once, instead of retrying
        context.step({name!r}, ...)

If the handler ends with a Snooze, move its work into the function of the step that has failed instead."""


def undeclared_error(name: str, error: BaseException, *, is_new: bool) -> StepError:
    outcome = "was not run" if is_new else "is stored from an earlier run, but cannot be replayed"
    return StepError(_UNDECLARED.format(name=name, outcome=outcome, error=type(error).__name__))


@dataclass(slots=True, eq=False)
class Declaration:
    """An open block."""

    error: BaseException
    is_cleanup: bool
    has_steps: bool = False

    def as_handling(self) -> Handling:
        error = self.error
        waits = self.is_cleanup and not isinstance(error, GeneratorExit)  # that may come from a `break`
        # Unless the worker has canceled the function, a timeout has. That turns the cancellation into a TimeoutError.
        outgoing = TimeoutError() if isinstance(error, CancelledError) else error
        return Handling(error, outgoing if waits else None, is_declared=True)


class Declarations:
    """The open blocks of one run, from the outside in."""

    def __init__(self) -> None:
        self._open: list[Declaration] = []
        #: The exception whose cleanup has just ended, until another block or step begins.
        self.cleaned_up: BaseException | None = None

    def enter(self, error: BaseException | None, *, is_cleanup: bool) -> Declaration | None:
        """Open a block. It has no effect without an exception, or inside another block for the same one."""
        if error is None or self.covers(error):
            return None
        self._open.append(declaration := Declaration(error, is_cleanup))
        self.cleaned_up = None
        return declaration

    def leave(self, block: Declaration, error: BaseException | None) -> None:
        """Close a block that has ended with `error`."""
        self._open.remove(block)
        if error is None and block.is_cleanup:
            self.cleaned_up = block.error

    def note_step(self) -> None:
        self.cleaned_up = None
        for block in self._open:
            block.has_steps = True

    def covers(self, error: BaseException) -> bool:
        return any(block.error is error for block in self._open)

    def find(self, error: BaseException | None) -> Handling | None:
        """Return what is declared for a step that starts while this exception is being handled.

        The first step of a cleanup has to wait even if it is in a fallback for another exception. A step on another
        thread or in another asyncio task may see no exception.
        """
        if not self._open:
            return None
        waiting = [block for block in reversed(self._open) if block.is_cleanup and not block.has_steps]
        matching = [block for block in reversed(self._open) if error is None or block.error is error]
        return next((block.as_handling() for block in waiting + matching), None)

    def uncovered(self, error: BaseException) -> list[BaseException]:
        """Return the exception and those behind it, up to the first one that has a declaration."""
        return [*takewhile(lambda each: not self.covers(each), causes(error, by_context=True))]
