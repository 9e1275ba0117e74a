"""A template tag that shows a notice about paused queues above the admin's task list."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django import template
from django.http import HttpRequest

from django_dhara.states import QUEUED

if TYPE_CHECKING:
    from django_dhara.search import Search

register = template.Library()

#: The maximum number of paused queues to list, and the maximum displayed length of a queue name.
MAX_NAMED_QUEUES, MAX_NAME_LENGTH = 5, 60


@register.inclusion_tag("admin/dhara/paused.html")
def paused_queues(request: HttpRequest, asked: Search) -> dict[str, Any]:
    """Show links to the paused queues that are relevant to the current search. `asked` is the parsed search."""
    # These imports are local because Django loads all template tag libraries, even in projects without the admin.
    from django.contrib.admin.utils import quote

    from django_dhara.admin import audit, databases, links
    from django_dhara.admin.queue_pages.queue_data import make_key
    from django_dhara.admin.text import format_name
    from django_dhara.models import Queue
    from django_dhara.operate import fleet

    can_match_queued = any(_can_match(asked, "state", state.value) for state in QUEUED)
    all_pauses = fleet.paused_queues(databases.selected_alias(request)) if can_match_queued else []
    matching_pauses = [pause for pause in all_pauses if _can_match(asked, "queue", pause.queue)]
    named_pauses = {make_key(pause.backend, pause.queue): pause for pause in matching_pauses[:MAX_NAMED_QUEUES]}
    authors = audit.find_authors(Queue, [(key, pause.since) for key, pause in named_pauses.items()])
    rows = [
        (
            format_name(pause.queue, MAX_NAME_LENGTH),
            links.admin_url(getattr(request, "current_app", None), "queue_change", quote(key)),
            audit.format_pause(pause.since, pause.now, authors.get(key, "")),
        )
        for key, pause in named_pauses.items()
    ]
    return {"queues": rows, "more": matching_pauses[MAX_NAMED_QUEUES:]}


def _can_match(search: Search, field: str, value: str) -> bool:
    """Whether the search could match a task that has this `value` in the given `field`."""
    return all(value.lower() in (text.lower() for text in term.texts) for term in search.of(field))
