"""Adds the overview and dead letters to the admin's index page and sidebar.

Django lists only models there, so each entry is a placeholder model without a table. The placeholders are in a separate
app registry, so Django creates no migrations, permissions or content types for them.
"""

from __future__ import annotations

from typing import Any

from django.apps.registry import Apps
from django.contrib import admin
from django.db import models
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path, reverse
from django.utils.translation import gettext_lazy as _

from django_dhara.models import Task

_registry = Apps()


class Overview(models.Model):  # noqa: DJ008 - this model has no instances
    class Meta:
        apps = _registry
        app_label = "dhara"
        managed = False
        verbose_name_plural = _("Overview")


class DeadLetter(models.Model):  # noqa: DJ008 - this model has no instances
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
        return HttpResponseRedirect(reverse("admin:app_list", args=["dhara"], current_app=self.admin_site.name))


_ADMINS: dict[Any, type[EntryAdmin]] = {Overview: OverviewAdmin, DeadLetter: EntryAdmin}


def register_entries(site: admin.AdminSite) -> None:
    """Add the "Overview" and "Dead letters" entries to an admin site on which `Task` is registered."""
    for entry, admin_class in _ADMINS.items():
        if not site.is_registered(entry):
            site.register(entry, admin_class)
