"""What projects import from `celery.utils`."""

from uuid import uuid4


def uuid() -> str:
    """A new value for `task_id`."""
    return str(uuid4())
