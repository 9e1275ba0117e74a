"""The list and detail page of bulk changes. A bulk change runs only while its detail page is open."""

from __future__ import annotations

from collections.abc import Callable
from http import HTTPStatus
from typing import Any, ClassVar
from urllib.parse import urlencode
from uuid import UUID

from django.contrib import admin, messages
from django.contrib.admin.models import ADDITION, CHANGE, LogEntry
from django.contrib.auth import get_user_model
from django.core.exceptions import PermissionDenied, ValidationError
from django.db.models import QuerySet
from django.db.models.functions import Now
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, JsonResponse
from django.template.loader import render_to_string
from django.urls import path, reverse
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, override

from django_dhara import search
from django_dhara.admin import databases, links
from django_dhara.admin.lists import DatabaseFilter
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.task_list import operations as wishes
from django_dhara.admin.task_list.operations import VERBS, RequestedChange, TaskAction
from django_dhara.admin.text import colored_label, exact_time, format_name, grouped, relative_time_html, visible
from django_dhara.database.times import to_utc
from django_dhara.lifecycle import Tally
from django_dhara.models import BulkChange
from django_dhara.operate import bulk

#: Seconds after which counting is canceled.
TIMEOUT_SECONDS = 2.0
#: The maximum number of remaining tasks to count.
MAX_REMAINING = 100_000

_ACTIONS_BY_CHANGE = {verb.change: verb for verb in VERBS.values()}


def has_action_permission(request: HttpRequest, verb: TaskAction) -> bool:
    """Does this user have the permission for `verb`?"""
    return bool(request.user.has_perm(f"dhara.{verb.permission}"))


def is_available(site: str) -> bool:
    """Whether this admin site has the bulk change pages. Without them, a bulk change could never run."""
    return bool(links.admin_url(site, "bulkchange_changelist"))


def detail_url(site: str, change: BulkChange) -> str:
    """Return the URL of the page that runs a bulk change."""
    return links.admin_url(site, "bulkchange_change", change.pk)


def format_match_count(found: search.MatchCount) -> str:
    """A number of tasks as text: "12", "about 5,012,345", "more than 10,000", "at least 7"."""
    if not found.more:
        return grouped(found.number)
    if found.estimate and found.estimate > found.number:
        return _("about %s") % grouped(found.estimate)
    if found.number >= search.MAX_COUNTED:
        return _("more than %s") % grouped(found.number)
    return _("at least %s") % grouped(found.number) if found.number else _("an unknown number")


def start_bulk_change(request: HttpRequest, alias: str, wish: RequestedChange, asked: search.Search) -> BulkChange:
    """Create a bulk change for this user, and log it."""
    user = request.user
    change = bulk.create(
        alias,
        wish.verb.change,
        asked,
        wish.arguments,
        reason=wish.reason,
        user_id=wish.user_id,
        user_name=user.get_username(),
    )
    _write_log_entry(
        wish.user_id, change, ADDITION, lambda: f"Began: {wish.verb.label}, all that match. {visible(wish.reason)}"
    )
    return change


def _write_log_entry(user_id: Any, change: BulkChange, flag: int, message: Callable[[], str]) -> None:
    """Write a log entry. It is stored, so it is in English whatever the user's language."""
    change.search = visible(change.search)[:150]
    with override("en"):
        LogEntry.objects.log_actions(user_id, [change], flag, message().strip())


def _log_user_id(request: HttpRequest, change: BulkChange) -> Any:
    """Return the user for log entries: the creator of the change, or the current user if the creator was deleted."""
    users = get_user_model()._default_manager  # noqa: SLF001 - it has no public name
    try:
        author = users.filter(pk=change.user_id).first()
    except (ValueError, ValidationError):
        author = None
    return author.pk if author else request.user.pk


def _to_requested_change(change: BulkChange, author: Any) -> RequestedChange:
    reason = f"{change.reason} (bulk change {change.pk})".strip()
    return RequestedChange(_ACTIONS_BY_CHANGE[change.verb], author, change.arguments, reason)  # type: ignore[index]


