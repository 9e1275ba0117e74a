"""Limits, rates and breakers: how many tasks run at once, how often they start, and whether they start at all.

operations.py     `set()`, `reset()`, `pause()`, `resume()` and `try_now()`
keys.py           the terms "key", "line" and "lane"
rules.py          the limits that the code declares, and which of them apply
overrides.py      the limit values and pauses that are set at run time
capacity.py       counts how many more tasks may start under each key
holders.py        finds the tasks that hold a key's permits
fifo.py           finds the oldest waiting task of a `fifo` key
fairness.py       the round-robin order in which a worker serves the waiting tasks
claim.py          the SQL statement that claims limited tasks
claim_planner.py  decides which limited tasks a worker claims next
rate_tokens.py    `Rate.take()` and `throttle()`, for running functions
token_waiter.py   reserves a token for a waiting function, and returns it if it is not used
batch_tokens.py   takes the tokens for a batch of `each()`
breakers.py       the state of a breaker's keys
breaker_tasks.py  chooses the probes of open keys, and gives up on their tasks
breaker_errors.py decides whether the exception of a run counts for its breakers
probe_now.py      ends the pause of open keys on request
explain.py        describes what a task waits for

The options `Limit`, `Rate` and `Breaker` are defined in `tasks/limits.py`.
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use
from django_dhara.tasks.limits import Breaker, Limit, Rate

if TYPE_CHECKING:
    from django_dhara.limits.operations import (
        pause,
        reset,
        resume,
        set,  # noqa: A004
        try_now,
    )

__all__ = ["Breaker", "Limit", "Rate", "pause", "reset", "resume", "set", "try_now"]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(__name__, {"operations": "pause reset resume set try_now"})
