"""Improves the error raised by a blocking call in async code, so that it suggests the async alternative.

Django raises `SynchronousOnlyOperation` when a query runs on an event loop. This module only rewrites that error's
message and adds no check of its own. Calls that need no database, such as those to the test backends, therefore keep
working in async code.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import ParamSpec, TypeVar

from django.core.exceptions import SynchronousOnlyOperation

P = ParamSpec("P")
R = TypeVar("R")


def blocking(async_name: str | None = None) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Decorate a public function that queries the database, to improve the error that it raises in async code.

    If one decorated function calls another, the error message names the outermost function.

    Args:
        async_name: the name of the function's async version, if it has one.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        name = function.__name__
        remedy = f"await {async_name}(...)" if async_name else f"await sync_to_async({name})(...)"

        @wraps(function)
        def call(*args: P.args, **kwargs: P.kwargs) -> R:
            try:
                return function(*args, **kwargs)
            except SynchronousOnlyOperation as error:
                explain(error, f"{name}()", remedy)
                raise

        return call

    return decorate


def explain(error: SynchronousOnlyOperation, call: str, remedy: str) -> None:
    """Rewrite the error's message. Hot paths call this from an `except` clause, to avoid the decorator's overhead."""
    error.args = (f"You cannot use {call} in an async context, because it blocks. Use `{remedy}` instead.",)
