"""Decides how to interrupt a canceled synchronous function in a child process so that its connections stay usable."""

from __future__ import annotations

from asyncio import CancelledError
from traceback import walk_stack
from types import FrameType

#: Raising an exception inside these packages would leave a query or a transaction unfinished.
_DATABASE_PACKAGES = ("psycopg.", "django.db.backends.", "django.db.transaction.")


class QueryInterrupted(CancelledError, KeyboardInterrupt):
    """A CancelledError raised during a query.

    It also subclasses KeyboardInterrupt, because only that exception makes psycopg cancel the query cleanly and read
    the server's response.
    """


def exception_for(frame: FrameType | None) -> type[CancelledError] | None:
    """Return the exception to raise in this frame.

    Return None if a database operation is in progress, in which case the caller must try again later.
    """
    if frame is None:
        return CancelledError
    module = _module_prefix(frame)
    if module == "psycopg.waiting." or (module == "psycopg.connection." and frame.f_code.co_name == "wait"):
        return QueryInterrupted
    return (
        None
        if any(_module_prefix(caller).startswith(_DATABASE_PACKAGES) for caller, _ in walk_stack(frame))
        else CancelledError
    )


def _module_prefix(frame: FrameType) -> str:
    return f"{frame.f_globals.get('__name__')}."