@admin.register(BulkChange)
class BulkChangeAdmin(ReadOnlyAdmin):
    """Bulk changes can be viewed by all users who may view tasks."""

    names = (gettext_lazy("bulk change"), gettext_lazy("bulk changes"))
    list_display = ("status_", "verb_", "search_", "summary_", "reason_", "who_", "began_")
    list_display_links = None
    list_filter = (DatabaseFilter,)
    ordering = ("-created_at", "pk")
    list_per_page = 50

    class Media:
        css: ClassVar = {"all": ("dhara/tasks.css",)}
        js = ("dhara/bulk.js",)

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return bool(request.user.has_perm("dhara.view_task"))

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        changes: QuerySet[Any] = super().get_queryset(request).annotate(now=Now())
        return changes

    def get_urls(self) -> list[Any]:
        views = {"step": self.step_view, "stop": self.stop_view}
        ours = [
            path(f"<uuid:change_id>/{key}/", self.admin_site.admin_view(view), name=f"dhara_bulkchange_{key}")
            for key, view in views.items()
        ]
        return [*ours, *super().get_urls()]

    # The list

    @admin.display(description=gettext_lazy("status"))
    def status_(self, change: Any) -> SafeString:
        return status_badge(change)

    @admin.display(description=gettext_lazy("action"))
    def verb_(self, change: Any) -> SafeString:
        return format_html('<a href="{}">{}</a>', self.page_of(change.pk), action_label(change))

    @admin.display(description=gettext_lazy("search"))
    def search_(self, change: Any) -> SafeString:
        return format_html("<code>{}</code>", visible(change.search) or _("all tasks"))

    @admin.display(description=gettext_lazy("result"))
    def summary_(self, change: Any) -> str:
        return result_summary(change)

    @admin.display(description=gettext_lazy("reason"))
    def reason_(self, change: Any) -> str:
        return visible(change.reason) or "–"

    @admin.display(description=gettext_lazy("user"))
    def who_(self, change: Any) -> SafeString:
        return format_name(change.user_name)

    @admin.display(description=gettext_lazy("started"))
    def began_(self, change: Any) -> SafeString | str:
        return relative_time_html(change.created_at, change.now)

    # The detail page

    def changeform_view(
        self, request: HttpRequest, object_id: str | None = None, form_url: str = "", extra_context: Any = None
    ) -> HttpResponse:
        """Show a bulk change. POST requests are refused."""
        if object_id is None or request.method not in ("GET", "HEAD") or not self.has_view_permission(request):
            raise PermissionDenied
        change = self.get_object(request, object_id)
        if change is None:
            raise Http404
        context = {
            "title": action_label(change),
            "original": visible(action_label(change)),
            "change": True,
            "has_view_permission": True,
            **self._progress_context(request, change),
            **(extra_context or {}),
        }
        return self.render_page(request, "admin/dhara/bulkchange/page.html", context)

    def _task_list_url(self, change: Any, text: str) -> str:
        parameters = {"q": text, **databases.query_params(change.database)}
        return f"{reverse('admin:dhara_task_changelist', current_app=self.admin_site.name)}?{urlencode(parameters)}"

    def _changed_tasks_url(self, change: Any) -> str:
        """Return the URL that lists the changed tasks, or "" if no search can find them."""
        asked = search_after_change(change)
        return self._task_list_url(change, str(asked)) if asked else ""

    def _progress_context(self, request: HttpRequest, change: Any) -> dict[str, Any]:
        """Return the context for the progress section of the page."""
        verb, goes_on = _ACTIONS_BY_CHANGE.get(change.verb), is_in_progress(change)
        addresses = {key: self._address(key, change.pk) for key in ("step", "stop")}
        done, known = change.looked_at, request.POST.get("all", "")
        if known.isdecimal() and len(known) < 12:
            # The page sends the total with each step, so that the remaining tasks are not counted again.
            left, shown = max(int(known) - done, 0), grouped(max(int(known) - done, 0)) if int(known) else ""
        else:
            left, shown = self._count_remaining(change) if goes_on else (0, "")
        return {
            "change": change,
            "status": status_badge(change),
            "summary": result_summary(change),
            "facts": [*detail_rows(change)],
            "tasks": self._task_list_url(change, change.search),
            "changed": "" if goes_on else self._changed_tasks_url(change),
            "goes_on": goes_on,
            "may_go_on": bool(verb and goes_on and has_action_permission(request, verb)),
            "left": shown,
            "done": done,
            "done_shown": grouped(done),
            "all": done + left if left else 0,
            "percent": f"{done * 100 // (done + left)} %" if left else "",
            **addresses,
        }

    def _count_remaining(self, change: Any) -> tuple[int, str]:
        """Return the number of remaining tasks, both as an integer (0 if unknown) and as text."""
        try:
            with databases.time_limit(change.database, TIMEOUT_SECONDS):
                found = bulk.count_remaining(change.database, change, most=MAX_REMAINING)
        except (databases.TooSlow, search.SearchError):
            return 0, ""
        return (0 if found.more else found.number), format_match_count(found)

    def step_view(self, request: HttpRequest, change_id: UUID) -> HttpResponse:
        """Continue the change for half a second."""
        change = self._get_change_for_post(request, change_id)
        if isinstance(change, HttpResponse):
            return change
        alias, author = change.database, _log_user_id(request, change)
        try:
            after: Any = bulk.step(alias, change.pk, on_changed=_make_log_callback(alias, author))
        except databases.TooSlow:
            return self._cannot_continue(
                request, change, _("This bulk change cannot continue, because its search takes too long.")
            )
        except search.SearchError as error:  # redaction was enabled after the change started
            reason = _("This bulk change cannot continue, because its search is no longer allowed: %s") % visible(error)
            return self._cannot_continue(request, change, reason)
        if change.finished_at is None and after.finished_at is not None:
            _write_log_entry(author, after, CHANGE, lambda: f"Ended: {result_summary(after)}")
        return self._progress_response(request, change.pk)

    def _cannot_continue(self, request: HttpRequest, change: Any, reason: str) -> HttpResponse:
        advice = _("Stop it, and start another one with a different search.")
        message = f"{reason} {advice}"
        if _wants_json(request):
            return JsonResponse({"told": message}, status=HTTPStatus.CONFLICT)
        self.message_user(request, message, messages.ERROR)
        return HttpResponseRedirect(self.page_of(change.pk))

    def stop_view(self, request: HttpRequest, change_id: UUID) -> HttpResponse:
        """Stop the change."""
        change = self._get_change_for_post(request, change_id)
        if isinstance(change, HttpResponse):
            return change
        if bulk.stop(change.database, change.pk):
            stopped = BulkChange.objects.using(change.database).get(pk=change.pk)
            _write_log_entry(request.user.pk, stopped, CHANGE, lambda: f"Stopped: {result_summary(stopped)}")
        return self._progress_response(request, change.pk)

    def _get_change_for_post(self, request: HttpRequest, change_id: UUID) -> Any:
        """Return the bulk change, or a response if the request is not a POST. Raise 403 without permission."""
        if request.method != "POST":
            return self.not_pressed(request, self.page_of(change_id))
        change = self.get_object(request, str(change_id)) if self.has_view_permission(request) else None
        verb = _ACTIONS_BY_CHANGE.get(change.verb) if change else None
        if verb is None or not has_action_permission(request, verb):
            raise PermissionDenied
        return change

    def _progress_response(self, request: HttpRequest, id_: UUID) -> HttpResponse:
        """Redirect to the page, or return just the progress section if the page's script sent the request."""
        if not _wants_json(request):
            return HttpResponseRedirect(self.page_of(id_))
        change = self.get_object(request, str(id_))
        context = self._progress_context(request, change)
        html = render_to_string("admin/dhara/bulkchange/progress.html", context, request)
        stand = to_utc(change.changed_at).isoformat()
        return JsonResponse({"goes_on": context["goes_on"], "html": html, "stand": stand})

    def _address(self, view: str, id_: UUID) -> str:
        return reverse(f"admin:dhara_bulkchange_{view}", args=[id_], current_app=self.admin_site.name)


