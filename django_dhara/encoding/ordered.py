"""Sets that are iterated in the same order in every process, for tasks that replay.

Python randomizes the hashes of text in each process, and with them the order of a set. A task that numbers its steps
by `enumerate(customers)` would then give a name to another customer in each run.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import fields, is_dataclass
from datetime import datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

from django.db.models import Model

from django_dhara.encoding.typed import to_plain

#: True in the run of a task that takes a context, since only such a task can have steps.
keeps_order: ContextVar[bool] = ContextVar("dhara_keeps_order", default=False)


def restore_set(cls: Any, items: list[Any]) -> Any:
    """Return the items as a `set` or a `frozenset`, or as its sorted subclass if a replay needs that."""
    if not keeps_order.get() or all(map(_has_fixed_hash, items)):
        return cls(items)
    return SortedSet(items) if cls is set else SortedFrozenset(items)


def _has_fixed_hash(item: Any) -> bool:
    """Sets of such items already have a fixed order. It must not change, because waiting tasks rely on it."""
    if isinstance(item, Model):
        return _has_fixed_hash(item.pk)
    if isinstance(item, tuple | frozenset):
        return all(map(_has_fixed_hash, item))
    if is_dataclass(item):
        return type(item).__hash__ is not object.__hash__ and all(
            _has_fixed_hash(getattr(item, field.name)) for field in fields(item)
        )
    if isinstance(item, datetime):
        return item.tzinfo is not None
    return type(item).__hash__ in _FIXED_HASHES


_FIXED_HASHES: set[Any] = {cls.__hash__ for cls in (int, float, Decimal, UUID, timedelta)}


def _sort_key(item: Any) -> tuple[str, str]:
    text = item if type(item) is str else json.dumps(to_plain(item), sort_keys=True, default=repr)
    return text, type(item).__name__


class _Sorted:
    __slots__ = ()
    #: The built-in class. The encoder treats the subclass like it.
    stands_for: Any

    def __iter__(self) -> Iterator[Any]:
        return iter(sorted(self.stands_for.__iter__(self), key=_sort_key))

    def __repr__(self) -> str:
        text = f"{{{', '.join(map(repr, self))}}}"
        return repr(self.stands_for()) if text == "{}" else text if self.stands_for is set else f"frozenset({text})"


class SortedSet(_Sorted, set[Any]):
    """A set that is iterated in sorted order. So are the sets that its operators and methods return."""

    stands_for = set

    def pop(self) -> Any:
        queue = vars(self).setdefault("_queue", [])  # sorting for each item would take quadratic time
        while self:
            queue += [] if queue else reversed([*self])
            if (item := queue.pop()) in self:
                self.remove(item)
                return item
        return super().pop()


class SortedFrozenset(_Sorted, frozenset[Any]):
    """The frozen form of `SortedSet`."""

    __slots__ = ()
    stands_for = frozenset


def _returning_sorted(name: str) -> Callable[..., Any]:
    def method(self: Any, *others: Iterable[Any]) -> Any:
        result = getattr(self.stands_for, name)(self, *others)
        if result is NotImplemented:
            return result
        return SortedSet(result) if isinstance(result, set) else SortedFrozenset(result)

    return method


for _name in (
    *("copy", "union", "intersection", "difference", "symmetric_difference"),
    *(f"__{side}{operator}__" for operator in ("or", "and", "sub", "xor") for side in ("", "r")),
):
    setattr(_Sorted, _name, _returning_sorted(_name))
