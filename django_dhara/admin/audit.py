"""Reads and writes entries in Django's admin log."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from datetime import datetime
from typing import Any, NamedTuple

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import connections
from django.db.models import Model
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.admin.databases import TooSlow, time_limit
from django_dhara.admin.text import age_html, format_name, relative_time_html, visible

#: The maximum number of log entries to load for an object, and the timeout for that query.
MAX_ENTRIES, TIMEOUT_SECONDS = 20, 0.5
#: The start of the entry for a correction.
CORRECTED = "Corrected and retried."


class Entry(NamedTuple):
    """A change of an object, to be written to the admin log. Its message is stored, and so is not translated."""

    model: type[Model]
    #: The object's key, as it appears in the URL of its page.
    key: str | None
    name: str
    message: str
    flag: int = CHANGE
    #: The exact time of the change by the database's clock, if `find_authors()` needs it to find the entry.
    when: datetime | None = None


def entry_for(row: Model, message: str, flag: int = CHANGE) -> Entry:
    return Entry(type(row), str(row.pk), str(row), message, flag)


def write(user_id: Any, entries: Iterable[Entry], now: datetime) -> None:
    rows = [
        LogEntry(
            user_id=user_id,
            content_type=ContentType.objects.get_for_model(entry.model, for_concrete_model=False),
            object_id=entry.key,
            object_repr=visible(entry.name)[:200],
            action_flag=entry.flag,
            change_message=entry.message,
            action_time=entry.when or now,
        )
        for entry in entries
    ]
    if len(rows) == 1:
        rows[0].save()  # as in Django's admin, so that receivers of `post_save` hear of it
    else:
        LogEntry.objects.bulk_create(rows, batch_size=1000)


def get_log_entries(model: type[Model], key: str, most: int = MAX_ENTRIES) -> Sequence[LogEntry] | None:
    """Return at most `most` of an object's admin log entries, newest first, or None if they take too long to load.

    That can happen because bulk changes write one entry per task, and `object_id` is not indexed.
    """
    content_type = ContentType.objects.get_for_model(model)
    entries = LogEntry.objects.filter(content_type=content_type, object_id=key).select_related("user")
    # The admin log may be in a different database from the tasks, and that database may not be PostgreSQL.
    is_postgresql = connections[entries.db].vendor == "postgresql"
    try:
        with time_limit(entries.db, TIMEOUT_SECONDS) if is_postgresql else nullcontext():
            return list(entries.order_by("-action_time", "-pk")[:most])
    except TooSlow:
        return None


def log_rows(model: type[Model], key: str, now: datetime) -> list[tuple[str, str, str]]:
    """Return the time, user and message of each of an object's log entries, for `entries.html`."""
    return [
        (
            relative_time_html(each.action_time, now),
            format_name(each.user.get_username()),
            visible(each.get_change_message()),
        )
        for each in get_log_entries(model, key) or ()
    ]


def format_pause(since: datetime, now: datetime, author: str) -> SafeString | str:
    """Return HTML that shows how long a queue has been paused and, if known, who paused it."""
    return format_html(_("{} by {}"), age_html(since, now), format_name(author)) if author else age_html(since, now)


def find_authors(model: type[Model], changes: Iterable[tuple[str, datetime]]) -> dict[str, str]:
    """Map each object's key to the name of the user who changed it. Changes made outside the admin are omitted."""
    if not (changed_at_by_key := dict(changes)):
        return {}
    content_type = ContentType.objects.get_for_model(model)
    entries = LogEntry.objects.filter(
        content_type=content_type,
        object_id__in=list(changed_at_by_key),
        action_time__in=list(changed_at_by_key.values()),
    ).select_related("user")
    return {
        entry.object_id: entry.user.get_username()
        for entry in entries
        if entry.object_id and changed_at_by_key[entry.object_id] == entry.action_time
    }
