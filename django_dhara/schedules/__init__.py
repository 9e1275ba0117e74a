"""Schedules: recurring tasks.

    operations.py   `set()`, `get()`, `remove()`, `pause()`, `resume()` and `run_now()`
    define.py       stores schedules that are declared in code, set at run time or created in the admin
    contexts.py     keeps the tenant and the locale of the code that sets a schedule, and scopes its name
    owners.py       distinguishes the schedules of the HTTP API, of `schedules.set()` and of other queues
    renames.py      prevents duplicate schedules when a function is renamed
    zone_change.py  moves the next slots after a change of `TIME_ZONE`
    change.py       pauses, resumes, runs and removes schedules
    delete.py       deletes schedules together with their history
    tick.py         enqueues the tasks of the slots that are due
    slots.py        finds the due slots, and stores a task's slot in its metadata
    monitors.py     describes a schedule for Sentry's cron monitors

`cron()` and `every()` are defined in `tasks/recurrence.py`.

A *slot* is a point in time at which a schedule is due. Starting the due slots is called a *tick*. There is no leader,
so any worker can do it. A single statement inserts both a slot and its task, and the slots table rejects duplicates.
"""

from typing import TYPE_CHECKING

from django_dhara.lazy import import_on_first_use
from django_dhara.tasks.recurrence import cron, every

if TYPE_CHECKING:
    from django_dhara.schedules.operations import (
        get,
        pause,
        remove,
        resume,
        run_now,
        set,  # noqa: A004
    )

__all__ = ["cron", "every", "get", "pause", "remove", "resume", "run_now", "set"]

if not TYPE_CHECKING:  # hidden from type checkers, so that they still report unknown names
    __getattr__ = import_on_first_use(__name__, {"operations": "get pause remove resume run_now set"})
