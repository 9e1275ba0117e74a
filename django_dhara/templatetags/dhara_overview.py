"""Template tags that render the overview on the app's index page in the admin."""

from __future__ import annotations

from typing import Any
from urllib.parse import urlencode

from django import template

register = template.Library()


#: The order in which the models are listed in the page's navigation.
_MODEL_ORDER = ("Task", "DeadLetter", "Schedule", "Event", "Queue", "Limit", "Worker", "BulkChange", "Token")


@register.filter
def in_order(models: Any) -> list[Any]:
    """Sort the app's models in a fixed, language-independent order. Omit the overview, which is the current page."""
    positions = {name: index for index, name in enumerate(_MODEL_ORDER)}
    other_models = (model for model in models if model["object_name"] != "Overview")
    return sorted(other_models, key=lambda model: positions.get(model["object_name"], len(positions)))


@register.simple_tag(takes_context=True)
def in_its_database(context: Any) -> str:
    """Return the query string that preserves the selected database in a link, or "" if there is only one database."""
    # This import is local because Django loads all template tag libraries, even in projects without the admin.
    from django_dhara.admin import databases

    params = databases.query_params(databases.selected_alias(context["request"]))
    return f"?{urlencode(params)}" if params else ""


@register.inclusion_tag("admin/dhara/overview.html", takes_context=True)
def dhara_overview(context: Any) -> dict[str, Any]:
    """Show the overview to users who may view tasks."""
    # This import is local because Django loads all template tag libraries, even in projects without the admin.
    from django_dhara.admin.overview_page import page

    return page.overview_context(context["request"])
