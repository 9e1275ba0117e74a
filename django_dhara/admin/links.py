"""Links between admin pages, for a given admin site and database."""

from __future__ import annotations

from typing import Any

from django.http import HttpRequest
from django.utils.html import format_html
from django.utils.safestring import SafeString

from django_dhara.admin import databases
from django_dhara.admin_urls import AdminUrls, admin_url, with_query

__all__ = ["Links", "admin_url", "link_or_text", "task_list_url", "with_query"]


def task_list_url(site: str | None, alias: str, **filters: Any) -> str:
    """Return the URL of a database's task list, or "" if `site` is None or does not have that list."""
    return with_query(admin_url(site, "task_changelist"), filters | databases.query_params(alias)) if site else ""


def link_or_text(address: str, shown: SafeString | str) -> SafeString | str:
    """Return a link to the URL `address` with the text `shown`. If there is no URL, return just the text."""
    return format_html('<a href="{}">{}</a>', address, shown) if address else shown


class Links(AdminUrls):
    """Builds URLs for the same admin site and database as the current request."""

    def __init__(self, request: HttpRequest) -> None:
        super().__init__(databases.selected_alias(request), getattr(request, "current_app", None))