def _wants_json(request: HttpRequest) -> bool:
    """Whether the request was sent by the page's JavaScript rather than by a form."""
    return request.headers.get("accept") == "application/json"


def _make_log_callback(alias: str, author: Any) -> Callable[[BulkChange, Tally], None]:
    return lambda change, tally: wishes.log_changes(_to_requested_change(change, author), alias, tally)


#: For each verb, the search fields whose values it changes.
_CHANGED_FIELDS = {
    "cancel": ("state", "is", "finished_after", "finished_before"),
    "change_queue": ("queue",),
    "change_priority": ("priority",),
}


def search_after_change(change: Any) -> search.Search | None:
    """Return the search that finds the tasks after the change, or None if no search can identify them."""
    try:
        asked = search.parse(change.search, is_kept=True)
    except search.SearchError:
        return None
    if change.verb not in _CHANGED_FIELDS:
        return None
    for field in _CHANGED_FIELDS[change.verb]:
        asked = asked.replaced(field)
    if change.verb == "cancel":
        asked = asked.replaced("state", search.Value("canceled"))
        return asked.replaced("finished_after", search.Value(to_utc(change.created_at).isoformat(), exact=True))
    [argument] = _CHANGED_FIELDS[change.verb]
    value = str(change.arguments.get(argument, ""))
    return asked.replaced(argument, search.Value(value) if argument == "priority" else search.Value.of(value))


def is_in_progress(change: Any) -> bool:
    return change.finished_at is None and change.stopped_at is None


def status_badge(change: Any) -> SafeString:
    if change.finished_at:
        return colored_label("completed", "✓", _("Done"))
    if change.stopped_at:
        return colored_label("canceled", "■", _("Stopped"))
    return colored_label("running", "▸", _("In progress"))


def action_label(change: Any) -> str:
    """The name of the action, with its argument."""
    verb = _ACTIONS_BY_CHANGE.get(change.verb)
    if verb is None:
        return visible(change.verb)
    value = change.arguments.get(verb.argument, "")
    return f"{verb.label}: {visible(value)}" if verb.argument else str(verb.label)


def result_summary(change: Any) -> str:
    verb = _ACTIONS_BY_CHANGE.get(change.verb)
    return wishes.format_summary(verb, change.counts) if verb else str(change.counts)


def detail_rows(change: Any) -> Any:
    yield _("Search"), format_html("<code>{}</code>", visible(change.search) or _("all tasks"))
    yield _("User"), format_name(change.user_name)
    if change.reason:
        yield _("Reason"), format_html("<bdi>{}</bdi>", visible(change.reason))
    yield _("Started"), exact_time(change.created_at)
    if change.stopped_at:
        yield _("Stopped"), exact_time(change.stopped_at)
    if change.finished_at:
        yield _("Ended"), exact_time(change.finished_at)
