"""Flows: tasks that wait for other tasks.

    operations.py  `chain()`, `batch()` and `Flow`
    inputs.py      results as arguments
    links.py       the rows that say which task waits for which
    link_tasks.py  inserts the links of new tasks
    release.py     held -> pending or canceled: the statement that ends a wait
    advance.py     marks links and releases tasks when their upstreams have ended
    follow_up.py   does that after the commit of an enqueue or of an operator's change
    sweep.py       does it for ends that no process has followed up
    cycles.py      finds parts that wait for their own step
    wait.py        `result.wait()`
    explain.py     describes what a task waits for

A task that waits is HELD, and has a link to each upstream. Many upstreams become the *parts* of a set, so that n tasks
after m others need n + m links. What a running task adds with `context.add()` becomes its parts in the same way.

After a task has ended, a statement of its own marks its links, and another one judges their owners. Of two last
upstreams that end at the same moment, the one that is marked later sees both. Nothing is counted, so there is no row
that all of them wait for. This is only the quick way: if a worker dies in between, the sweep does the same.
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.flows.operations import Flow, batch, chain

__all__ = ["Flow", "batch", "chain"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
