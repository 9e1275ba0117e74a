"""The URLs of the admin's pages. Alerts link to them too, so this module does not import the admin."""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache, partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

from django.urls import NoReverseMatch, reverse

from django_dhara.tasks.backends import database_aliases

if TYPE_CHECKING:
    from django_dhara.stats import AttentionItem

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


class AdminUrls:
    """Builds URLs for one database, on the named admin site or the default one."""

    def __init__(self, alias: str, site: str | None = None) -> None:
        #: The overview has hundreds of links to the same few pages.
        self._page_url = cache(partial(admin_url, site))
        self._database_params = query_params(alias)

    def overview(self) -> str:
        return self._build_url("overview_changelist", {})

    def tasks(self, **filters: str) -> str:
        return self._build_url("task_changelist", filters)

    def ready(self, **filters: str) -> str:
        """Return the URL of the list of ready tasks."""
        return self.tasks(**{"is": "ready"}, **filters)

    def dead(self, **filters: str) -> str:
        return self._build_url("task_dead", filters)

    def queues(self) -> str:
        return self._build_url("queue_changelist", {})

    def workers(self, **filters: str) -> str:
        return self._build_url("worker_changelist", filters)

    def worker(self, id_: Any) -> str:
        return self._build_url("worker_change", {}, id_)

    def range(self, key: str) -> str:
        return f"?{urlencode({'range': key, **self._database_params})}"

    def _build_url(self, view: str, filters: dict[str, str], *arguments: Any) -> str:
        return with_query(self._page_url(view, *arguments), filters | self._database_params)

    def of(self, item: AttentionItem) -> tuple[str, str]:
        """Return the URL and title of the page where the user can deal with a problem listed on the overview."""
        from django_dhara.stats.catalog import TYPES

        if (page := TYPES[item.kind].page) is None:
            return "", ""
        filters = {name: value for name, value in page.filters(item).items() if value}
        return self._build_url(page.view, filters), str(page.title)
