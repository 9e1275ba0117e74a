"""Celery's calls block, and projects make them in `async def` all the same. Django refuses queries there."""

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
    """Decorate a function that queries. On an event loop it gets a thread and a connection, and the loop waits."""

    @wraps(function)
    def call(*args: P.args, **kwargs: P.kwargs) -> R:
        if not _is_on_loop():
            return function(*args, **kwargs)
        context = copy_context()
        with ThreadPoolExecutor(1, "dhara-celery") as thread:
            answer = thread.submit(lambda: context.run(function, *args, **kwargs))
            thread.submit(context.run, connections.close_all)
        return answer.result()

    return call


def _is_on_loop() -> bool:
    try:
        get_running_loop()
    except RuntimeError:
        return False
    return True
