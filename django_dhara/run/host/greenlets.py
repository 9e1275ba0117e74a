"""Lets an exception reach a function that waits for another greenlet, as it does in Playwright's synchronous API.

Raising the exception in the other greenlet would end that one, and the function could no longer use it to clean up.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from types import FrameType
from typing import Any


def function_frame(frame: FrameType | None) -> FrameType | None:
    """Return the frame in which this thread's function waits for another greenlet, or else `frame`."""
    return frame if (waiting := _waiting_greenlet()) is None else waiting.gr_frame


def raise_in_function(exception: type[BaseException]) -> None:
    """Raise the exception in this thread's function. On another greenlet, this returns when that one is resumed."""
    if (waiting := _waiting_greenlet()) is None:
        raise exception
    waiting.throw(exception)


def _waiting_greenlet() -> Any:
    """Return the thread's first greenlet, on which functions are called, unless it is the current one."""
    get_current = getattr(sys.modules.get("greenlet"), "getcurrent", None)
    greenlet = get_current and get_current().parent
    while greenlet is not None and greenlet.parent is not None:
        greenlet = greenlet.parent
    return greenlet


@contextmanager
def on_resume(check: Callable[[FrameType], None]) -> Iterator[None]:
    """Call `check` with the function's frame whenever it continues after another greenlet. `check` may raise."""
    if (greenlet := _import_greenlet()) is None:
        yield
        return

    def trace(event: str, greenlets: tuple[Any, Any]) -> None:
        if previous is not None:
            previous(event, greenlets)
        if event == "switch" and greenlets[1].parent is None:
            check(sys._getframe(1))  # noqa: SLF001

    previous = greenlet.settrace(trace)
    try:
        yield
    finally:
        greenlet.settrace(previous)


@cache
def _import_greenlet() -> Any:
    try:
        return import_module("greenlet")
    except ImportError:
        return None
