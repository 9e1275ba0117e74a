"""Defines `@task` and handles tasks up to the point where they are stored. Importing this package loads no models.

definition.py      `@task`, `Task` and `Call`
results.py         `TaskResult`
flow.py            `Flow`
static_types.py    the types of `@task` and `@on` for mypy and pyright
options.py         converts and checks the options of `@task` and `using()`
backoff.py         the type of `backoff=`, and the policy that a plain duration stands for
limits.py          `Limit`, `Rate` and `Breaker`
limit_keys.py      builds and parses the limit keys of a call
unique.py          `Unique`, and the key of a call
collect.py         `Collect`
recurrence.py      `cron()` and `every()`
cron_syntax.py     parses cron expressions, including common variants
schedule_times.py  calculates when a schedule is due
arguments.py       checks the arguments of a call against the function
parameters.py      the names and positions of the parameters of task functions
positions.py       notices that a deploy has moved positional arguments
sensitive.py       finds the secrets among the arguments of a call
hooks.py           loads hooks, and collects their metadata
scopes.py          the scope of keys, such as a tenant
after.py           the value of `using(after=..., when=...)`
calls.py           `enqueue_many()`
rows.py            builds the row of a new task, however it is created
registry.py        the tasks that are registered in this process
discovery.py       imports the modules that declare tasks
sources.py         finds and parses the project's source files, for the system checks
backends.py        the interface of a backend, and the backends in TASKS
shards.py          the shards of a sharded backend, and which of them has a task
routing.py         chooses the shard of a new task
instances.py       keeps the rows of one shard out of the tasks of another
celery_hints.py    error messages that explain what to use instead of Celery's names
celery_checks.py   registers the checks of the Celery layer
"""

from django_dhara.tasks.definition import Call, Task, task

__all__ = ["Call", "Task", "task"]
