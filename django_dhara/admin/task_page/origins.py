"""Finds the schedule or event that created a task."""

from __future__ import annotations

from datetime import timedelta
from typing import Any
from uuid import UUID

from django.contrib.admin.utils import quote
from django.db.models import Q
from django.db.models.fields.json import KeyTextTransform, KeyTransform
from django.utils.html import format_html
from django.utils.translation import gettext as _

from django_dhara.admin import links
from django_dhara.admin.queue_pages.queue_data import make_key as topic_key
from django_dhara.admin.schedule_pages.schedule_data import make_key as schedule_key
from django_dhara.admin.text import exact_time, format_name
from django_dhara.encoding.payload import SLOT_KEY
from django_dhara.models import Event, Schedule
from django_dhara.schedules.slots import parse_slot

#: The annotations that `find_origin()` needs on a task. Typed calls have "ended" too.
ANNOTATIONS = {
    "slot": KeyTransform(SLOT_KEY, "metadata"),
    "is_follower": Q(payload__has_key="ended") & ~Q(payload__has_key="types"),
}
#: The maximum expected difference between the timestamp in a task's id and the timestamp in the id of the event that
#: created the task. An event's id is generated shortly after the ids of its tasks.
MAX_PUBLISH_DELAY = timedelta(seconds=5)


def find_origin(alias: str, task: Any, site: str) -> tuple[str, str] | None:
    """Return a label and a link for the schedule or event that created a task, if a cheap query finds one."""
    if task.slot:
        return _schedule_origin(alias, task, site)
    return None if task.is_follower or task.pk.version != 7 else _event_origin(alias, task, site)


def _schedule_origin(alias: str, task: Any, site: str) -> tuple[str, str] | None:
    slot = parse_slot({SLOT_KEY: task.slot})
    if slot is None:
        return None
    rows = Schedule.objects.using(alias).filter(backend=task.backend, name=slot.schedule)
    schedule_id = rows.values_list("pk", flat=True).first()
    url = links.admin_url(site, "schedule_change", quote(schedule_key(alias, schedule_id))) if schedule_id else ""
    return _("Schedule"), links.link_or_text(
        url, format_html("{}, {}", format_name(slot.schedule), exact_time(slot.slot))
    )


def _event_origin(alias: str, task: Any, site: str) -> tuple[str, str] | None:
    """Find the event that created a task, by searching the events whose ids were generated just after the task's id.

    This does not work for a task that was created by a replay, because the replayed event is older than the task.
    """
    start_ms = task.pk.int >> 80
    end_ms = start_ms + round(MAX_PUBLISH_DELAY.total_seconds() * 1000)
    candidates = Event.objects.using(alias).filter(pk__gte=UUID(int=start_ms << 80), pk__lt=UUID(int=end_ms << 80))
    matches = candidates.annotate(task_id=KeyTextTransform(task.function, "tasks")).filter(task_id=str(task.pk))
    row = matches.values_list("backend", "topic").first()
    if row is None:
        return None
    url = links.admin_url(site, "event_change", quote(topic_key(*row)))
    return _("Event"), links.link_or_text(url, format_name(row[1]))
