"""Shows a notice instead of an error when a page needs tables that `migrate` has not created yet."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from django.http import HttpRequest, HttpResponse

from django_dhara.admin import databases
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.database import sql
from django_dhara.schedules import tick


def has_tables(alias: str) -> bool:
    """Return whether the tables for schedules and events exist in a database."""
    return tick.has_table(sql.on(alias))


def needs_tables(view: Callable[..., HttpResponse]) -> Callable[..., HttpResponse]:
    """Decorate a view so that it asks the user to run `migrate` if the schedule and event tables are missing."""

    @wraps(view)
    def wrapper(self: ReadOnlyAdmin, request: HttpRequest, *args: Any, **options: Any) -> HttpResponse:
        alias = databases.selected_alias(request)
        if has_tables(alias) or not self.has_view_permission(request):
            return view(self, request, *args, **options)
        context = {"title": self.opts.verbose_name_plural, "alias": alias}
        return self.render_page(request, "admin/dhara/no_tables.html", context)

    return wrapper
