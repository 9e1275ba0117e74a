"""The admin pages for listing, creating and revoking HTTP API tokens."""

from __future__ import annotations

from datetime import datetime
from functools import cached_property
from typing import Any, ClassVar

from django import forms
from django.contrib import admin
from django.contrib.admin.models import ADDITION
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.timezone import get_current_timezone_name
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, ngettext_lazy
from django.views.decorators.debug import sensitive_variables

from django_dhara.access import tokens
from django_dhara.access.gate import disable_caching
from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Action, Result
from django_dhara.admin.actions.rows import DONE, RowAction
from django_dhara.admin.lists import column
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.registration import replace_stand_in
from django_dhara.admin.text import colored_label, format_name, format_names, relative_time_html, visible
from django_dhara.models import Token

#: Maps each scope to the permissions that a user must have to create a token with that scope.
_SCOPE_PERMISSIONS = {
    "read": ("view_task", "view_queue", "view_worker", "view_schedule", "view_event", "view_limit"),
    "enqueue": ("add_task", "add_schedule", "change_schedule", "add_event"),
    "operate": (
        "view_task",
        "view_queue",
        "view_schedule",
        "view_limit",
        "cancel_task",
        "revive_task",
        "run_task_now",
        "delete_task",
        "change_limit",
        "pause_limit",
        "pause_queue",
        "pause_schedule",
        "run_schedule",
        "delete_schedule",
    ),
    "send": ("view_task", "send_message"),
    "logs": ("view_task", "view_log"),
}
_SCOPE_DESCRIPTIONS = {
    "read": gettext_lazy("View tasks with their arguments and results, queues, workers, schedules, limits and events."),
    "enqueue": gettext_lazy("Start tasks, set schedules and publish events."),
    "operate": gettext_lazy("Cancel, retry and delete tasks, and control queues, schedules and limits."),
    "send": gettext_lazy("Send messages to tasks, such as an approval."),
    "logs": gettext_lazy("Read the logs of tasks."),
}


class TokenForm(forms.Form):
    """The form for a new token. It offers only the scopes that the current user is allowed to grant."""

    name = forms.CharField(
        label=gettext_lazy("Name"),
        max_length=tokens.MAX_NAME_LENGTH,
        help_text=gettext_lazy("The person or service that will use this token."),
    )
    scopes = forms.MultipleChoiceField(label=gettext_lazy("Scopes"), widget=forms.CheckboxSelectMultiple)
    queues = forms.CharField(
        label=gettext_lazy("Queues"),
        required=False,
        help_text=gettext_lazy(
            "The queues that this token may use, separated by commas. Leave empty to allow all queues."
        ),
    )
    expires_at = forms.SplitDateTimeField(
        label=gettext_lazy("Expires at"),
        required=False,
        widget=forms.SplitDateTimeWidget(
            date_attrs={"type": "date", "aria-label": gettext_lazy("Date")},  # type: ignore[dict-item]
            time_attrs={"type": "time", "aria-label": gettext_lazy("Time")},  # type: ignore[dict-item]
        ),
    )

    def __init__(self, scopes: list[str], *args: Any, may_correct: bool = True) -> None:
        super().__init__(*args)
        self.may_correct = may_correct
        scopes_field: Any = self.fields["scopes"]
        scopes_field.choices = [
            (scope, format_html("<code>{}</code> {}", scope, _SCOPE_DESCRIPTIONS[scope])) for scope in scopes
        ]
        self.fields["expires_at"].help_text = (
            _("In the time zone %s. Leave empty for a token that never expires.") % get_current_timezone_name()
        )

    def clean_scopes(self) -> list[str]:
        scopes: list[str] = self.cleaned_data["scopes"]
        if {"enqueue", "operate"} <= {*scopes} and not self.may_correct:
            raise forms.ValidationError(
                _("A token with both enqueue and operate can correct tasks, so you need the permission enqueue_task.")
            )
        return scopes

    def clean_queues(self) -> list[str]:
        text = self.cleaned_data["queues"]
        queues = [queue.strip() for queue in text.split(",") if queue.strip()]
        if text and not queues:
            raise forms.ValidationError(_("Enter the name of a queue, or leave this field empty to allow all queues."))
        return queues

    def clean_expires_at(self) -> datetime | None:
        expires_at: datetime | None = self.cleaned_data["expires_at"]
        # Without USE_TZ, the value is in the local time of the process, which is what `timestamp()` assumes.
        if expires_at and expires_at.timestamp() <= databases.now(tokens.alias()).timestamp():
            raise forms.ValidationError(_("This time has already passed. Enter a time in the future."))
        return expires_at


