"""The parts of `celery.utils` that projects commonly import."""

from functools import cached_property
from uuid import uuid4

from django_dhara.contrib.celery.utils.functional import chunks, noop

__all__ = ["cached_property", "chunks", "gen_unique_id", "noop", "uuid"]


def uuid() -> str:
    """Return a new random task id."""
    return str(uuid4())


gen_unique_id = uuid
