"""The page that corrects the arguments of a dead or canceled task, and retries it."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.contrib import messages
from django.contrib.admin.models import CHANGE, LogEntry
from django.db import Error
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path
from django.utils.translation import gettext as _
from django.views.decorators.http import require_http_methods

from django_dhara.access import steps
from django_dhara.admin import audit, databases
from django_dhara.admin.forms import list_errors
from django_dhara.admin.readonly import TIMEOUT_SECONDS
from django_dhara.admin.run_pages.arguments_form import ArgumentsForm
from django_dhara.admin.run_pages.functions import find_offered_task
from django_dhara.admin.run_pages.views import RunAdmin, read_arguments
from django_dhara.admin.task_list.copies import refuse_repeats
from django_dhara.admin.text import format_name, visible
from django_dhara.models import Step
from django_dhara.operate.correct import correct, lock_task
from django_dhara.states import REVIVABLE, StepState
from django_dhara.steps.path import find_refusal, read_note
from django_dhara.tasks import parameters


class CorrectAdmin(RunAdmin):
    """Provides "Correct and retry", under the guards of "Run a task"."""

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view(require_http_methods(["GET", "HEAD", "POST"])(self.correct_view))
        return [path("<uuid:task_id>/correct/", view, name="dhara_task_correct"), *super().get_urls()]

    def correct_url(self, request: HttpRequest, row: Any) -> str:
        """Return the URL of "Correct and retry", or "" if that does not apply or is not available to the user."""
        is_offered = row.state in REVIVABLE and self.edit_url(request, row)
        has_parameters = is_offered and parameters.parameters_of(find_offered_task(row.function))
        return self.object_url(row.pk, "correct") if has_parameters else ""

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
        form = ArgumentsForm(task, data, stored)
        if form.is_valid() and (response := self._correct(request, row, form)):
            return response
        has_steps, note = steps.count_steps(row.database, row.pk), read_note(row.pk, row.payload_text)
        context |= {
            "title": _("Correct and retry"),
            "function": format_name(task.module_path),
            "arguments": form,
            "form": form,
            "summary": list_errors(form),
            "hidden": {"version": version},
            "is_unreadable": stored is None,
            "has_steps": has_steps,
            "refusal": visible(find_refusal(row.database, row.pk, row.lease, note).rpartition(". ")[0]),
            "has_failure": has_steps
            and Step.objects.using(row.database).filter(task_id=row.pk, state=StepState.FAILED).exists(),
        }
        return self.render_page(request, "admin/dhara/task/correct.html", context)

    def _correct(self, request: HttpRequest, row: Any, form: ArgumentsForm) -> HttpResponse | None:
        """Correct the task and redirect to it. If that fails, add an error to the form and return None."""
        kept, user = form.kept, request.user
        changes = {name: value for name, value in form.cleaned_data.items() if name not in kept}
        try:
            with databases.time_limit(row.database, TIMEOUT_SECONDS):
                if (locked := lock_task(row.database, row.pk, row.finished_at)) is None:
                    return self._refuse(request, row)
                changed = correct(locked, changes, by=user.get_username(), is_input=True)
                if "unwarned" in request.POST:
                    refuse_repeats(row.database, [row.pk])
                message = f"{audit.CORRECTED} Changed: {', '.join(changed)}." if changed else "Retried."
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
