"""Template tags for the admin's navigation, and for the overview on the app's index page.

The imports are local because Django loads all template tag libraries, even in projects without the admin.
"""

from __future__ import annotations

from typing import Any

import django
from django import template

register = template.Library()


@register.simple_block_tag(takes_context=True)
def dhara_links(context: Any, content: str) -> str:
    """Show the content without the links that the user may not open."""
    from django.contrib import admin

    from django_dhara.admin import links

    view = getattr(context.request.resolver_match, "func", None)
    site = context.get("dhara_site") or getattr(getattr(view, "model_admin", view), "admin_site", admin.site)
    return links.remove_forbidden(context.request, site, content)


@register.inclusion_tag("admin/dhara/navigation.html", takes_context=True)
def dhara_navigation(context: Any) -> dict[str, Any]:
    """Show a tab for each section that the user may see."""
    from django_dhara.admin import navigation

    return {"tabs": navigation.build_tabs(context.request, context)}


@register.inclusion_tag("admin/dhara/breadcrumbs.html", takes_context=True)
def dhara_breadcrumbs(context: Any, title: str = "") -> dict[str, Any]:
    """Show the path from the admin's index to this page."""
    from django_dhara.admin import navigation

    links = navigation.build_breadcrumbs(context.request, context)
    return {"links": links, "title": title or context.get("title"), "is_list": django.VERSION >= (6, 1)}


@register.inclusion_tag("admin/dhara/overview.html", takes_context=True)
def dhara_overview(context: Any) -> dict[str, Any]:
    """Show the overview to users who may view tasks."""
    from django_dhara.admin.overview_page import page

    return page.overview_context(context["request"])


@register.inclusion_tag("admin/dhara/row_picker.html", takes_context=True)
def dhara_row_picker(context: Any, field: Any) -> dict[str, Any]:
    """Let the user choose the row for a form field that takes a model instance."""
    from django_dhara.admin import objects

    return objects.picker_context(context.request, context["dhara_site"], field)
