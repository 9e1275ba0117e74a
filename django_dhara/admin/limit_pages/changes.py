"""The admin's actions on limits and functions, with their forms and their log entries."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime, timedelta
from functools import cached_property
from typing import Any

from django import forms
from django.http import HttpRequest
from django.utils import timezone
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access import redaction
from django_dhara.admin import audit, databases, links
from django_dhara.admin.actions.action import Action, Refusal, Result
from django_dhara.admin.limit_pages import limit_text
from django_dhara.admin.queue_pages import queue_data
from django_dhara.admin.text import exact_time, visible
from django_dhara.database import sql
from django_dhara.encoding.payload import check_text
from django_dhara.encoding.user_text import UnclearText
from django_dhara.humanize import format_number
from django_dhara.limits import overrides, probe_now
from django_dhara.limits.keys import format_key_value
from django_dhara.limits.overrides import MAX_REASON_LENGTH, Subject
from django_dhara.models import Limit, Override
from django_dhara.search import times
from django_dhara.stats import limits
from django_dhara.tasks import registry
from django_dhara.tasks.limits import MAX_NUMBER

#: The `object_id` that is used for all admin log entries about pausing or resuming a function. It cannot clash with the
#: id of a limit, because limit ids always contain a colon.
FUNCTIONS_LOG_ID = "functions"
_KEY_SEPARATOR = " Key: "


class ChangeForm(forms.Form):
    """The base form for changing a limit, one of its keys, or a function.

    Args:
        limit: the limit to change. If it is None, the user chooses one of `functions`.
        per: the limit's `per` option, which defines how the limit is split into keys.
    """

    permission = "pause_limit"
    #: The page title and the label of the submit button. A form without a title has no page of its own, and is rendered
    #: as a single button.
    title: Any = ""
    button: Any = ""

    function = forms.ChoiceField(label=gettext_lazy("Function"))
    key = forms.CharField(label=gettext_lazy("Key"), required=False)
    #: The id of the `Override` row for the limit key. This id is used to identify a key whose value is redacted.
    override = forms.IntegerField(required=False, widget=forms.HiddenInput)

    def __init__(
        self, data: Any, *, limit: Subject | None = None, per: str = "", functions: Mapping[str, Subject] | None = None
    ) -> None:
        super().__init__(data)
        self._limit, self._per, self._functions = limit, per, functions or {}
        fields: Any = self.fields
        fields["function"].choices = [
            ("", "---------"),
            *((id_, subject.name) for id_, subject in self._functions.items()),
        ]
        fields["key"].help_text = _(
            "The value of %s that this change applies to. Leave empty to change the whole limit."
        ) % visible(per)
        if not per:
            fields["key"].widget = forms.HiddenInput()
        for unused_field in ("function",) if limit else ("key", "override"):
            del fields[unused_field]

    def clean(self) -> None:
        if self.errors:
            return
        data = self.cleaned_data
        limit = self._limit
        self.subject = limit._replace(value=self._resolve_key(limit)) if limit else self._functions[data["function"]]

    def _resolve_key(self, limit: Subject) -> str:
        key, id_ = self.cleaned_data["key"], self.cleaned_data["override"]
        if key and not self._per:
            raise forms.ValidationError(_("This limit has no keys."))
        if id_ is None:
            return format_key_value(key) if key else ""
        limit_overrides = Override.objects.using(limit.database).filter(
            backend=limit.backend, name=limit.name, is_function=False
        )
        if (row := limit_overrides.filter(pk=id_).first()) is None:
            raise forms.ValidationError(_("This key is no longer overridden or paused."))
        return row.value

    def save(self) -> Result:
        subject = self.subject
        name = visible(subject.name)
        key = _("a hidden key") if redaction.hides_key(subject.name, subject.value) else visible(subject.value)
        return self.apply(_("%(limit)s for %(key)s") % {"limit": name, "key": key} if subject.value else name)

    def log(self, message: str) -> list[audit.Entry]:
        subject = self.subject
        key = queue_data.make_key(subject.backend, subject.name)
        if subject.is_function:
            key, message = FUNCTIONS_LOG_ID, f"{subject.name}: {message}"
        elif subject.value:
            message = _redact_key(subject.name, f"{message}{_KEY_SEPARATOR}{subject.value}")
        return [audit.Entry(Limit, key, subject.name, message)]

    def apply(self, name: str) -> Result:
        """Apply the change to `subject`. `name` is the subject's display name, for use in messages."""
        raise NotImplementedError


