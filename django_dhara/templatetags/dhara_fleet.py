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
NAMED, LETTERS = 5, 60


@register.inclusion_tag("admin/dhara/paused.html")
def paused_queues(request: HttpRequest, asked: Search) -> dict[str, Any]:
    """Show the paused queues whose tasks the search may include, with links to their pages."""
    # Django imports all template tag libraries, even in projects without the admin.
    from django_dhara.admin import audit, databases
    from django_dhara.admin.queue_pages.queue_data import key
    from django_dhara.admin.text import name
    from django_dhara.models import Queue
    from django_dhara.operate import fleet

    waits = any(_may_be(asked, "state", state.value) for state in QUEUED)
    found = fleet.paused_queues(databases.chosen(request)) if waits else []
    shown = [one for one in found if _may_be(asked, "queue", one.queue)]
    authors = audit.authors(Queue, [(key(one.backend, one.queue), one.since) for one in shown[:NAMED]]) if shown else {}
    named = [
        (
            name(one.queue, LETTERS),
            _address(request, one),
            audit.pause(one.since, one.now, authors.get(key(one.backend, one.queue), "")),
        )
        for one in shown[:NAMED]
    ]
    return {"queues": named, "more": shown[NAMED:]}


def _may_be(asked: Search, field: str, value: str) -> bool:
    """Whether the search can match a task whose `field` is `value`."""
    return all(value.lower() in (text.lower() for text in term.texts) for term in asked.of(field))


def _address(request: HttpRequest, queue: Any) -> str:
    from django.contrib.admin.utils import quote

    from django_dhara.admin import links
    from django_dhara.admin.queue_pages.queue_data import key

    return links.to(getattr(request, "current_app", None), "queue_change", quote(key(queue.backend, queue.queue)))
