"""`@task`, and what belongs to a task before it has a row. Importing this package loads no model.

definition.py    `@task`, `Task` and `Call`
options.py       converts and checks the options of `@task` and `using()`
arguments.py     checks the arguments of a call against the function
after.py         the value of `using(after=..., when=...)`
calls.py         `enqueue_many()`
rows.py          builds the row of a new task, wherever it comes from
registry.py      the tasks that this process knows
backends.py      the backends in TASKS
celery_hints.py  errors for people who use Celery's names
"""

from typing import TYPE_CHECKING

from django_dhara import _moved
from django_dhara.tasks.definition import Call, Task, task

__all__ = ["Call", "Task", "task"]

if not TYPE_CHECKING:
    __getattr__ = _moved.earlier_names(__name__)
