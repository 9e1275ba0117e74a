"""The admin's actions that add and edit schedules."""

from __future__ import annotations

from functools import cached_property, partial
from typing import Any

from django.core.exceptions import ValidationError
from django.db import IntegrityError, transaction
from django.db.models import F
from django.db.models.functions import Now
from django.http import HttpRequest
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access import starts
from django_dhara.access.chosen_rows import Chooser
from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Action, Result, list_errors
from django_dhara.admin.actions.submissions import any_database
from django_dhara.admin.schedule_pages import schedule_data, schedule_text
from django_dhara.admin.schedule_pages.schedule_form import ScheduleForm, duplicate_name_message
from django_dhara.admin.text import visible
from django_dhara.database import sql
from django_dhara.errors import ScheduleError
from django_dhara.models import Schedule
from django_dhara.schedules.define import define
from django_dhara.tasks import registry


def may_edit(model_admin: Any, request: HttpRequest, row: Any) -> bool:
    """Whether the user may edit this schedule.

    Only schedules that were added in the admin are editable. Changes to any other schedule would be overwritten by
    the code that defines it. The user must also be allowed to run its function, unless that no longer exists.
    """
    if not model_admin.may(request, "change_schedule") or row.source != Schedule.Source.ADMIN:
        return False
    task, site = registry.try_resolve(row.function), model_admin.admin_site
    return starts.may_start(request, task, site) if task else starts.may_run(request, None, site)


class AddSchedule(Action):
    template, has_page, label = "admin/dhara/schedule/form.html", True, gettext_lazy("Add a schedule")

    def is_allowed(self) -> bool:
        return bool(self.model_admin.has_add_permission(self.request))

    @property
    def row(self) -> Any:
        """The schedule that is being edited, if any."""
        return self.target if self.object_id else None

    @cached_property
    def database(self) -> str:
        alias = super().database
        return alias if self.object_id else any_database([alias, *databases.database_aliases()])

    @property
    def back(self) -> str:
        return super().back if self.object_id else str(self.model_admin.changelist_url)

    @cached_property
    def form(self) -> ScheduleForm:
        site = self.model_admin.admin_site
        may_start = partial(starts.may_start, self.request, site=site)
        return ScheduleForm(self.data, row=self.row, may_start=may_start, chooser=Chooser(self.request, site))

    def is_ready(self) -> bool:
        return self.form.is_valid() and "preview" not in self.request.POST

    def context(self) -> dict[str, Any]:
        form, row = self.form, self.row
        errors = [error for field in ("cron", "time_zone", "interval") for error in form[field].errors]
        recurrence = form.when or (schedule_text.stored_recurrence(row) if row and not form.is_bound else None)
        return {
            "title": self.label,
            "preview_errors": [*errors, *(recurrence.warnings() if recurrence else ())],
            "runs": schedule_text.preview(recurrence, databases.now(self.database)) if recurrence else None,
            "trail": self.model_admin.breadcrumbs(*[(visible(row.name), self.back)] if row else ()),
            "media": self.model_admin.media + form.media,
            "summary": list_errors(form, form.arguments),
        }

    def perform(self) -> Result | None:
        try:
            schedule = save(self.form)
        except ValidationError as error:
            self.form.add_error(None, error)
            return None
        key = schedule_data.make_key(self.form.backend.settings.database, schedule.pk)
        if self.row and schedule.revision == self.row.revision:
            return Result(
                _("Schedule %s was not changed, because it already has these values.") % visible(schedule.name)
            )
        logged = f"Changed: {', '.join(_changed_fields(self.form)) or 'its stored call'}." if self.row else "Added."
        entry, url = audit.Entry(Schedule, key, schedule.name, logged), self.model_admin.schedule_url(key)
        return Result(_("Schedule %s was saved.") % visible(schedule.name), [entry], url=url)


class EditSchedule(AddSchedule):
    label = gettext_lazy("Edit")

    def is_allowed(self) -> bool:
        model_admin, request = self.model_admin, self.request
        return bool(
            model_admin.has_view_permission(request) and (not self.found or may_edit(model_admin, request, self.found))
        )


def save(form: ScheduleForm) -> Schedule:
    """Save a valid form.

    Raises:
        ValidationError: the schedule has changed since the form was opened, or its name is taken.
    """
    backend, definition = form.backend, form.definition
    if definition is None:
        raise ValueError("cannot save a schedule from an invalid form")
    database = backend.settings.database
    with transaction.atomic(using=database):
        if form.row:
            _rename(form, definition.name, database)
        elif Schedule.objects.using(database).filter(backend=backend.alias, name=definition.name).exists():
            raise ValidationError({"name": duplicate_name_message()})
        try:
            define(sql.on(database), backend.alias, [definition])
        except ScheduleError as error:
            raise ValidationError({"name": str(error)}) from None
        schedule = Schedule.objects.using(database).get(backend=backend.alias, name=definition.name)
        if form.row is None and schedule.revision > 1:
            raise ValidationError({"name": duplicate_name_message()})  # another request created it in the meantime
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
        raise ValidationError(message)
    if row.name != name:
        try:
            with transaction.atomic(using=database):
                rows.update(name=name, revision=F("revision") + 1, changed_at=Now())
        except IntegrityError:
            raise ValidationError({"name": duplicate_name_message()}) from None
