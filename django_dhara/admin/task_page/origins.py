"""Finds the schedule slot or the event that started a task."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.admin.utils import quote
from django.db.models.fields.json import KeyTextTransform, KeyTransform
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.admin import links
from django_dhara.admin.migrated import has_tables
from django_dhara.admin.queue_pages.queue_data import make_key as topic_key
from django_dhara.admin.schedule_pages.schedule_data import key as schedule_key
from django_dhara.admin.text import exact_time, format_name
from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.models import Event, Schedule
from django_dhara.schedules.slots import parse_slot

#: The annotations that `find_origin()` needs on a task. `ended` is the id of the task that triggered this one.
COLUMNS = {"slot": KeyTransform(SLOT_KEY, "metadata"), "ended": KeyTextTransform("ended", "payload")}
#: The maximum time between generating the id of an event's first task and the id of the event itself.
PUBLISHED_WITHIN = timedelta(seconds=5)


class Origin(NamedTuple):
    label: str
    #: The page of the schedule or the topic; empty if there is none.
    address: str
    shown: SafeString


def find_origin(alias: str, task: Any, site: str) -> Origin | None:
    """Return the schedule or event that started a task, if it can be found cheaply."""
    if task.slot:
        return _schedule_origin(alias, task, site)
    return None if task.ended or task.pk.version != 7 else _event_origin(alias, task, site)


def _schedule_origin(alias: str, task: Any, site: str) -> Origin | None:
    slot = parse_slot({SLOT_KEY: task.slot})
    if slot is None:
        return None
    rows = Schedule.objects.using(alias).filter(backend=task.backend, name=slot.schedule) if has_tables(alias) else None
    found = rows.values_list("pk", flat=True).first() if rows is not None else None
    address = links.admin_url(site, "schedule_change", quote(schedule_key(alias, found))) if found else ""
    return Origin(_("Schedule"), address, format_html("{}, {}", format_name(slot.schedule), exact_time(slot.slot)))


def _event_origin(alias: str, task: Any, site: str) -> Origin | None:
    """Look for an event whose id was generated just after the task's. This misses replayed events, which are older."""
    if not has_tables(alias):
        return None
    milliseconds = task.pk.int >> 80
    until = milliseconds + round(PUBLISHED_WITHIN.total_seconds() * 1000)
    near = Event.objects.using(alias).filter(pk__gte=UUID(int=milliseconds << 80), pk__lt=UUID(int=until << 80))
    mine = near.annotate(mine=KeyTextTransform(task.function, "tasks")).filter(mine=str(task.pk))
    found = mine.values_list("backend", "topic").first()
    if found is None:
        return None
    return Origin(_("Event"), links.admin_url(site, "event_change", quote(topic_key(*found))), format_name(found[1]))
