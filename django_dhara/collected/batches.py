"""Decides which of the waiting values of a group go into which task."""

from __future__ import annotations

import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from django_dhara.collected.values import Value, comparable, join_values, split_list
from django_dhara.encoding import payload, stored_options
from django_dhara.encoding.jsonb import compact
from django_dhara.tasks.rows import add_objects


class WaitingCall(NamedTuple):
    """A stored call; see the model `CollectedCall`. The payload and the metadata are JSON text."""

    id: int
    group_key: str
    number: int
    is_due: bool
    size: int
    is_distinct: bool
    payload: str
    metadata: str


@dataclass(slots=True)
class Batch:
    """The values for one task."""

    #: The oldest of its calls, from which the task gets its other arguments and its options.
    first: WaitingCall
    argument: str
    #: How many more bytes the payload may have.
    room: int
    values: list[Value] = field(default_factory=list)
    #: For the id of each of its calls, how many of that call's values come after this batch.
    remaining: dict[int, int] = field(default_factory=dict)
    #: The number of values, including the dropped ones.
    number: int = 0
    is_due: bool = False
    _identities: set[str] = field(default_factory=set)

    def add(self, value: Value) -> bool:
        """Add a value, or drop it as a duplicate. Return False if it does not fit."""
        identity = json.dumps(comparable(*value), sort_keys=True) if self.first.is_distinct else ""
        if not (identity and identity in self._identities):
            length = len(compact(value.plain).encode()) + 1
            if self.values and (len(self.values) == self.first.size or length > self.room):
                return False
            self.values.append(value)
            self._identities.add(identity)
            self.room -= length
        self.number += 1
        return True

    def encode(self) -> tuple[payload.Encoded, str | None]:
        """Return the arguments and the metadata of the task."""
        call = json.loads(self.first.payload)
        call["kwargs"][self.argument], note = join_values(self.values)
        if note or "types" in call:
            call.setdefault("types", {"args": [], "kwargs": {}})["kwargs"][self.argument] = note
            call["ended"] = payload.TYPED_MARK
        encoded = payload.read(compact(call))
        return encoded, add_objects(self.first.metadata, encoded)


def form_batches(calls: Sequence[WaitingCall], max_bytes: int, *, is_whole_group: bool = True) -> list[Batch]:
    """Return the batches that are full or due, given the oldest calls of one group in their order.

    Args:
        is_whole_group: False if the group may have further calls, which could fill the last batch.
    """
    batches = list(_fill_batches(calls, max_bytes))
    last = batches[-1]
    return batches if last.number >= last.first.size or (last.is_due and is_whole_group) else batches[:-1]


def _fill_batches(calls: Sequence[WaitingCall], max_bytes: int) -> Iterator[Batch]:
    argument = stored_options.collected_argument(calls[0].metadata) or ""
    batch = _start_batch(calls[0], argument, max_bytes)
    for call in calls:
        stored = payload.read(call.payload)
        values = split_list(stored.kwargs[argument], stored.types and stored.types.kwargs.get(argument))
        for position, value in enumerate(values[-call.number :], start=1):
            if not batch.add(value):
                yield batch
                batch = _start_batch(call, argument, max_bytes)
                batch.add(value)
            batch.remaining[call.id] = call.number - position
            batch.is_due |= call.is_due
    yield batch


def _start_batch(first: WaitingCall, argument: str, max_bytes: int) -> Batch:
    others = compact({"args": [], "kwargs": payload.read(first.payload).kwargs | {argument: []}})
    return Batch(first, argument, max_bytes - len(others.encode()) + 1)  # the first value needs no comma
