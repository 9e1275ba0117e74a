"""The page that shows the progress of an action. Any member of the staff who has its signed URL may see it."""

from __future__ import annotations

from contextlib import suppress
from datetime import timedelta
from functools import partial
from typing import Any
from uuid import UUID

import django
from django.apps import apps
from django.contrib.admin.exceptions import NotRegistered
from django.core.exceptions import ImproperlyConfigured
from django.core.signing import BadSignature
from django.forms.widgets import Media
from django.http import HttpRequest, HttpResponse
from django.urls import reverse
from django.utils.translation import gettext as _

from django_dhara.admin import links
from django_dhara.admin.objects import admin_page
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.compat import TaskResult
from django_dhara.progress.links import make_grant, public_url, read_grant
from django_dhara.progress.views import serve

EXPIRY = timedelta(days=7)


def progress_page_url(model_admin: Any, action: str, result: TaskResult) -> str:
    """Return the URL of a task's progress on an admin site, or else the public one, or "" if there is neither."""
    grant, _report = make_grant(result, expires=EXPIRY)
    if url := links.admin_url(model_admin.admin_site.name, "task_progress", grant.sign()):
        return links.with_query(url, {"model": model_admin.opts.label_lower, "action": action})
    with suppress(ImproperlyConfigured):
        return public_url(grant)
    return ""


class ProgressAdmin(ReadOnlyAdmin):
    """Adds the progress page to the task pages."""

    def progress_view(self, request: HttpRequest, signed: str) -> HttpResponse:
        return serve(request, signed, partial(self._render_progress, signed))

    def _render_progress(self, token: str, request: HttpRequest, context: dict[str, Any]) -> HttpResponse:
        home = (_("Home"), reverse("admin:index", current_app=self.admin_site.name))
        own_context = {
            "title": _("Progress"),
            "links": [home],
            "is_list": django.VERSION >= (6, 1),
            "media": Media(css={"all": ("dhara/progress.css",)}),
            "tasks_url": self._tasks_url(token) if self.has_view_permission(request) else "",
            **self._action_context(request),
        }
        return self.render_page(request, "admin/dhara/task/progress.html", context | own_context)

    def _action_context(self, request: HttpRequest) -> dict[str, Any]:
        """Return the action's label and a link to its list, if the query string names an action that the user has."""
        try:
            model_admin = self.admin_site.get_model_admin(apps.get_model(request.GET.get("model", "")))
        except (LookupError, NotRegistered, ValueError):
            return {}
        label = dict(model_admin.get_action_choices(request, [])).get(request.GET.get("action", ""))
        if label is None or not model_admin.has_view_or_change_permission(request):
            return {}
        url = admin_page(self.admin_site, model_admin.model, "changelist")
        return {"title": label, "back": {"url": url, "name": model_admin.opts.verbose_name_plural}}

    def _tasks_url(self, token: str) -> str:
        """Return the URL of the batch's flow or of the only task, or "" if the token is not valid."""
        try:
            grant = read_grant(token)
            id_ = UUID(grant.id)
        except (BadSignature, ValueError):
            return ""
        return links.admin_url(self.admin_site.name, "task_flow" if grant.total else "task_change", id_)
