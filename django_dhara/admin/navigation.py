"""The tabs and breadcrumbs at the top of every page."""

from __future__ import annotations

from typing import Any, NamedTuple
from urllib.parse import unquote

from django.apps import apps
from django.http import HttpRequest
from django.urls import reverse
from django.utils.translation import gettext as _

from django_dhara.admin import databases, entries
from django_dhara.admin.links import with_query


class Tab(NamedTuple):
    """A link to one section of the admin."""

    label: str
    url: str
    is_current: bool


def build_tabs(request: HttpRequest, context: Any) -> list[Tab]:
    """Return a tab for each section that the user may see. `context` is that of the page's template."""
    sections = {
        app["app_url"] if entry.get("object_name") == "Overview" else entry["admin_url"]: entry
        for app in context["available_apps"]
        if app.get("app_label") == "dhara"
        for entry in entries.in_order(app["models"])
        if entry["admin_url"]
    }
    current = max((url for url in sections if request.path.startswith(unquote(url))), key=len, default="")
    query = databases.query_params(context.get("database") or databases.selected_alias(request))
    return [
        # Tokens are always in the same database.
        Tab(entry["name"], url if entry.get("object_name") == "Token" else with_query(url, query), url == current)
        for url, entry in sections.items()
    ]


def build_breadcrumbs(request: HttpRequest, context: Any) -> list[tuple[Any, str]]:
    """Return the labels and URLs of the pages above this one.

    A page is directly below its section, unless its context has a `trail` from `ReadOnlyAdmin.breadcrumbs()`.
    """
    site, tabs = getattr(request, "current_app", None), build_tabs(request, context)
    links: list[tuple[Any, str]] = [(_("Home"), reverse("admin:index", current_app=site))]
    if tabs:
        links.append(
            (apps.get_app_config("dhara").verbose_name, reverse("admin:app_list", args=["dhara"], current_app=site))
        )
    if trail := context.get("trail"):
        return [*links, *trail["links"]]
    sections = [(tab.label, tab.url) for tab in tabs if tab.is_current]
    return [*links, *((label, url) for label, url in sections if unquote(url.partition("?")[0]) != request.path)]
