"""Reads and writes entries in Django's admin log."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import datetime
from typing import Any

from django.contrib.admin.models import CHANGE, LogEntry
from django.contrib.contenttypes.models import ContentType
from django.db import connections
from django.db.models import Model
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara.admin.databases import time_limit
from django_dhara.admin.text import age_html, format_name, visible

#: The maximum number of entries to read for an object, and the timeout for reading them.
MAX_ENTRIES, TIMEOUT_SECONDS = 20, 0.5


def log_change(user: Any, model: type[Model], key: str, shown: str, message: str, when: datetime) -> None:
    """Log that `user` has changed something.

    Args:
        key: the object's key, as it appears in the URL of its page.
        when: the time of the change, by the database's clock. `find_authors()` uses it to find the entry.
    """
    LogEntry.objects.create(
        user_id=user.pk,
        content_type=ContentType.objects.get_for_model(model),
        object_id=key,
        object_repr=visible(shown)[:200],
        action_flag=CHANGE,
        change_message=message,
        action_time=when,
    )


def get_log_entries(model: type[Model], key: str, most: int = MAX_ENTRIES) -> Sequence[LogEntry]:
    """Return the log entries for an object, newest first.

    Raises:
        TooSlow: the log is too large. Bulk changes write an entry for each task, and `object_id` has no index.
    """
    content_type = ContentType.objects.get_for_model(model)
    found = LogEntry.objects.filter(content_type=content_type, object_id=key).select_related("user")
    with _query_timeout(found.db):
        return list(found.order_by("-action_time", "-pk")[:most])


def _query_timeout(alias: str) -> AbstractContextManager[None]:
    """Apply a timeout if the log is in PostgreSQL. The log may be in a different database than the queue."""
    return time_limit(alias, TIMEOUT_SECONDS) if connections[alias].vendor == "postgresql" else nullcontext()


def format_pause(since: datetime, now: datetime, author: str) -> SafeString:
    """How long a queue has been paused, and by whom if that is known."""
    return format_html(_("{} by {}"), age_html(since, now), format_name(author)) if author else age_html(since, now)


def find_authors(model: type[Model], changes: Iterable[tuple[str, datetime]]) -> dict[str, str]:
    """Return the users who made these changes, by key. Changes made outside the admin are left out."""
    times = dict(changes)
    content_type = ContentType.objects.get_for_model(model)
    found = LogEntry.objects.filter(
        content_type=content_type, object_id__in=list(times), action_time__in=list(times.values())
    ).select_related("user")
    return {e.object_id: e.user.get_username() for e in found if e.object_id and times[e.object_id] == e.action_time}
