"""A notice about paused queues for the admin's list of tasks."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django import template
from django.http import HttpRequest

from django_dhara.states import QUEUED

if TYPE_CHECKING:
    from django_dhara.search import Search

register = template.Library()

#: The maximum number of paused queues to name, and the maximum length of a name.
MAX_NAMED_QUEUES, MAX_NAME_LENGTH = 5, 60


@register.inclusion_tag("admin/dhara/paused.html")
def paused_queues(request: HttpRequest, asked: Search) -> dict[str, Any]:
    """Show the paused queues whose tasks the search may include, with links to their pages."""
    # Django imports all template tag libraries, even in projects without the admin.
    from django_dhara.admin import audit, databases
    from django_dhara.admin.queue_pages.queue_data import make_key
    from django_dhara.admin.text import format_name
    from django_dhara.models import Queue
    from django_dhara.operate import fleet

    waits = any(_can_match(asked, "state", state.value) for state in QUEUED)
    found = fleet.paused_queues(databases.selected_alias(request)) if waits else []
    shown = [one for one in found if _can_match(asked, "queue", one.queue)]
    authors = (
        audit.find_authors(Queue, [(make_key(one.backend, one.queue), one.since) for one in shown[:MAX_NAMED_QUEUES]])
        if shown
        else {}
    )
    named = [
        (
            format_name(one.queue, MAX_NAME_LENGTH),
            _queue_url(request, one),
            audit.format_pause(one.since, one.now, authors.get(make_key(one.backend, one.queue), "")),
        )
        for one in shown[:MAX_NAMED_QUEUES]
    ]
    return {"queues": named, "more": shown[MAX_NAMED_QUEUES:]}


def _can_match(asked: Search, field: str, value: str) -> bool:
    """Whether the search can match a task whose `field` is `value`."""
    return all(value.lower() in (text.lower() for text in term.texts) for term in asked.of(field))


def _queue_url(request: HttpRequest, queue: Any) -> str:
    from django.contrib.admin.utils import quote

    from django_dhara.admin import links
    from django_dhara.admin.queue_pages.queue_data import make_key

    return links.admin_url(
        getattr(request, "current_app", None), "queue_change", quote(make_key(queue.backend, queue.queue))
    )