class AddToken(Action):
    """Shows the form, and then the new token's secret. The secret is never shown again."""

    template, has_page, is_kept_for_back = "admin/dhara/token/add.html", True, True

    def is_allowed(self) -> bool:
        return bool(self.model_admin.has_add_permission(self.request))

    @cached_property
    def database(self) -> str:
        return tokens.alias()

    @property
    def back(self) -> str:
        """The list, or this form if the user may not see the list."""
        return str(
            self.model_admin.changelist_url if self.model_admin.has_view_permission(self.request) else self.request.path
        )

    @cached_property
    def form(self) -> TokenForm:
        may_correct = self.request.user.has_perm("dhara.enqueue_task")
        return TokenForm(_grantable_scopes(self.request), self.data, may_correct=may_correct)

    def context(self) -> dict[str, Any]:
        return {"title": _("Add a token"), "scopes": _grantable_scopes(self.request)}

    @sensitive_variables()
    def perform(self) -> Result | None:
        try:
            token, secret = tokens.create(**self.form.cleaned_data, created_by=self.request.user.get_username())
        except ValueError as error:
            self.form.add_error(None, str(error))
            return None
        context = {"title": _("New token"), "trail": self.model_admin.breadcrumbs(), "back": self.back}
        context |= {"token": token, "secret": secret}
        page = disable_caching(self.model_admin.render_page(self.request, "admin/dhara/token/made.html", context))
        message = _(
            "The token %s was created. It is shown only once. If you have not copied it, revoke it and add another."
        )
        return Result(message % visible(token.name), [audit.entry_for(token, "Added.", ADDITION)], page=page)


class Revoke(RowAction):
    permission, label, logged, is_dangerous = "change_token", gettext_lazy("Revoke"), "Revoked.", True
    outcomes: ClassVar = {
        DONE: ngettext_lazy("%(count)s token revoked", "%(count)s tokens revoked", "count"),
        "refused": ngettext_lazy("%(count)s was already revoked", "%(count)s were already revoked", "count"),
    }
    question = ngettext_lazy("Revoke %(count)s token?", "Revoke %(count)s tokens?", "count")
    warning = gettext_lazy(
        "Requests with these tokens will be refused. This cannot be undone, but you can create new tokens."
    )
    confirming_label = gettext_lazy("Yes, revoke")

    @cached_property
    def database(self) -> str:
        return tokens.alias()

    def describe(self, row: Any) -> tuple[Any, Any, Any]:
        columns = self.model_admin
        return columns.status_(row), columns.name_(row), format_html("{} {}", _("last used"), columns.used_(row))

    def change(self, row: Any) -> str:
        return DONE if tokens.revoke(row.pk) else "refused"


class TokenAdmin(ReadOnlyAdmin):
    list_display = ("name_", "status_", "scopes_", "queues_", "created_", "expires_", "used_")
    search_fields = ("name",)
    search_help_text = gettext_lazy("Search by name.")
    ordering = ("-pk",)
    actions = ("revoke",)
    list_actions: ClassVar = {"revoke": Revoke}
    change_form_template = "admin/dhara/token/page.html"

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        return super().get_queryset(request).using(tokens.alias())

    def has_add_permission(self, request: HttpRequest) -> bool:
        return request.user.has_perm("dhara.add_token")

    name_ = column(gettext_lazy("name"), lambda token: format_name(token.name))
    scopes_ = column(gettext_lazy("scopes"), lambda token: ", ".join(map(visible, token.scopes)))
    queues_ = column(gettext_lazy("queues"), lambda token: format_names(token.queues) or _("all"))
    created_ = column(gettext_lazy("created"), lambda token: relative_time_html(token.created_at, token.now))
    expires_ = column(gettext_lazy("expires"), lambda token: _time_or_never(token.expires_at, token.now))
    used_ = column(gettext_lazy("last used"), lambda token: _time_or_never(token.used_at, token.now))

    @admin.display(description=gettext_lazy("status"))
    def status_(self, token: Any) -> SafeString:
        """Return a badge for the "status" column that shows whether the token is valid, expired or revoked."""
        if token.revoked_at:
            return colored_label("canceled", "■", _("Revoked"))
        if token.expires_at and token.expires_at <= token.now:
            return colored_label("canceled", "■", _("Expired"))
        return colored_label("completed", "✓", _("Valid"))

    def add_view(self, request: HttpRequest, form_url: str = "", extra_context: Any = None) -> HttpResponse:
        return AddToken(self, request).respond()


def _time_or_never(when: datetime | None, now: datetime) -> str:
    return relative_time_html(when, now) if when else _("never")


def _grantable_scopes(request: HttpRequest) -> list[str]:
    return [
        scope
        for scope, codenames in _SCOPE_PERMISSIONS.items()
        if all(request.user.has_perm(f"dhara.{codename}") for codename in codenames)
    ]


replace_stand_in(Token, TokenAdmin)
