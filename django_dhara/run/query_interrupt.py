"""Decides how a cancel interrupts a plain function in a child process, so that its connections stay usable."""

from __future__ import annotations

from asyncio import CancelledError
from traceback import walk_stack
from types import FrameType

#: An exception in these packages would leave a query or a transaction half done.
_DATABASE = ("psycopg.", "django.db.backends.", "django.db.transaction.")


class QueryInterrupted(CancelledError, KeyboardInterrupt):
    """A CancelledError during a query. psycopg cancels the query and reads its answer only for a KeyboardInterrupt."""


def exception_for(frame: FrameType | None) -> type[CancelledError] | None:
    """The exception to raise in this frame. None: it is in the middle of database work, so try again in a moment."""
    if frame is None:
        return CancelledError
    module = _module(frame)
    if module == "psycopg.waiting." or (module == "psycopg.connection." and frame.f_code.co_name == "wait"):
        return QueryInterrupted
    return None if any(_module(each).startswith(_DATABASE) for each, _ in walk_stack(frame)) else CancelledError


def _module(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}."