class NumberForm(ChangeForm):
    permission = "change_limit"
    title, button = gettext_lazy("Change limit"), gettext_lazy("Save")

    number = forms.IntegerField(
        label=gettext_lazy("New limit"),
        min_value=1,
        max_value=MAX_NUMBER,
        help_text=gettext_lazy(
            "Overrides the value set in code. The override persists across deployments until you reset it."
        ),
        error_messages={"min_value": gettext_lazy("The minimum is 1. To stop tasks from starting, pause the limit.")},
    )

    def apply(self, name: str) -> Result:
        number = self.cleaned_data["number"]
        params = {"name": name, "number": format_number(number)}
        if overrides.set_number(self.subject, number):
            return Result(_("The limit %(name)s is now %(number)s.") % params, self.log(f"Set the limit to {number}."))
        return Result(_("The limit %(name)s was already %(number)s.") % params)


class ResetForm(ChangeForm):
    permission = "change_limit"

    def apply(self, name: str) -> Result:
        if overrides.reset(self.subject):
            return Result(_("The limit %s was reset.") % name, self.log("Reset the limit."))
        return Result(_("The limit %s had no override to reset.") % name)


class PauseForm(ChangeForm):
    title = button = gettext_lazy("Pause")

    reason = forms.CharField(
        label=gettext_lazy("Reason"),
        required=False,
        max_length=MAX_REASON_LENGTH,
        help_text=gettext_lazy("Shown on each waiting task."),
    )
    until = forms.CharField(
        label=gettext_lazy("End"),
        required=False,
        help_text=gettext_lazy(
            "A duration such as 30m, 2h or 1d, or a time such as 2030-01-31 08:00. Leave empty to pause until "
            "you resume manually."
        ),
    )

    def clean_reason(self) -> str:
        reason: str = self.cleaned_data["reason"]
        try:
            return reason and check_text(reason, "reason", max_length=MAX_REASON_LENGTH)
        except ValueError as error:
            raise forms.ValidationError(visible(error)) from None

    def clean_until(self) -> datetime | timedelta | None:
        text = self.cleaned_data["until"]
        try:
            return times.parse_pause_end(text, timezone.now()) if text else None
        except UnclearText as error:
            raise forms.ValidationError(visible(error)) from None
        except ValueError:
            message = _("%s is not valid. Enter a duration, or a time within the next hundred years.")
            raise forms.ValidationError(message % visible(text)) from None

    def apply(self, name: str) -> Result:
        reason, until = self.cleaned_data["reason"], self.cleaned_data["until"]
        end = databases.now(self.subject.database) + until if isinstance(until, timedelta) else until
        log_message = f"Paused{f' until {exact_time(end)}' if end else ''}{f' ({reason})' if reason else ''}."
        if overrides.is_paused_as(self.subject, reason, end):
            return Result(_("%s was already paused.") % name)
        if overrides.pause(self.subject, reason, until):
            return Result(
                _("Paused %s. Running tasks continue to their end or their next step.") % name, self.log(log_message)
            )
        return Result(_("%s was already paused. The reason and end time were updated.") % name, self.log(log_message))


class ResumeForm(ChangeForm):
    def apply(self, name: str) -> Result:
        if overrides.resume(self.subject):
            return Result(_("Resumed %s.") % name, self.log("Resumed."))
        return Result(_("%s was not paused.") % name)


