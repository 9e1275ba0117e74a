"""Rows to search."""

from datetime import UTC, datetime
from itertools import count as counter
from uuid import UUID

from django_dhara.states import State
from tests.support.rows import a_task, ago

_serial = counter(1)


def an_id(seconds_ago=0.0):
    """A UUIDv7 of that time."""
    milliseconds = int((datetime.now(UTC).timestamp() - seconds_ago) * 1000)
    return UUID(int=(milliseconds << 80) | (7 << 76) | (2 << 62) | next(_serial))


def put(state=State.PENDING, seconds_ago=0.0, **columns):
    """Create a task that was enqueued `seconds_ago`."""
    return a_task(state, **{"id": an_id(seconds_ago), "enqueued_at": ago(seconds_ago), **columns})
