"""The page that corrects the arguments of a dead or canceled task, and retries it."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any
from uuid import UUID

from django import forms
from django.contrib import messages
from django.contrib.admin.models import CHANGE, LogEntry
from django.db import Error
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.views.decorators.http import require_http_methods

from django_dhara.access import steps
from django_dhara.access.chosen_rows import Chooser
from django_dhara.admin import audit, databases
from django_dhara.admin.forms import list_errors
from django_dhara.admin.readonly import TIMEOUT_SECONDS
from django_dhara.admin.run_pages.arguments_form import ArgumentsForm
from django_dhara.admin.run_pages.functions import find_offered_task
from django_dhara.admin.run_pages.views import RunAdmin, read_arguments
from django_dhara.admin.task_list.bulk_changes import has_action_permission
from django_dhara.admin.task_list.copies import refuse_repeats
from django_dhara.admin.task_list.operations import RETRY_FROM
from django_dhara.admin.text import format_name, visible
from django_dhara.operate.correct import correct, lock_task
from django_dhara.states import REVIVABLE
from django_dhara.steps.path import find_refusal, read_note
from django_dhara.steps.records import display_name
from django_dhara.steps.repair import stored_failures
from django_dhara.tasks import parameters


class FailureForm(forms.Form):
    """Lets a correction forget one of the task's stored failures, as "Retry from here" does."""

    def __init__(self, data: Any, names: Iterable[str]) -> None:
        super().__init__(data)
        self.fields["from_step"] = forms.ChoiceField(
            label=_("Failed step to run again"),
            choices=[("", "---------"), *((name, visible(display_name(name))) for name in names)],
            required=False,
            help_text=_("The steps that have followed it, such as a refund, are neither undone nor repeated."),
        )


class CorrectAdmin(RunAdmin):
    """Provides "Correct and retry", under the guards of "Run a task"."""

    def get_urls(self) -> list[Any]:
        view = require_http_methods(["GET", "HEAD", "POST"])(self.correct_view)
        return [self.admin_path("<uuid:task_id>/correct/", view, "dhara_task_correct"), *super().get_urls()]

    def correct_url(self, request: HttpRequest, row: Any) -> str:
        """Return the URL of "Correct and retry", or "" if that does not apply or is not available to the user."""
        is_offered = row.state in REVIVABLE and self.edit_url(request, row)
        may_be_refused = (row.error_class or "").endswith(".StepError")  # the form also accepts another path
        is_useful = is_offered and (may_be_refused or parameters.parameters_of(find_offered_task(row.function)))
        return self.object_url(row.pk, "correct") if is_useful else ""

    def correct_view(self, request: HttpRequest, task_id: UUID) -> HttpResponse:
        return self.with_original(request, task_id, self._handle_correction)

    def _handle_correction(self, request: HttpRequest, task: Any, row: Any, context: dict[str, Any]) -> HttpResponse:
        data = request.POST if request.method == "POST" else None
        # A field counts as changed if it differs from the stored argument. So a form that was opened before another
        # correction would undo that correction.
        version = row.finished_at.timestamp().hex() if row.state in REVIVABLE else None
        if version is None or (data is not None and data.get("version") != version):
            return self._refuse(request, row)
        stored = read_arguments(task, row, keeps_results=True)
        failures, may_forget = stored_failures(row.database, row.pk), has_action_permission(request, RETRY_FROM)
        form = ArgumentsForm(task, data, stored, Chooser(request, self.admin_site))
        failure_form = FailureForm(data, failures if may_forget else ())
        is_valid = form.is_valid() and failure_form.is_valid()
        if is_valid and (response := self._correct(request, row, form, failure_form.cleaned_data["from_step"])):
            return response
        has_steps, note = steps.count_steps(row.database, row.pk), read_note(row.pk, row.payload_text)
        context |= {
            "title": _("Correct and retry"),
            "function": format_name(task.module_path),
            "arguments": form,
            "form": form,
            "summary": list_errors(form, failure_form),
            "hidden": {"version": version},
            "is_unreadable": stored is None,
            "has_steps": has_steps,
            "refusal": visible(find_refusal(row.database, row.pk, row.lease, note).rpartition(". ")[0]),
            "has_failure": bool(failures),
            "failure_form": failure_form if failures and may_forget else (),
        }
        return self.render_page(request, "admin/dhara/task/correct.html", context)

    def _correct(self, request: HttpRequest, row: Any, form: ArgumentsForm, step: str) -> HttpResponse | None:
        """Correct the task and redirect to it. If that fails, add an error to the form and return None."""
        kept, user = form.kept, request.user
        changes = {name: value for name, value in form.cleaned_data.items() if name not in kept}
        try:
            with databases.time_limit(row.database, TIMEOUT_SECONDS):
                if (locked := lock_task(row.database, row.pk, row.finished_at)) is None:
                    return self._refuse(request, row)
                changed = correct(locked, changes, by=user.get_username(), is_input=True, from_step=step or None)
                if "unwarned" in request.POST:
                    refuse_repeats(row.database, [row.pk])
                message = f"{audit.CORRECTED} Changed: {', '.join(changed)}." if changed else "Retried."
                message += f" {RETRY_FROM.answers['revived'][1] % display_name(step)}" if step else ""
                LogEntry.objects.log_actions(user.pk, [row], CHANGE, message)  # type: ignore[arg-type]
        except databases.TooSlow:
            form.add_error(None, _("The database is busy. Try again."))
            return None
        except Error:
            raise
        except Exception as error:  # noqa: BLE001 - routers, and the keys of limits, are user code
            form.reject(error)
            return None
        self.message_user(request, _("The task was corrected and retried."), messages.SUCCESS)
        return HttpResponseRedirect(self.object_url(row.pk))

    def _refuse(self, request: HttpRequest, row: Any) -> HttpResponse:
        message = _("Nothing was changed. The task is neither dead nor canceled, or has been retried in the meantime.")
        return self.redirect_with_warning(request, message, self.object_url(row.pk))
