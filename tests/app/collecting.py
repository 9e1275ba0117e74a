"""Functions for the tests of collected calls. Each returns what it has received."""

from dataclasses import dataclass
from datetime import date
from enum import Enum
from typing import Any

from django.utils import timezone, translation

from django_dhara import Collect, Limit, task
from tests.app.models import Note, Parcel


class Kind(Enum):
    ADDED = 1
    REMOVED = 2


@dataclass
class Change:
    kind: Kind
    day: date | None = None


@dataclass
class Mention:
    note: Note


Item = Change | Kind | Mention | Note | Parcel | Any


@task(collect=Collect("ids", size=5, wait=3600))
def reindex(tenant: Any, ids: list[Any], index: str = "main"):
    return tenant, ids


@task(collect=Collect("ids", size=5, wait=10))
def reindex_soon(tenant: int, ids: list[int]):
    """For tests on a clock of their own."""
    return tenant, ids


@task(collect=Collect("ids", size=3, wait=3600, distinct=True))
def refresh(ids: list[Any]):
    return ids


@task(collect=Collect("items", size=50, wait=3600))
def typed(items: list[Item], owner: Note | None = None) -> list[Item]:
    return items


@task(collect=Collect("notes", wait=3600))
async def read_async(notes: list[Note]):
    return [note.text for note in notes]


@task(collect=Collect("notes", wait=3600), takes_context=True)
def delete_in_steps(context, notes: list[Note]):
    for position, note in enumerate(notes):
        context.step(f"delete {position}", lambda note=note: note.delete()[0])


@task(collect=Collect("notes", wait=3600), takes_context=True)
def read_in_steps(context, notes: list[Note]):
    return [context.step(f"read {position}", lambda note=note: note.text) for position, note in enumerate(notes)]


@task(collect=Collect("ids", size=2, wait=3600), limits=Limit(1, per="tenant", fifo=True, name="collected-in-order"))
def in_order(tenant: int, ids: list[int]):
    return tenant, ids


@task(collect=Collect("ids", wait=3600), takes_context=True)
def describe(context, ids: list[int]):
    return ids, dict(context.metadata), translation.get_language(), timezone.get_current_timezone_name()


@task(max_attempts=2)
def collect_and_fail(is_distinct):
    refresh.collect([1]) if is_distinct else reindex.collect(1, [1])
    raise ValueError


@task
def collect_one(value):
    reindex.collect(1, [value])


@task(takes_context=True, max_attempts=2, backoff=0)
def collect_in_a_failing_step(context):
    def collect():
        reindex.collect(1, [7])
        if context.attempt == 1:
            raise ValueError

    context.step("collect", collect, atomic=True)
