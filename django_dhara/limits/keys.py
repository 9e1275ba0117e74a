"""Keys and lines.

A key is the name of a limit, and after a tab the value of its `per`, if it has one. The column `line` has the keys of a
task, each with a line feed after it. Tasks with the same keys wait in one line: if the first cannot start, none can.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from inspect import signature
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from django_dhara.limits.options import AnyLimit
    from django_dhara.tasks import Task

#: A line is part of an index entry, which PostgreSQL limits to about 2,700 bytes. A longer value ends in a hash.
MAX_VALUE_BYTES, MAX_LINE_BYTES = 100, 1200


class Lane(NamedTuple):
    """The lines of one function with the same queue and priority."""

    queue: str
    function: str
    priority: int


def key_of(name: str, value: str = "") -> str:
    return f"{name}\t{value}" if value else name


def split(key: str) -> tuple[str, str]:
    """The name of a key's limit, and its value."""
    name, _, value = key.partition("\t")
    return name, value


def keys_of(line: str) -> list[str]:
    return line.split("\n")[:-1]


def value_of(given: object) -> str:
    """The text that stands for a value in a key. 7 and "7" are the same, and so are a value and its text."""
    text = json.dumps(given, sort_keys=True, default=str) if isinstance(given, (list, tuple, dict)) else str(given)
    if not text or not text.isprintable() or text != text.strip():
        text = json.dumps(text)
    data = text.encode()
    if len(data) <= MAX_VALUE_BYTES:
        return text
    return f"{data[: MAX_VALUE_BYTES - 20].decode(errors='ignore')}~{blake2b(data, digest_size=8).hexdigest()}"


def line_of(task: Task, args: Sequence[Any], kwargs: Mapping[str, Any], *, before: str = "") -> str:
    """The line of a call. It calls the project's code if a `per` is a callable.

    Args:
        before: its line so far. Keys of other limits stay in it: other workers may have those, and would add them.
    """
    keys = {limit.name: key_of(limit.name, _value(task, limit, args, kwargs)) for limit in task.limits}
    others = [key for key in keys_of(before) if split(key)[0] not in keys]
    return "".join(f"{key}\n" for key in [*keys.values(), *others])


_signature: Callable[[Any], Any] = lru_cache(maxsize=1000)(signature)


def _value(task: Task, limit: AnyLimit, args: Sequence[Any], kwargs: Mapping[str, Any]) -> str:
    if limit.per is None:
        return ""
    if callable(limit.per):
        return value_of(limit.per(*args, **kwargs))
    bound = _signature(task.func).bind(*[None] * task.takes_context, *args, **kwargs)
    bound.apply_defaults()
    return value_of(bound.arguments[limit.per])


def covers(line: str | None, limits: Sequence[AnyLimit]) -> bool:
    """Does the line have a key for each limit? That of a limit with `fifo`, which is the first, must come first."""
    if not line:
        return False
    found = [(name, bool(value)) for name, value in map(split, keys_of(line))]
    wanted = [(limit.name, limit.per is not None) for limit in limits]
    return all(each in found for each in wanted) and (not limits[0].fifo or found[0] == wanted[0])
