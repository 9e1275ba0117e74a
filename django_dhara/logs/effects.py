"""Tracks what a retry would enqueue again: the tasks that a run has committed without keys, and its mail."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import cached_property, partial
from heapq import heappop, heappush
from itertools import count
from typing import Any

from django.db import transaction

current_effects: ContextVar[Effects | None] = ContextVar("dhara_current_effects", default=None)


class Effects:
    #: The name of a function that a retry would enqueue again, or "" if there is none.
    function = ""
    is_in_step: Callable[[], bool] | None = None
    #: Called when `function` changes. A child process tells its worker, since it may be killed at any time.
    on_change: Callable[[str], None] | None = None
    suppressed_mails = 0

    def __init__(self) -> None:
        #: By the work that would be repeated: the whole "run", the current "step", or the current "row" of `each()`.
        self._functions: dict[str, str] = {}

    @cached_property
    def mail_numbers(self) -> dict[str, MailNumbers]:
        return defaultdict(MailNumbers)

    def add_on_commit(self, connection: Any, function: str) -> None:
        scopes = ["step", "row"] if self.is_in_step and self.is_in_step() else ["run"]
        add = partial(self._update, self._functions, scopes, function)
        if connection.in_atomic_block:
            transaction.on_commit(add, using=connection.alias)
        elif connection.autocommit or connection.connection is None:  # Django does not report a manual commit
            add()

    def forget(self, *scopes: str) -> None:
        """Forget these scopes, or by default everything, including the enqueues whose commit is not reported yet."""
        self._functions = self._functions if scopes else {}
        self._update(self._functions, scopes, "")

    def _update(self, functions: dict[str, str], scopes: Iterable[str], function: str) -> None:
        functions.update(dict.fromkeys(scopes, function))
        before, self.function = self.function, max(self._functions.copy().values(), default="")
        if self.on_change and self.function != before:
            self.on_change(self.function)


class MailNumbers:
    """Numbers the equal messages of a run; see `mail/repeats.py`."""

    def __init__(self) -> None:
        self._new = count()
        self._free: list[int] = []
        #: The numbers of this run's own tasks. One may be freed without a rollback, if an earlier callback has failed.
        self.enqueued: set[int] = set()

    def take(self) -> int:
        return heappop(self._free) if self._free else next(self._new)

    def free(self, number: int) -> None:
        heappush(self._free, number)

    def free_on_rollback(self, number: int, connection: Any) -> None:
        """Django has no hook for a rollback, but it then drops the `on_commit` callbacks without calling them."""
        if connection.in_atomic_block:

            def keep() -> None:
                finalizer.detach()

            finalizer = weakref.finalize(keep, self.free, number)
            transaction.on_commit(keep, using=connection.alias)


@contextmanager
def untracked() -> Iterator[None]:
    token = current_effects.set(None)
    try:
        yield
    finally:
        current_effects.reset(token)
