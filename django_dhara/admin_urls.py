"""The URLs of the admin's pages. Alerts link to them too, so this module does not import the admin."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from django.urls import NoReverseMatch, reverse

from django_dhara.tasks.backends import configured_databases, database_aliases

if TYPE_CHECKING:
    from django_dhara.stats.attention_items import AttentionItem

#: The name of the query parameter that selects the database.
PARAMETER = "database"


def admin_url(site: str | None, view: str, *arguments: Any) -> str:
    """Return the URL of a page on the named admin site, or "" if the site does not have that page."""
    try:
        return reverse(f"admin:dhara_{view}", args=arguments, current_app=site)
    except NoReverseMatch:
        return ""


def with_query(url: str, parameters: Mapping[str, Any]) -> str:
    """Add query parameters to a URL. An empty URL stays empty."""
    return f"{url}?{urlencode(parameters)}" if url and parameters else url


def query_params(alias: str) -> dict[str, str]:
    """Return the query parameter that selects a database, or an empty dict if there is only one database."""
    return {PARAMETER: alias} if len(database_aliases()) > 1 else {}


def backend_params(alias: str, backend: str) -> dict[str, str]:
    """Return the query parameter that selects a backend's tasks, unless it is the only backend of its database."""
    has_others = any(database == alias and name != backend for name, database in configured_databases())
    return {"backend": backend} if has_others else {}


class AdminUrls:
    """Builds URLs for one database, on the named admin site or the default one."""

    def __init__(self, alias: str, site: str | None = None) -> None:
        #: The overview has hundreds of links to the same few pages.
        self._page_url = cache(partial(admin_url, site))
        self._alias, self._database_params = alias, query_params(alias)

    def page(self, view: str, *arguments: Any, **filters: str) -> str:
        """Return the URL of a page, or "" if the site does not have it. Empty filters are left out."""
        parameters = {name: value for name, value in filters.items() if value}
        return with_query(self._page_url(view, *arguments), parameters | self._database_params)

    def overview(self) -> str:
        return self.page("overview_changelist")

    def tasks(self, backend: str = "", **filters: str) -> str:
        return self.page("task_changelist", **filters, **backend_params(self._alias, backend) if backend else {})

    def of(self, item: AttentionItem) -> tuple[str, str]:
        """Return the URL and title of the page where the user can deal with a problem listed on the overview."""
        from django_dhara.stats.catalog import TYPES

        if (page := TYPES[item.kind].page) is None:
            return "", ""
        build = self.tasks if page.view == "task_changelist" else partial(self.page, page.view)
        return build(**page.filters(item)), str(page.title)
