"""Flows: tasks that wait for other tasks.

    operations.py  `chain()` and `batch()`
    groups.py      lets the result of `chain()` or `batch()` stand for all of its tasks
    jobs.py        finds the subtasks and called tasks that are canceled and revived with a task
    inputs.py      passes the results of other tasks as arguments
    links.py       the rows that record which task waits for which
    link_tasks.py  inserts the links of new tasks
    release.py     the statement that releases or cancels a waiting task
    advance.py     updates links and releases tasks when their upstreams have ended
    follow_up.py   advances flows after a new task or an operator's change has been committed
    sweep.py       periodically advances any flows that were not advanced when a task ended
    cycles.py      finds subtasks that wait for the task that added them
    wait_again.py  makes a released task wait again when a task that it depends on is revived
    copies.py      finds the copies and the original of a task, and gives a retried task their place in flows
    waits.py       wakes the tasks whose message has arrived, or whose called tasks have ended
    wait.py        `result.wait()`
    explain.py     describes what a task waits for
    tally.py       counts the tasks that a task waits for, for a progress bar

A waiting task is HELD and has a *link* to each of its dependencies, which are called *upstreams*. The waiting task is
the link's *owner*. A large group of upstreams is stored as a set, with a PART link to each member. This way, n tasks
waiting on the same m tasks need only n + m links. A task also has a PART link to each of its subtasks.

When a task ends, one statement records the outcome on the links to it, and a second statement releases or cancels their
owners. If the last two upstreams end at the same moment, the check that runs after the second one sees both outcomes.
There is no shared counter, so upstreams never contend for the same row. This is only the fast path: if a worker crashes
between the two statements, the sweep does the same work.
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use

if TYPE_CHECKING:
    from django_dhara.flows.operations import Flow, batch, chain

__all__ = ["Flow", "batch", "chain"]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(__name__, {"operations": "Flow batch chain"})
