"""Links between admin pages, and the one place that decides who gets them."""

from __future__ import annotations

import re
from typing import Any

from django.contrib.admin import AdminSite
from django.http import HttpRequest
from django.utils.html import escape, format_html
from django.utils.safestring import SafeString

from django_dhara.admin import databases
from django_dhara.admin.registration import PAGES
from django_dhara.admin_urls import admin_url, backend_params, with_query

__all__ = ["admin_url", "backend_params", "link_or_text", "remove_forbidden", "task_list_url", "with_query"]


def task_list_url(site: str, alias: str, **filters: Any) -> str:
    """Return the URL of a database's task list, or "" if the site does not have that list."""
    return with_query(admin_url(site, "task_changelist"), filters | databases.query_params(alias))


def link_or_text(address: str, shown: SafeString | str) -> SafeString | str:
    """Return a link to the URL `address` with the text `shown`. If there is no URL, return just the text."""
    return format_html('<a href="{}">{}</a>', address, shown) if address else shown


def remove_forbidden(request: HttpRequest, site: AdminSite, html: str) -> SafeString:
    """Remove the links to the sections that the user may not view from rendered HTML.

    `base.html` applies this to every page, so code that builds a link checks no permission. A link leaves its text
    behind, unless it has the attribute `data-dhara-optional`.
    """
    admins = [site.get_model_admin(model) for model in PAGES if site.is_registered(model)]
    names = [each.opts.model_name for each in admins if not each.has_view_or_change_permission(request)]
    # The URLs of a section's pages start with that of its list.
    if sections := [re.escape(escape(url)) for name in names if (url := admin_url(site.name, f"{name}_changelist"))]:
        link = re.compile(rf'<a (?=[^>]*href="(?:{"|".join(sections)}))([^>]*)>(.*?)</a>', re.DOTALL)
        html = link.sub(lambda match: "" if "data-dhara-optional" in match[1].split() else match[2], html)
    return SafeString(html)
