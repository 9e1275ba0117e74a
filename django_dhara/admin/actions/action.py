"""`Action`, which takes a request through permission, confirmation, change, log entry and message."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, NamedTuple
from urllib.parse import urlencode

from django import forms
from django.contrib import messages
from django.contrib.admin.utils import unquote
from django.core.exceptions import PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseNotAllowed, HttpResponseRedirect
from django.utils.html import conditional_escape, format_html
from django.utils.safestring import SafeString
from django.utils.timezone import now
from django.utils.translation import gettext as _

from django_dhara.admin import audit, databases
from django_dhara.admin.actions import submissions
from django_dhara.humanize import format_number


class Result(NamedTuple):
    """What an action has done. Build it from what the operation returned, and not from what was asked for."""

    message: str
    #: The entries for the admin log. A result without any has changed nothing, and its transaction is rolled back.
    entries: Sequence[audit.Entry] = ()
    #: Whether everything that the user asked for was done.
    is_complete: bool = True
    #: Where to go next, if not to the action's `back`.
    url: str = ""
    #: A response to send instead of the message. A second submission gets only the message.
    page: HttpResponse | None = None


class Refusal(Exception):
    """Ends an action with a warning. Nothing is changed."""

    def __init__(self, message: str, url: str = "") -> None:
        super().__init__(message)
        self.result = Result(message, url=url)


class Action:
    """One request to change something. A subclass sets `permission`, and implements `perform()`.

    Args:
        object_id: the object's key, as it appears in the URL, or "" if the URL has none.
    """

    #: The codename of the permission that the user needs, besides that to view the model.
    permission: str
    #: The text of the action's button.
    label: Any = ""
    #: The template of the page with the form or the confirmation.
    template = "admin/dhara/form.html"
    #: Whether a GET request shows the form. Otherwise, the action begins with a button on another page.
    has_page = False
    #: Whether the action runs in one transaction on its `database`.
    is_atomic = True
    #: Whether the same form is meant to be sent more than once.
    is_repeatable = False
    #: Whether the Back button should show the same form again, so that sending it counts as a second submission. The
    #: browser stores such a page, so it must not show stored data.
    is_kept_for_back = False

    def __init__(self, model_admin: Any, request: HttpRequest, object_id: str = "") -> None:
        self.model_admin, self.request, self.object_id = model_admin, request, object_id

    def respond(self) -> HttpResponse:
        if self.request.method not in ("GET", "HEAD", "POST"):
            return HttpResponseNotAllowed(["GET", "POST"] if self.has_page else ["POST"])
        if not self.is_allowed():
            raise PermissionDenied
        try:
            result = self.submit() if self.request.method == "POST" else None
            return self.report(result) if result else self._render()
        except Refusal as refusal:
            return self.report(refusal.result)

    def submit(self) -> Result | None:
        key = None if self.is_repeatable or not self.database else submissions.key_of(self.request)
        with submissions.claim(self.database, key, is_atomic=self.is_atomic) as claim:
            if not claim.is_first:
                return _repeat(claim.reply)
            result = self.perform() if self.is_ready() else None
            if result and result.entries:
                audit.write(
                    self.request.user.pk, result.entries, databases.now(self.database) if self.database else now()
                )
                claim.reply = {"message": conditional_escape(result.message), "url": result.url or self.back}
        return result

    def report(self, result: Result) -> HttpResponse:
        if result.page is not None:
            return result.page
        if result.message:
            level = messages.SUCCESS if result.entries and result.is_complete else messages.WARNING
            self.model_admin.message_user(self.request, result.message, level)
        return HttpResponseRedirect(result.url or self.back)

    def _render(self) -> HttpResponse:
        if not (self.has_page or self.request.method == "POST"):  # the login page has redirected to a button's URL
            raise Refusal(_("Nothing was changed. If you were just asked to log in, click the button again."))
        context = {"back": self.back, "trail": self.model_admin.breadcrumbs(), "form": self.form, **self.context()}
        carried = {"submission": submissions.page_token(self.request)} | ({} if self.has_page else {"confirmed": "yes"})
        context["hidden"] = carried | context.get("hidden", {})
        if self.is_kept_for_back:  # a POST to the page's own URL would remove it from the browser's cache
            context["form_url"] = f"?{urlencode({**self.request.GET.dict(), 'sent': 1})}"
        response: HttpResponse = self.model_admin.render_page(self.request, self.template, context)
        vars(response)["is_kept_for_back"] = self.is_kept_for_back and self.request.method == "GET"
        return response

    # What a subclass may override

    def is_allowed(self) -> bool:
        return bool(self.model_admin.may(self.request, self.permission))

    @cached_property
    def found(self) -> Any:
        """The object that the URL refers to, or None."""
        return self.model_admin.find(self.request, self.object_id) if self.object_id else None

    @cached_property
    def database(self) -> str:
        """The database that the action changes. It must be the same for a second submission, even after a deletion.

        It is "" for a task whose backend has no database.
        """
        return str(self.found.database if self.found else databases.selected_alias(self.request))

    @property
    def back(self) -> str:
        """The URL of the page from which the user has come."""
        return str(self.model_admin.object_url(self.object_id) if self.object_id else self.request.get_full_path())

    @cached_property
    def form(self) -> Any:
        return None

    def is_ready(self) -> bool:
        """Whether the change can be made. Otherwise, the user gets the form or the confirmation."""
        is_confirmed = "confirmed" in self.request.POST or not self.needs_confirmation()
        return is_confirmed and (self.form is None or not self.form.is_bound or self.form.is_valid())

    def needs_confirmation(self) -> bool:
        return False

    def context(self) -> dict[str, Any]:
        """Return the context of the form or the confirmation; see `form.html`."""
        raise NotImplementedError

    def perform(self) -> Result | None:
        """Make the change. Return None to show the form again, after adding an error to it."""
        raise NotImplementedError

    @property
    def target(self) -> Any:
        """Like `found`, but the action is refused if there is no such object."""
        if self.found is None:
            raise self.missing()
        return self.found

    def missing(self) -> Refusal:
        """Return the refusal for an object that does not exist."""
        return Refusal(self.model_admin.missing_message(unquote(self.object_id)), self.model_admin.changelist_url)

    @property
    def data(self) -> Any:
        """The data for a form: what was sent, or None."""
        return self.request.POST if self.request.method == "POST" else None


def _repeat(reply: Mapping[str, str] | None) -> Result:
    if reply is None:
        return Result(_("You have already sent this form. Reload this page to see the result."))
    text = _("You have already sent this form, so it was not repeated. The result was: {}")
    return Result(format_html(text, SafeString(reply["message"])), url=reply["url"])


def summarize(templates: Mapping[str, Any], counts: Mapping[str, int], **values: str) -> str:
    """Describe counted outcomes in one sentence, such as "12 tasks canceled, 3 had already finished."

    Args:
        templates: the plural message of each outcome. The first one is what the user has asked for.
    """
    outcomes = [outcome for nr, outcome in enumerate(templates) if counts.get(outcome) or nr == 0]
    return ", ".join(with_count(templates[outcome], counts.get(outcome, 0), **values) for outcome in outcomes) + "."


def with_count(template: Any, count: int, **values: str) -> str:
    """Insert a count into a plural message, in the user's number format."""
    return str(template % {"count": count, **values}).replace(str(count), format_number(count), 1)


def list_errors(*parts: forms.Form | None) -> list[tuple[forms.BoundField | None, Any]]:
    """Return all errors for the summary at the top of `form.html`, each with its field if that is visible."""
    errors: list[tuple[forms.BoundField | None, Any]] = []
    for form in (form for form in parts if form is not None):
        errors += [(None, error) for error in form.non_field_errors()]
        errors += [(None if field.is_hidden else field, error) for field in form for error in field.errors]
    return errors
