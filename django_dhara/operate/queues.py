"""Pauses and resumes queues. Inside `atomic()`, that takes effect when the transaction commits."""

from __future__ import annotations

from datetime import datetime
from functools import partial

from django_dhara.database import sql
from django_dhara.database.blocking import blocking
from django_dhara.tasks import shards
from django_dhara.tasks.backends import Backend, get_dhara_backend, wake_at_commit
from django_dhara.tasks.options import check_queue


@blocking()
def pause(queue: str, *, backend: str = "default") -> bool:
    """Pause a queue, also across restarts: workers claim no more tasks from it. Durable tasks stop between steps.

    Returns:
        False if the queue was already paused.

    Raises:
        ValueError: the backend has no such queue.
    """
    return any(shards.on_each(shards.expand(backend), partial(_pause, queue)))


def _pause(queue: str, backend: str) -> bool:
    task_backend = get_dhara_backend(backend)
    _check_queue_name(task_backend, queue)
    return set_paused(queue, paused=True, backend=backend, database=task_backend.settings.database) is not None


@blocking()
def resume(queue: str, *, backend: str = "default") -> bool:
    """Resume a paused queue, and wake the workers. This also works if the queue has been removed from QUEUES.

    If nothing else uses the queue (for example, because its name was misspelled), it also disappears from the lists of
    queues.

    Returns:
        False if the queue was not paused.

    Raises:
        ValueError: the backend has no such queue, and it was not paused.
    """
    return any(shards.on_each(shards.expand(backend), partial(_resume, queue)))


def _resume(queue: str, backend: str) -> bool:
    task_backend = get_dhara_backend(backend)
    is_changed = set_paused(queue, paused=False, backend=backend, database=task_backend.settings.database) is not None
    if not is_changed:
        _check_queue_name(task_backend, queue)
    delete_unused_queue(queue, backend=backend)
    return is_changed


#: Deletes a queue's row, unless another user has paused the queue again in the meantime.
_DELETE_QUEUE = """/* dhara:forget_queue */
DELETE FROM dhara_queue WHERE backend = %(backend)s AND name = %(queue)s AND paused_at IS NULL RETURNING 1
"""


def delete_unused_queue(queue: str, *, backend: str) -> bool:
    """Delete the `Queue` row of a queue that is unused and not paused. Return whether a row was deleted."""
    from django_dhara.operate import fleet

    task_backend = get_dhara_backend(backend)
    if fleet.is_known(task_backend, queue):
        return False
    return bool(sql.on(task_backend.settings.database)(_DELETE_QUEUE, {"backend": backend, "queue": queue}))


def _check_queue_name(backend: Backend, queue: str) -> None:
    if backend.queues and queue not in backend.queues:
        available_queues = ", ".join(sorted(backend.queues))
        raise ValueError(
            f"TASKS[{backend.alias!r}] has no queue named {queue!r}. Available queues: {available_queues}."
        )
    check_queue(queue, "queue")


#: RETURNING shows whether this statement changed the row. This is raw SQL because `update_or_create()` would overwrite
#: the time of an earlier pause.
_PAUSE = """/* dhara:pause */
INSERT INTO dhara_queue AS queue (backend, name, paused_at) VALUES (%(backend)s, %(queue)s, statement_timestamp())
ON CONFLICT (backend, name) DO UPDATE SET paused_at = statement_timestamp() WHERE queue.paused_at IS NULL
RETURNING paused_at
"""
_RESUME = """/* dhara:resume */
UPDATE dhara_queue SET paused_at = NULL, resumed_at = statement_timestamp()
WHERE backend = %(backend)s AND name = %(queue)s AND paused_at IS NOT NULL
RETURNING statement_timestamp()
"""


def set_paused(queue: str, *, paused: bool, backend: str, database: str) -> datetime | None:
    """Pause or resume a queue. `backend` is a backend alias, which does not have to be in this project's TASKS.

    Args:
        database: the alias in DATABASES that stores the queue.

    Returns:
        The time of the change by the database's clock, or None if there was nothing to change. If two users make the
        same change concurrently, one of them gets None.
    """
    rows = sql.on(database)(_PAUSE if paused else _RESUME, {"backend": backend, "queue": queue})
    if rows and not paused:  # wake workers only on resume; they detect a pause at their next claim
        wake_at_commit(database, backend, queue)
    return rows[0][0] if rows else None
