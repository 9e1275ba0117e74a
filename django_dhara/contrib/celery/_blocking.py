"""Makes Celery's blocking calls work in `async def` code, where Django does not normally allow database queries."""

from __future__ import annotations

from asyncio import get_running_loop
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import wraps
from typing import ParamSpec, TypeVar

from django.db import connections

P = ParamSpec("P")
R = TypeVar("R")


def blocking(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function that queries the database, so that it can also be called from async code.

    When called from an event loop, the function runs in a separate thread with its own database connection. The event
    loop is blocked until the function returns.
    """

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        if not _is_on_loop():
            return function(*args, **kwargs)
        context = copy_context()
        with ThreadPoolExecutor(1, "dhara-celery") as executor:
            future = executor.submit(lambda: context.run(function, *args, **kwargs))
            executor.submit(context.run, connections.close_all)
        return future.result()

    return call


def _is_on_loop() -> bool:
    try:
        get_running_loop()
    except RuntimeError:
        return False
    return True
