"""Generates the ids of tasks, events and workers, and reads a task's id."""

from __future__ import annotations

from uuid import UUID, uuid4

from django_dhara.compat import TaskResultDoesNotExist

try:
    from uuid import uuid7  # type: ignore[attr-defined]  # Python 3.14
except ImportError:
    from uuid_utils import uuid7


def new_id() -> UUID:
    """Return a new task id. It is a UUIDv7, so ids sort by creation time, provided that the hosts' clocks agree."""
    return UUID(bytes=uuid7().bytes)


def new_id_as_text() -> str:
    return str(uuid7())


def new_worker_id() -> UUID:
    """Return a random UUID of version 8. The trigger of migration 0030 refuses claims with version 4."""
    return UUID(int=uuid4().int ^ (4 ^ 8) << 76)


def to_task_id(task: object) -> UUID:
    """Return the UUID of a task, given either its result or its id."""
    task_id = getattr(task, "id", task)
    if isinstance(task_id, UUID):
        return task_id
    if not isinstance(task_id, str):
        raise TypeError(f"expected a task id or the result of enqueue(), not {type(task_id).__name__}.")
    try:
        return UUID(task_id)
    except ValueError:
        raise TaskResultDoesNotExist(task_id) from None
