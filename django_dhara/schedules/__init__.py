"""Schedules: tasks that run again and again.

    options.py      `cron()` and `every()`
    operations.py   `set()`, `get()`, `remove()`, `pause()`, `resume()` and `run_now()`
    cron_syntax.py  reads cron lines as people write them
    times.py        calculates when a schedule is due
    define.py       stores the schedules of the code, of the program and of the admin
    owners.py       tells the schedules of the HTTP API from those of the program
    renames.py      keeps one schedule when a function is renamed
    change.py       the statements that pause, resume, run and remove a schedule
    tick.py         takes the slots that are due, and enqueues their tasks
    slots.py        what a task knows of its slot

Any worker ticks; none leads. A slot and its task are written by one statement, and the table of slots has each of them
once.
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.schedules.operations import (
    get,
    pause,
    remove,
    resume,
    run_now,
    set,  # noqa: A004
)
from django_dhara.schedules.options import cron, every

__all__ = ["cron", "every", "get", "pause", "remove", "resume", "run_now", "set"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
