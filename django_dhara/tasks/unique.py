"""Defines the `Unique` option: if an equal task is already waiting, no new one is added."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from hashlib import blake2b
from typing import Any, Literal

from django_dhara.compat import signature
from django_dhara.durations import to_seconds
from django_dhara.encoding import notes, payload, typed
from django_dhara.tasks.options import UniqueOption
from django_dhara.tasks.parameters import VARIADIC

#: The size limit for the arguments in a key. They may be as large as a task's whole payload.
MAX_BYTES = 50_000_000


class Unique(UniqueOption):
    """Allow at most one waiting task per function, or per value of the named arguments.

        @task(unique=Unique("product_id"))
        def reindex(product_id): ...

    If an equal task is already waiting, `enqueue()` returns that task, with `duplicate=True`.

    Args:
        arguments: names of the function's parameters. If none are given, all calls to the function count as duplicates.
        until: how long a task prevents duplicates: until it has "started", or until it has "ended".
        replace: update the waiting task with the new call's arguments and scheduled time. Combined with `run_after`,
            this debounces the task: it runs once there have been no calls for that long.
        max_wait: with `replace`, the longest delay since the first call, in seconds or as a timedelta.

    Raises:
        ValueError: a value is not valid.
    """

    __slots__ = ("arguments", "max_wait", "replace", "until")

    def __init__(
        self,
        *arguments: str,
        until: Literal["started", "ended"] = "started",
        replace: bool = False,
        max_wait: float | timedelta | None = None,
    ) -> None:
        if until not in ("started", "ended"):
            raise ValueError(f"until must be 'started' or 'ended', not {until!r}.")
        if max_wait is not None and not replace:
            raise ValueError("max_wait requires replace=True, because it limits how long newer calls can delay a task.")
        seconds = None if max_wait is None else to_seconds(max_wait)
        if seconds is not None and not 0 < seconds <= 36_500 * 86_400:
            raise ValueError(f"max_wait must be a positive number of seconds or a timedelta, not {max_wait!r}.")
        self.arguments, self.until, self.replace, self.max_wait = arguments, until, replace, seconds

    def __repr__(self) -> str:
        parts = [*map(repr, self.arguments), f"until={self.until!r}", f"replace={self.replace}"]
        return f"Unique({', '.join(parts)}, max_wait={self.max_wait})"

    def check(self, function: Callable[..., Any]) -> None:
        """Check that the function has these parameters.

        Raises:
            ValueError: a parameter is missing. The message names it and lists the function's parameters.
        """
        names = [name for name, parameter in signature(function).parameters.items() if parameter.kind not in VARIADIC]
        for name in self.arguments:
            if name not in names:
                raise ValueError(f"unique={name!r} is not an argument of {function.__qualname__}({', '.join(names)}).")

    def key(
        self,
        path: str,
        function: Callable[..., Any],
        args: Sequence[Any],
        kwargs: Mapping[str, Any],
        *,
        types: payload.Types | None = None,
    ) -> bytes:
        """Return the key of a call. Calls that count as equal have the same key.

        Args:
            path: the function's dotted path.
            args: the positional arguments, including a placeholder for the context if the function takes one.
            types: the stored type information for `args` and `kwargs`. Calls are compared in their stored form, so a
                UUID equals its string. Instances of different classes are never equal. For example, an order does not
                equal an invoice with the same number.
        """
        if not self.arguments:
            return blake2b(path.encode(), digest_size=16).digest()
        bound = signature(function).bind(*args, **kwargs)
        bound.apply_defaults()
        # Default values also need to be converted.
        values = [typed.to_plain(bound.arguments[name]) for name in self.arguments]
        type_notes = signature(function).bind_partial(*types.args, **types.kwargs).arguments if types else {}
        classes = {
            name: value_classes
            for name in self.arguments
            if (value_classes := notes.ambiguous_classes(type_notes.get(name)))
        }
        encoded = payload.encode(values, classes, max_bytes=MAX_BYTES)
        return blake2b(path.encode() + b"\0" + payload.canonical_hash(encoded), digest_size=16).digest()
