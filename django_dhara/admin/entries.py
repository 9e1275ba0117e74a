"""Adds the overview and dead letters to the admin's index page and sidebar, and puts all entries in order.

Django lists only models there, so each added entry is a placeholder model without a table. The placeholders are in a
separate app registry, so Django creates no migrations, permissions or content types for them.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import wraps
from operator import itemgetter
from typing import Any

from django.apps.registry import Apps
from django.contrib import admin
from django.db import models
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path, reverse
from django.utils.translation import gettext_lazy as _

from django_dhara.models import Task

_ORDER = ("Overview", "Task", "DeadLetter", "Queue", "Worker", "Schedule", "Event", "Limit", "BulkChange", "Token")

_registry = Apps()


class _NoRows(models.Manager[Any]):
    """Lets code that queries every registered model work without a table."""

    def get_queryset(self) -> models.QuerySet[Any]:
        return super().get_queryset().none()


class Overview(models.Model):  # noqa: DJ008 - this model has no instances
    objects = _NoRows()

    class Meta:
        apps = _registry
        app_label = "dhara"
        managed = False
        verbose_name_plural = _("Overview")


class DeadLetter(models.Model):  # noqa: DJ008 - this model has no instances
    objects = _NoRows()

    class Meta:
        apps = _registry
        app_label = "dhara"
        managed = False
        verbose_name_plural = _("Dead letters")


class EntryAdmin(admin.ModelAdmin):  # type: ignore[type-arg]
    """An entry on the admin's index page, visible to users who may view tasks.

    Django links each entry to the URL named `dhara_<entry>_changelist`.
    """

    def get_model_perms(self, request: HttpRequest) -> dict[str, bool]:
        if not self.admin_site.is_registered(Task):
            return {}
        return self.admin_site.get_model_admin(Task).get_model_perms(request)

    def get_urls(self) -> list[Any]:
        return []


class OverviewAdmin(EntryAdmin):
    """Redirects to the admin's index page for this app. That page's template is overridden to show the overview."""

    def get_urls(self) -> list[Any]:
        return [path("", self.admin_site.admin_view(self.overview_view), name="dhara_overview_changelist")]

    def overview_view(self, request: HttpRequest) -> HttpResponse:
        url = reverse("admin:app_list", args=["dhara"], current_app=self.admin_site.name)
        return HttpResponseRedirect(f"{url}?{request.GET.urlencode()}" if request.GET else url)


_ADMINS: dict[Any, type[EntryAdmin]] = {Overview: OverviewAdmin, DeadLetter: EntryAdmin}


def register_entries(site: admin.AdminSite) -> None:
    """Add the "Overview" and "Dead letters" entries to an admin site on which `Task` is registered."""
    for entry, admin_class in _ADMINS.items():
        if not site.is_registered(entry):
            site.register(entry, admin_class)
    _keep_in_order(site)


def _keep_in_order(site: admin.AdminSite) -> None:
    """Make a site list the pages in their usual order. An app has no hook for this, so wrap the site's method."""
    get_app_list = site.get_app_list
    is_from_class = getattr(get_app_list, "__func__", None) is site.__class__.get_app_list

    @wraps(get_app_list)
    def wrapper(*args: Any, **kwargs: Any) -> list[Any]:
        # A project may replace the method on the class later.
        apps = site.__class__.get_app_list(site, *args, **kwargs) if is_from_class else get_app_list(*args, **kwargs)
        for app in apps:
            # Django sorts by name. Any other order is the choice of the project's own site.
            if app.get("app_label") == "dhara" and app["models"] == sorted(app["models"], key=itemgetter("name")):
                app["models"] = in_order(app["models"])
        return apps

    site.get_app_list = wrapper  # type: ignore[method-assign]


def in_order(entries: Iterable[Any]) -> list[Any]:
    """Sort the entries of an app list in a fixed, language-independent order."""
    positions = {name: index for index, name in enumerate(_ORDER)}
    return sorted(entries, key=lambda entry: positions.get(entry.get("object_name"), len(positions)))
