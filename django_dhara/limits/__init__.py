"""Limits and rates: how many tasks run at once, and how often they start.

options.py       `Limit` and `Rate`
operations.py    `set()`, `reset()`, `pause()` and `resume()`
keys.py          the keys of a task; tasks with the same keys wait in one line
rules.py         the limits that the code declares, and which of them apply
overrides.py     the numbers and pauses that people have set
capacity.py      counts how many more tasks each key lets start
fairness.py      chooses the lines that come next
claim.py         held -> running: the statement that starts limited tasks
claimer.py       a worker's way through all of this
rate_tokens.py   `Rate.take()` and `throttle()`, for running functions
token_waiter.py  reserves the token that a function waits for, and returns it
explain.py       describes what a task waits for
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.limits.operations import (
    pause,
    reset,
    resume,
    set,  # noqa: A004
)
from django_dhara.limits.options import Limit, Rate

__all__ = ["Limit", "Rate", "pause", "reset", "resume", "set"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
