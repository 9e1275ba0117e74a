"""The overview as a template tag, for the admin's app index page."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from django import template

register = template.Library()


#: The order of the links: tasks first, then what starts them, then what runs them.
_ORDER = ("Task", "DeadLetter", "Schedule", "Event", "Queue", "Limit", "Worker", "BulkChange", "Token")


@register.filter
def in_order(models: Any) -> list[Any]:
    """Sort the app's lists independently of the language, and leave out the overview, which is on the same page."""
    known = {name: place for place, name in enumerate(_ORDER)}
    lists = (model for model in models if model["object_name"] != "Overview")
    return sorted(lists, key=lambda model: known.get(model["object_name"], len(known)))


@register.simple_tag(takes_context=True)
def in_its_database(context: Any) -> str:
    """The query string that keeps the page's database in a link; empty if there is only one database."""
    # Django imports all template tag libraries, even in projects without the admin.
    from django_dhara.admin import databases

    named = databases.query_params(databases.selected_alias(context["request"]))
    return f"?{urlencode(named)}" if named else ""


@register.inclusion_tag("admin/dhara/overview.html", takes_context=True)
def dhara_overview(context: Any) -> dict[str, Any]:
    """Show the overview to users who may view tasks."""
    # Django imports all template tag libraries, even in projects without the admin.
    from django_dhara.admin.overview_page import page

    return page.overview_context(context["request"])
