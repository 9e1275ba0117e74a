"""Defines the terms "key", "line" and "lane". `tasks/limit_keys.py` builds and parses the keys.

A *key* is the name of a limit. If the limit has `per`, the name is followed by a tab and the `per` value. A *line*
consists of the waiting tasks that have the same keys: if the first of these tasks is blocked by a limit, so are all the
others. The column `line` stores a task's keys, each followed by a line feed. A *lane* consists of the lines of one
function in one queue at one priority.
"""

# ruff: noqa: PLC0414 - other modules import these names from here

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from django_dhara.tasks.limit_keys import format_key_value as format_key_value
from django_dhara.tasks.limit_keys import line_of as line_of
from django_dhara.tasks.limit_keys import make_limit_key as make_limit_key
from django_dhara.tasks.limit_keys import split_key as split_key
from django_dhara.tasks.limit_keys import split_line as split_line

if TYPE_CHECKING:
    from django_dhara.tasks.limits import AnyLimit


class Lane(NamedTuple):
    """Identifies the waiting tasks that have the same queue, function and priority."""

    queue: str
    function: str
    priority: int


class Position(NamedTuple):
    """Where a search of an index starts: a task's `run_at` or `enqueued_at`, and its id. Both are PostgreSQL's text."""

    at: str
    id: str


START = Position("-infinity", "00000000-0000-0000-0000-000000000000")


def has_all_limit_keys(line: str | None, limits: Sequence[AnyLimit]) -> bool:
    """Return whether `line` has a key for each limit. The key of a `fifo` limit, always `limits[0]`, must be first."""
    if not line:
        return False
    actual_keys = [(name, bool(value)) for name, value in map(split_key, split_line(line))]
    expected_keys = [(limit.name, limit.per is not None) for limit in limits]
    return all(key in actual_keys for key in expected_keys) and (
        not limits[0].fifo or actual_keys[0] == expected_keys[0]
    )


def with_key(line: str, limits: Sequence[AnyLimit], key: str) -> str:
    """Return the keys that `line` has for these limits, followed by one more key."""
    found = {(split_key(each)[0], "\t" in each): each for each in reversed(split_line(line))}
    own_keys = [found[limit.name, limit.per is not None] for limit in limits]
    return "".join(f"{each}\n" for each in dict.fromkeys([*own_keys, key]))