class TryNowForm(ChangeForm):
    def apply(self, name: str) -> Result:
        is_open, has_probe, is_probing = probe_now.try_now(self.subject)
        if not is_open:
            return Result(_("%s is not an open breaker.") % name)
        if is_probing and not has_probe:
            return Result(
                _("A probe of %s is already running.") % name, self.log("Asked for a probe."), is_complete=False
            )
        no_probe = _("No task of %s can run as a probe now. A probe needs a due task or a retry that is not paused.")
        text = _("A probe of %s is due now.") if has_probe else no_probe
        return Result(text % name, self.log("Asked for a probe."), has_probe)


FORMS: dict[str, type[ChangeForm]] = {
    "number": NumberForm,
    "reset": ResetForm,
    "pause": PauseForm,
    "resume": ResumeForm,
    "try_now": TryNowForm,
}


class ChangeLimit(Action):
    """Changes, resets, pauses or resumes a limit or one of its keys."""

    def __init__(
        self, model_admin: Any, request: HttpRequest, object_id: str = "", *, form_class: type[ChangeForm]
    ) -> None:
        super().__init__(model_admin, request, object_id)
        self.form_class, self.permission, self.has_page = form_class, form_class.permission, bool(form_class.title)

    @cached_property
    def declared(self) -> tuple[Subject, Any]:
        """The limit, and its rule in the code."""
        limit = self.target
        if not (declared := limits.declared_limits(sql.on(limit.database), limit.backend).get(limit.name)):
            raise self.missing()
        return limit, declared.rule

    @cached_property
    def form(self) -> ChangeForm:
        limit, rule = self.declared
        form = self.form_class(self.data, limit=limit, per=rule.per)
        form.initial = {"key": self.request.GET.get("key", "")}
        if "number" in form.fields and rule.give_up_after:
            form.fields["number"].help_text = _("How many tasks may run at once while the breaker is closed.")
        return form

    def is_ready(self) -> bool:
        if not (self.has_page or self.form.is_valid()):
            raise Refusal(" ".join(visible(error) for errors in self.form.errors.values() for error in errors))
        return self.form.is_valid()

    def context(self) -> dict[str, Any]:
        limit, rule = self.declared
        query = databases.query_params(self.database)
        return {
            "title": f"{self.form.title}: {visible(limit.name)}",
            "description": _("In the code: %s") % limit_text.describe_rule(rule),
            "trail": self.model_admin.breadcrumbs((visible(limit.name), self.back), **query),
        }

    def perform(self) -> Result:
        return self.form.save()


class ChangeFunction(ChangeLimit):
    """Pauses or resumes a function."""

    @property
    def back(self) -> str:
        return links.with_query(self.model_admin.changelist_url, databases.query_params(self.database))

    @cached_property
    def form(self) -> ChangeForm:
        functions = {queue_data.make_key(each.backend, each.name): each for each in _pausable_functions(self.database)}
        return self.form_class(self.data, functions=functions)

    def context(self) -> dict[str, Any]:
        trail = self.model_admin.breadcrumbs(**databases.query_params(self.database))
        return {"title": _("Pause a function"), "trail": trail}


def _pausable_functions(alias: str) -> Iterator[Subject]:
    """Yield every function that is imported in this process, uses a limit, or has been paused."""
    for backend in queue_data.configured_queues(alias):
        limited_functions = [
            function
            for limit in limits.declared_limits(sql.on(alias), backend).values()
            for function in limit.functions
        ]
        paused_functions = (
            Override.objects.using(alias).filter(backend=backend, is_function=True).values_list("name", flat=True)
        )
        for function in sorted({*registry.imported(backend), *limited_functions, *paused_functions}):
            yield Subject(alias, backend, function, is_function=True)


def history_entries(key: str, now: datetime, name: str = "") -> Iterator[tuple[str, str, str]]:
    """Yield the time, user and message of each log entry.

    If the keys of the limit `name` are hidden now, they are also hidden in older entries.
    """
    for when, user, message in audit.log_rows(Limit, key, now):
        yield when, user, _redact_key(name, message)


def _redact_key(name: str, message: str) -> str:
    prefix, has_key, value = message.partition(_KEY_SEPARATOR)
    return f"{prefix}{_KEY_SEPARATOR}hidden" if has_key and redaction.hides_key(name, value) else message
