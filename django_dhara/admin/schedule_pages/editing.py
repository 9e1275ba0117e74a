"""Views for adding and editing schedules in the admin."""

from __future__ import annotations

from functools import partial
from typing import Any

from django.contrib import messages
from django.contrib.admin.utils import quote, unquote
from django.core.exceptions import PermissionDenied
from django.db import IntegrityError, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from django_dhara.access import starts
from django_dhara.access.chosen_rows import Chooser
from django_dhara.admin import audit, databases
from django_dhara.admin.forms import list_errors
from django_dhara.admin.readonly import DetailAdmin
from django_dhara.admin.schedule_pages import schedule_data, schedule_text
from django_dhara.admin.schedule_pages.schedule_form import ScheduleForm, duplicate_name_message
from django_dhara.admin.text import visible
from django_dhara.database import sql
from django_dhara.errors import ScheduleError
from django_dhara.models import Schedule
from django_dhara.schedules.define import define
from django_dhara.tasks import registry


class Conflict(Exception):
    """Raised when a schedule cannot be saved, because it was changed by someone else or the name is already taken.

    Args:
        field: the form field that the message belongs to, or None for the whole form.
    """

    def __init__(self, field: str | None, message: str) -> None:
        super().__init__(message)
        self.field, self.message = field, message


class EditingAdmin(DetailAdmin):
    """The views for adding and editing schedules. Only schedules that were added in the admin can be edited."""

    add_form_template = "admin/dhara/schedule/form.html"

    def has_add_permission(self, request: HttpRequest) -> bool:
        has_permission = request.user.has_perm("dhara.add_schedule") and self.has_view_permission(request)
        return has_permission and starts.may_run(request, None, self.admin_site)

    def may_edit(self, request: HttpRequest, row: Any) -> bool:
        """Whether the user may edit this schedule.

        Only schedules that were added in the admin are editable. Changes to any other schedule would be overwritten by
        the code that defines it. The user must also be allowed to run its function, unless that no longer exists.
        """
        has_permission = request.user.has_perm("dhara.change_schedule") and self.has_view_permission(request)
        if not has_permission or row.source != Schedule.Source.ADMIN:
            return False
        task, site = registry.try_resolve(row.function), self.admin_site
        return starts.may_start(request, task, site) if task else starts.may_run(request, None, site)

    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        if not self.has_add_permission(request):
            raise PermissionDenied
        return self._edit(request, None, _("Add a schedule"))

    def edit_view(self, request: HttpRequest, object_id: str) -> HttpResponse:
        if not self.has_view_permission(request):
            raise PermissionDenied
        row = self.find(request, object_id)
        if row is None:
            return self.redirect_with_warning(request, missing_schedule_message(unquote(object_id)))
        if not self.may_edit(request, row):
            raise PermissionDenied
        return self._edit(request, row, _("Edit"))

    def _edit(self, request: HttpRequest, row: Any, title: str) -> HttpResponse:
        may_start = partial(starts.may_start, request, site=self.admin_site)
        data = request.POST if request.method == "POST" else None
        form = ScheduleForm(data, row=row, may_start=may_start, chooser=Chooser(request, self.admin_site))
        if form.is_bound and form.is_valid() and "preview" not in request.POST:
            try:
                schedule = save(request.user, form)
            except Conflict as conflict:
                form.add_error(conflict.field, conflict.message)
            else:
                message = _("Schedule %s was saved.") % visible(schedule.name)
                url = self.schedule_url(schedule_data.make_key(form.backend.settings.database, schedule.pk))
                return self.redirect_with_message(request, message, messages.SUCCESS, url)
        return self._render_form(request, form, row, title)

    def _render_form(self, request: HttpRequest, form: ScheduleForm, row: Any, title: str) -> HttpResponse:
        recurrence = form.when or (schedule_text.stored_recurrence(row) if row and not form.is_bound else None)
        alias = row.database if row else databases.selected_alias(request)
        page_url = self.schedule_url(row.key) if row else ""
        errors = [error for field in ("cron", "time_zone", "interval") for error in form[field].errors]
        return self.render_schedule_page(
            request,
            "form",
            title=title,
            form=form,
            preview_errors=[*errors, *(recurrence.warnings() if recurrence else ())],
            runs=schedule_text.preview(recurrence, databases.now(alias)) if recurrence else None,
            trail=self.breadcrumbs((visible(row.name), page_url)) if row else self.breadcrumbs(),
            back=page_url or self.changelist_url,
            media=self.media + form.media,
            summary=list_errors(form, form.arguments),
        )

    def render_schedule_page(self, request: HttpRequest, template: str, **context: Any) -> HttpResponse:
        return self.render_page(request, f"admin/dhara/schedule/{template}.html", context)

    def find(self, request: HttpRequest, object_id: str) -> Any:
        return schedule_data.find(unquote(object_id), databases.selected_alias(request))

    def schedule_url(self, key: str, verb: str = "change") -> str:
        """Return the URL of the view named by `verb` for the schedule with this key."""
        return self.object_url(quote(key), verb)


def missing_schedule_message(key: object) -> str:
    return _("Schedule %s does not exist.") % visible(key)


def save(user: Any, form: ScheduleForm) -> Schedule:
    """Save a valid form.

    Raises:
        Conflict: the schedule has changed since the form was opened, or its name is taken.
    """
    backend, definition = form.backend, form.definition
    if definition is None:
        raise ValueError("cannot save a schedule from an invalid form")
    database = backend.settings.database
    with transaction.atomic(using=database):
        if form.row:
            _rename(form, definition.name, database)
        elif Schedule.objects.using(database).filter(backend=backend.alias, name=definition.name).exists():
            raise Conflict("name", duplicate_name_message())
        try:
            define(sql.on(database), backend.alias, [definition])
        except ScheduleError as error:
            raise Conflict("name", str(error)) from None
        schedule = Schedule.objects.using(database).get(backend=backend.alias, name=definition.name)
        if form.row is None and schedule.revision > 1:
            raise Conflict("name", duplicate_name_message())  # another request created it in the meantime
        log_message = f"Changed: {', '.join(_changed_fields(form)) or 'nothing'}." if form.row else "Added."
        key = schedule_data.make_key(database, schedule.pk)
        audit.log_change(user, Schedule, key, schedule.name, log_message, databases.now(database))
    return schedule


def _changed_fields(form: ScheduleForm) -> list[str]:
    arguments = form.arguments.changed_data if form.arguments and form.arguments.is_bound else []
    return [name for name in (*form.changed_data, *arguments) if name != "arguments_of"]


def _rename(form: ScheduleForm, name: str, database: str) -> None:
    """Lock the schedule's row and update its name.

    The name must be updated before `define()` is called, because `define()` looks up the schedule by name. The next run
    time is preserved, so renaming a schedule does not trigger a run.
    """
    rows = Schedule.objects.using(database).filter(pk=form.row.pk, revision=form.cleaned_data["revision"])
    row = rows.select_for_update(no_key=True).first()
    if row is None:
        message = _(
            "Someone else changed this schedule while you were editing it, so your changes were not saved. "
            "Please reopen the schedule and try again."
        )
        raise Conflict(None, message)
    if row.name != name:
        try:
            with transaction.atomic(using=database):
                rows.update(name=name, revision=F("revision") + 1, changed_at=Now())
        except IntegrityError:
            raise Conflict("name", duplicate_name_message()) from None
