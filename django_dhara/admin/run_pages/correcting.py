"""The page that corrects the arguments of a dead or canceled task, and retries it."""

from __future__ import annotations

from collections.abc import Iterable
from functools import cached_property
from typing import Any

from django import forms
from django.db import Error
from django.http import HttpRequest
from django.utils.translation import gettext as _

from django_dhara.access import steps
from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Refusal, Result
from django_dhara.admin.readonly import TIMEOUT_SECONDS
from django_dhara.admin.run_pages.functions import find_offered_task
from django_dhara.admin.run_pages.views import ActionOnOriginal
from django_dhara.admin.task_list.consequences import refuse_repeats
from django_dhara.admin.task_list.operations import RETRY_FROM, changed_meanwhile_message
from django_dhara.admin.text import visible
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


def correct_url(model_admin: Any, request: HttpRequest, row: Any) -> str:
    """Return the URL of "Correct and retry", or "" if that does not apply or is not available to the user."""
    is_offered = row.state in REVIVABLE and model_admin.edit_url(request, row)
    may_be_refused = (row.error_class or "").endswith(".StepError")  # the form also accepts another path
    is_useful = is_offered and (may_be_refused or parameters.parameters_of(find_offered_task(row.function)))
    return str(model_admin.object_url(row.pk, "correct")) if is_useful else ""


class Correct(ActionOnOriginal):
    """Provides "Correct and retry", under the guards of "Run a task"."""

    template, keeps_results = "admin/dhara/task/correct.html", True

    @cached_property
    def version(self) -> str:
        """Identifies the stored arguments.

        A field counts as changed if it differs from the stored argument. So a form that was opened before another
        correction would undo that correction.
        """
        row = self.original
        version: str = row.finished_at.timestamp().hex() if row.state in REVIVABLE else ""
        if not version or (self.data is not None and self.data.get("version") != version):
            raise Refusal(changed_meanwhile_message())
        return version

    @cached_property
    def failures(self) -> Any:
        return stored_failures(self.database, self.original.pk)

    @cached_property
    def form(self) -> FailureForm:
        may_forget = self.model_admin.may(self.request, RETRY_FROM.permission)
        return FailureForm(self.data, self.failures if may_forget else ())

    def is_ready(self) -> bool:
        return bool(self.function and self.version) and self.arguments.is_valid() and self.form.is_valid()

    def context(self) -> dict[str, Any]:
        context, row = super().context(), self.original
        refusal = find_refusal(self.database, row.pk, row.lease, read_note(row.pk, row.payload_text))
        return context | {
            "title": _("Correct and retry"),
            "hidden": {"version": self.version},
            "is_unreadable": self.stored is None,
            "has_steps": steps.count_steps(self.database, row.pk),
            "refusal": visible(refusal.rpartition(". ")[0]),
            "has_failure": bool(self.failures),
        }

    def perform(self) -> Result | None:
        try:
            with databases.time_limit(self.database, TIMEOUT_SECONDS):
                return self._correct(self.form.cleaned_data["from_step"])
        except databases.TooSlow:
            self.arguments.add_error(None, _("The database is busy. Try again."))
        except (Error, Refusal):
            raise
        except Exception as error:  # noqa: BLE001 - routers, and the keys of limits, are user code
            self.arguments.reject(error)
        return None

    def _correct(self, step: str) -> Result:
        row, kept = self.original, self.arguments.kept
        changes = {name: value for name, value in self.arguments.cleaned_data.items() if name not in kept}
        if (locked := lock_task(self.database, row.pk, row.finished_at)) is None:
            raise Refusal(changed_meanwhile_message())
        changed = correct(locked, changes, by=self.request.user.get_username(), is_input=True, from_step=step or None)
        if "unwarned" in self.request.POST:
            refuse_repeats(self.database, [row.pk])
        logged = f"{audit.CORRECTED} Changed: {', '.join(changed)}." if changed else "Retried."
        logged += f" {RETRY_FROM.answers['revived'][1] % display_name(step)}" if step else ""
        message = (
            _("The task was corrected and retried.") if changed else _("The task was retried with the same arguments.")
        )
        return Result(message, [audit.entry_for(row, logged)])
