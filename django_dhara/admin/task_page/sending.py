"""The form that sends a message to a durable task."""

from __future__ import annotations

from functools import cached_property
from typing import Any

from django import forms
from django.core.exceptions import ValidationError
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Refusal, Result
from django_dhara.admin.calls import load_call
from django_dhara.admin.queue_pages.queue_data import database_for_backend
from django_dhara.admin.readonly import TIMEOUT_SECONDS
from django_dhara.admin.run_pages.inputs import parse_json
from django_dhara.admin.task_list.actions import ActionOnTask
from django_dhara.admin.text import unknown_backend_message, visible
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.database import sql
from django_dhara.errors import PayloadError
from django_dhara.states import REVIVABLE, StepKind
from django_dhara.steps import waiting
from django_dhara.steps.messages import send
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


class SendMessage(ActionOnTask):
    permission, template, has_page = "send_message", "admin/dhara/task/send.html", True

    @cached_property
    def form(self) -> MessageForm:
        if database_for_backend(self.task.backend) != self.database:
            raise Refusal(unknown_backend_message().format(self.task.backend))
        wait = waiting.waits_of(sql.on(self.database), [self.task]).get(self.task.pk)
        initial = {"name": wait.record.name} if wait and wait.record.kind == StepKind.MESSAGE else {}
        return MessageForm(self.data, initial=initial)

    def context(self) -> dict[str, Any]:
        return {"title": _("Send a message"), "function": load_call(self.task).html, "trail": self.trail}

    def perform(self) -> Result | None:
        task, name = self.task, self.form.cleaned_data["name"]
        try:
            with databases.time_limit(self.database, TIMEOUT_SECONDS):
                answer = send(task.pk, name, self.form.cleaned_data["value"], backend=task.backend)
        except TaskResultDoesNotExist:
            raise self.missing() from None
        except PayloadError as error:
            self.form.add_error("value", visible(error))
            return None
        except databases.TooSlow:
            message = _("Nothing was sent, because another transaction is using this message. Try again.")
            self.form.add_error(None, message)
            return None
        is_kept = answer == "finished" and task.state in REVIVABLE
        # The entry leaves out the value, because the log is neither redacted nor pruned.
        entries = [audit.entry_for(task, f"Sent the message “{name}”.")] if answer == "sent" or is_kept else []
        return Result((_KEPT if is_kept else _ANSWERS[answer]) % name, entries, is_complete=not is_kept)
