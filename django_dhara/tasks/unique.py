"""Defines the `Unique` option: if an equal task is already waiting, no new one is added."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from hashlib import blake2b
from typing import Any, Literal

from django_dhara.compat import DjangoTask, InvalidTask, signature
from django_dhara.durations import to_seconds
from django_dhara.encoding import notes, payload, typed
from django_dhara.tasks.parameters import VARIADIC, parameters_of

#: The size limit for the arguments in a key. They may be as large as a task's whole payload.
MAX_BYTES = 50_000_000


class Unique:
    """Allow at most one waiting task per value of the named arguments.

        @task(unique=Unique("product_id"))
        def reindex(product_id): ...

    If an equal task is already waiting, `enqueue()` returns that task, with `duplicate=True`.

    Args:
        arguments: names of the function's parameters.
        compare: instead of names, "all" to compare all arguments, or "none" to treat all calls as equal.
        until: how long a task prevents duplicates: until it has "started", or until it has "ended".
        replace: update the waiting task with the new call's arguments and scheduled time. Combined with `run_after`,
            this debounces the task: it runs once there have been no calls for that long.
        max_wait: with `replace`, the longest delay since the first call, in seconds or as a timedelta.

    Raises:
        ValueError: a value is not valid.
    """

    __slots__ = ("arguments", "compare", "max_wait", "replace", "until")

    def __init__(
        self,
        *arguments: str,
        compare: Literal["all", "none"] | None = None,
        until: Literal["started", "ended"] = "started",
        replace: bool = False,
        max_wait: float | timedelta | None = None,
    ) -> None:
        if compare not in ([None] if arguments else [None, "all", "none"]):
            raise ValueError(f"Unique takes either argument names or compare='all' or 'none', not compare={compare!r}.")
        if until not in ("started", "ended"):
            raise ValueError(f"until must be 'started' or 'ended', not {until!r}.")
        if max_wait is not None and not replace:
            raise ValueError("max_wait requires replace=True, because it limits how long newer calls can delay a task.")
        seconds = None if max_wait is None else to_seconds(max_wait)
        if seconds is not None and not 0 < seconds <= 36_500 * 86_400:
            raise ValueError(f"max_wait must be a positive number of seconds or a timedelta, not {max_wait!r}.")
        self.arguments, self.compare = arguments, compare
        self.until, self.replace, self.max_wait = until, replace, seconds

    def __repr__(self) -> str:
        parts = [f"compare={self.compare!r}"] if self.compare else [*map(repr, self.arguments)]
        parts += [f"until={self.until!r}", f"replace={self.replace}", f"max_wait={self.max_wait}"]
        return f"Unique({', '.join(parts)})"

    def check(self, task: DjangoTask) -> None:
        """Raise InvalidTask unless this option says which of the function's parameters to compare."""
        function = task.func
        if not (self.arguments or self.compare) and parameters_of(task):
            raise InvalidTask(
                f"{function.__qualname__}() has parameters, so Unique() must say which calls are equal. Name the "
                'arguments to compare, or use Unique(compare="all") to run each different call, or '
                'Unique(compare="none") if any one call is enough.'
            )
        names = [name for name, parameter in signature(function).parameters.items() if parameter.kind not in VARIADIC]
        for name in self.arguments:
            if name not in names:
                raise InvalidTask(f"unique={name!r} is not an argument of {function.__qualname__}({', '.join(names)}).")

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
        names = list(signature(function).parameters) if self.compare == "all" else self.arguments
        if not names:
            return blake2b(path.encode(), digest_size=16).digest()
        bound = signature(function).bind(*args, **kwargs)
        bound.apply_defaults()
        # Default values also need to be converted.
        values = [typed.to_plain(bound.arguments[name]) for name in names]
        type_notes = signature(function).bind_partial(*types.args, **types.kwargs).arguments if types else {}
        classes = {name: found for name in names if (found := notes.ambiguous_classes(type_notes.get(name)))}
        encoded = payload.encode(values, classes, max_bytes=MAX_BYTES)
        return blake2b(path.encode() + b"\0" + payload.canonical_hash(encoded), digest_size=16).digest()
