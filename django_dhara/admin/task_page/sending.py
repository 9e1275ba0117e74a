"""The form that sends a message to a durable task."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django import forms
from django.contrib import messages
from django.contrib.admin.models import CHANGE, LogEntry
from django.core.exceptions import PermissionDenied, ValidationError
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import databases
from django_dhara.admin.calls import load_call
from django_dhara.admin.queue_pages.queue_data import database_for_backend
from django_dhara.admin.readonly import TIMEOUT_SECONDS, ReadOnlyAdmin
from django_dhara.admin.run_pages.inputs import parse_json
from django_dhara.admin.text import missing_task_message, unknown_backend_message, visible
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.errors import PayloadError
from django_dhara.states import REVIVABLE, StepKind
from django_dhara.steps import waiting
from django_dhara.steps.messages import SendResult, send
from django_dhara.steps.records import MAX_NAME_LENGTH

_ANSWERS = {
    "sent": gettext_lazy("The message “%s” was sent."),
    "duplicate": gettext_lazy("Nothing was sent, because the task already has a message “%s”. The first one counts."),
    "late": gettext_lazy("Nothing was sent, because the wait for the message “%s” has timed out."),
    "finished": gettext_lazy("The message “%s” was not delivered, because the task has ended."),
}
_KEPT = gettext_lazy("The task has ended. It keeps the message “%s”, and receives it if you retry it.")


class MessageForm(forms.Form):
    name = forms.CharField(
        label=gettext_lazy("Name"),
        max_length=MAX_NAME_LENGTH,
        help_text=gettext_lazy("The name that the task passes to context.receive()."),
    )
    value = forms.CharField(
        label=gettext_lazy("Value"),
        required=False,
        widget=forms.Textarea({"rows": 6, "spellcheck": "false"}),
        help_text=gettext_lazy('JSON, such as true, "some text" or {"approved": true}. Leave empty to send None.'),
    )

    def clean_name(self) -> str:
        name: str = self.cleaned_data["name"]
        if not name.isprintable():
            raise ValidationError(_("The name must not contain invisible characters."))
        return name

    def clean_value(self) -> Any:
        return parse_json(self.cleaned_data["value"] or "null")


class SendAdmin(ReadOnlyAdmin):
    """Provides the page behind the Send button of a task."""

    def get_urls(self) -> list[Any]:
        return [self.admin_path("<uuid:task_id>/send/", self.send_view, "dhara_task_send"), *super().get_urls()]

    def may_send(self, request: HttpRequest) -> bool:
        return request.user.has_perm("dhara.send_message") and self.has_view_permission(request)

    def send_view(self, request: HttpRequest, task_id: UUID) -> HttpResponse:
        """Show the form, or send its message."""
        if not self.may_send(request):
            raise PermissionDenied
        if request.method not in ("GET", "HEAD", "POST"):
            return HttpResponseNotAllowed(["GET", "POST"])
        task = self.get_object(request, str(task_id))
        if task is None:
            return self.redirect_with_warning(request, missing_task_message(task_id))
        if database_for_backend(task.backend) != task.database:
            text = unknown_backend_message().format(task.backend)
            return self.redirect_with_warning(request, text, self.object_url(task.pk))
        form = MessageForm(request.POST) if request.method == "POST" else MessageForm(initial=_initial_values(task))
        if form.is_valid() and (response := self._submit(request, task, form)):
            return response
        page, call = self.object_url(task.pk), load_call(task)
        context = {
            "title": _("Send a message"),
            "form": form,
            "function": call.html,
            "back": page,
            "trail": self.breadcrumbs((str(call), page)),
        }
        return self.render_page(request, "admin/dhara/task/send.html", context)

    def _submit(self, request: HttpRequest, task: Any, form: MessageForm) -> HttpResponse | None:
        """Send the message and redirect. If that fails, add an error to the form and return None."""
        name = form.cleaned_data["name"]
        try:
            answer = _send_and_log(request.user, task, name, form.cleaned_data["value"])
        except TaskResultDoesNotExist:
            return self.redirect_with_warning(request, missing_task_message(task.pk))
        except PayloadError as error:
            form.add_error("value", visible(error))
            return None
        except databases.TooSlow:
            form.add_error(None, _("Nothing was sent, because another transaction is using this message. Try again."))
            return None
        text = _KEPT if answer == "finished" and task.state in REVIVABLE else _ANSWERS[answer]
        self.message_user(request, text % name, messages.SUCCESS if answer == "sent" else messages.WARNING)
        return HttpResponseRedirect(self.object_url(task.pk))


def _initial_values(task: Any) -> dict[str, str]:
    wait = waiting.waits_of(sql.on(task.database), [task]).get(task.pk)
    return {"name": wait.record.name} if wait and wait.record.kind == StepKind.MESSAGE else {}


def _send_and_log(user: Any, task: Any, name: str, value: object) -> SendResult:
    """Send a message. The log entry leaves out the value, because the log is neither redacted nor pruned."""
    with databases.time_limit(task.database, TIMEOUT_SECONDS):
        answer = send(task.pk, name, value, backend=task.backend)
        if answer == "sent" or (answer == "finished" and task.state in REVIVABLE):
            LogEntry.objects.log_actions(user.pk, [task], CHANGE, f"Sent the message “{name}”.")
    return answer
