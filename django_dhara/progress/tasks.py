"""The task that closes the batch of an admin action. Workers import this module when they meet such a task."""

from __future__ import annotations

from django.conf import settings

from django_dhara.compat import task_backends
from django_dhara.tasks import registry, task
from django_dhara.tasks.shards import expand

# Each call names its own backend and queue. These two only have to exist, and a project may have none called "default".
_BACKEND = "default" if "default" in settings.TASKS else next(iter(settings.TASKS))
_QUEUE = min(task_backends[expand(_BACKEND)[0]].queues, default="default")


@task(backend=_BACKEND, queue_name=_QUEUE)
def close_batch() -> None:
    """Do nothing. The tasks that this one waits for form a batch, whose progress can be shown."""


registry.internal.add(close_batch.module_path)
