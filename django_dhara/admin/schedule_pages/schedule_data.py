"""Data for the schedule pages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from django.db.models import DateTimeField, Exists, OuterRef, Q
from django.db.models.expressions import RawSQL
from django.db.models.functions import Now
from django.db.models.lookups import LessThan

from django_dhara.admin.run_pages.functions import offered_tasks
from django_dhara.admin.schedule_pages.schedule_text import LATE_AFTER, SKIPPED_SLOTS_THRESHOLD
from django_dhara.admin.text import badge_state
from django_dhara.database import sql
from django_dhara.models import Schedule, Task
from django_dhara.schedules.tick import LACKS_ROW
from django_dhara.states import State
from django_dhara.stats.schedules import DUE_SINCE
from django_dhara.tasks import registry
from django_dhara.tasks.backends import database_aliases
from django_dhara.tasks.shards import can_store

#: The "Needs attention" filter imports scheduled functions to check that they exist. This is the maximum number of
#: functions that it imports.
MAX_FUNCTIONS = 1000


def make_key(alias: str, id_: int) -> str:
    """Return the key that identifies a schedule in URLs and in the admin log.

    The id alone is not enough, because schedule ids are unique only within one database.
    """
    return f"{id_}@{alias}" if len(database_aliases()) > 1 else str(id_)


def parse_key(key: str, default: str) -> tuple[str, int] | None:
    """Split a key into a database alias and an id. If the key has no alias, `default` is used."""
    id_, _, alias = key.partition("@")
    if not (id_.isascii() and id_.isdecimal() and len(id_) < 19) or (alias and alias not in database_aliases()):
        return None
    return alias or default, int(id_)


def find(key: str, default: str) -> Any:
    """Return the schedule with this key, including the attributes from `attach_details()`, or None if not found."""
    key_parts = parse_key(key, default)
    if key_parts is None:
        return None
    alias, id_ = key_parts
    row = Schedule.objects.using(alias).annotate(now=Now()).filter(pk=id_).first()
    if row:
        attach_details(alias, [row])
    return row


def attach_details(alias: str, rows: Sequence[Any]) -> None:
    """Set extra attributes on each schedule, such as its most recent task and whether its function exists."""
    tasks = fetch_tasks_by_id(alias, [row.last_task_id for row in rows])
    missing_functions = _missing_functions({row.function for row in rows})
    ids_without_row = _ids_without_row(alias, rows) if any(task.state == State.DEAD for task in tasks.values()) else ()
    for row in rows:
        row.database, row.key = alias, make_key(alias, row.pk)
        row.last_task = tasks.get(row.last_task_id)
        row.is_unknown = row.function in missing_functions
        row.lacks_row = row.pk in ids_without_row


def _ids_without_row(alias: str, rows: Sequence[Any]) -> set[int]:
    statement = f"SELECT id FROM dhara_schedule AS schedule WHERE id = ANY (%(ids)s) AND {LACKS_ROW}"
    return {id_ for (id_,) in sql.on(alias)(statement, {"ids": [row.pk for row in rows]})}


def fetch_tasks_by_id(alias: str, ids: Iterable[Any]) -> dict[Any, Task]:
    """Return the tasks with these ids, keyed by id. Deleted tasks are omitted."""
    tasks = Task.objects.using(alias).only("id", "state", "enqueued_at", "function", "error_fingerprint")
    return dict(tasks.annotate(shown_state=badge_state()).in_bulk({id_ for id_ in ids if id_ is not None}))


def _missing_functions(functions: Iterable[str]) -> set[str]:
    return {path for path in functions if registry.try_resolve(path) is None}


def needs_attention_filter(alias: str) -> Q:
    """Return a filter that matches the schedules for which `schedule_text.problems()` reports a problem."""
    functions = Schedule.objects.using(alias).order_by().values_list("function", flat=True).distinct()[:MAX_FUNCTIONS]
    last_task_is_dead = Exists(Task.objects.dead_letters().filter(pk=OuterRef("last_task_id")))
    is_late = Q(LessThan(RawSQL(DUE_SINCE, (), output_field=DateTimeField()), Now() - LATE_AFTER))  # noqa: S611 - a constant
    return Q(paused_at=None) & (
        Q(last_task_is_dead)
        | is_late
        | Q(skipped__gte=SKIPPED_SLOTS_THRESHOLD)
        | Q(function__in=_missing_functions(functions))
    )


def schedulable_functions(only: str = "") -> list[str]:
    """Return the dotted paths of all functions that can be scheduled.

    If `only` is a backend alias, include only the functions that use that backend.
    """
    return [name for name, task in offered_tasks().items() if not only or can_store(only, task.backend)]
