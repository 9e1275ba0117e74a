"""The list and detail pages for bulk changes. A bulk change runs only while its detail page is open."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Any
from uuid import UUID

from django.contrib import admin, messages
from django.contrib.admin.models import ADDITION, CHANGE, LogEntry
from django.contrib.auth import get_user_model
from django.core.exceptions import PermissionDenied, ValidationError
from django.db.models import QuerySet
from django.db.models.functions import Now
from django.http import Http404, HttpRequest, HttpResponse, HttpResponseRedirect, JsonResponse
from django.template.loader import render_to_string
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, override

from django_dhara import search
from django_dhara.admin import databases, links
from django_dhara.admin.lists import DatabaseFilter
from django_dhara.admin.readonly import DetailAdmin, ReadOnlyAdmin
from django_dhara.admin.registration import PAGES, replace_stand_in
from django_dhara.admin.task_list import operations
from django_dhara.admin.task_list.operations import VERBS, RequestedChange, TaskAction
from django_dhara.admin.text import colored_label, exact_time, format_name, format_number, relative_time_html, visible
from django_dhara.database.times import to_utc
from django_dhara.models import BulkChange
from django_dhara.operate import bulk
from django_dhara.operate.transitions import ChangeResult

#: The timeout for counting the tasks that match a search.
TIMEOUT_SECONDS = 2.0
#: The maximum number of remaining tasks to count.
MAX_REMAINING = 100_000

_ACTIONS_BY_CHANGE = {verb.change: verb for verb in VERBS.values()}


def has_action_permission(request: HttpRequest, verb: TaskAction) -> bool:
    """Return whether the user has the permission that the given action requires."""
    return bool(request.user.has_perm(f"dhara.{verb.permission}"))


def is_available(site: str) -> bool:
    """Return whether this admin site has the bulk change pages, which are needed to run a bulk change."""
    return bool(links.admin_url(site, "bulkchange_changelist"))


def detail_url(site: str, change: BulkChange) -> str:
    """Return the URL of the page that runs a bulk change."""
    return links.admin_url(site, "bulkchange_change", change.pk)


def format_match_count(found: search.MatchCount) -> str:
    """Format a number of matches, such as "12", "about 5,012,345", "more than 10,000" or "at least 7"."""
    if not found.more:
        return format_number(found.number)
    if found.estimate and found.estimate > found.number:
        return _("about %s") % format_number(found.estimate)
    if found.number >= search.MAX_COUNTED:
        return _("more than %s") % format_number(found.number)
    return _("at least %s") % format_number(found.number) if found.number else _("an unknown number")


def start_bulk_change(
    request: HttpRequest, alias: str, requested_change: RequestedChange, asked: search.Search
) -> BulkChange:
    """Create a bulk change and record it in the admin log.

    Args:
        requested_change: the change that the user requested.
        asked: the search that selects the tasks to change.
    """
    user = request.user
    change = bulk.create(
        alias,
        requested_change.verb.change,
        asked,
        requested_change.arguments,
        reason=requested_change.reason,
        user_id=requested_change.user_id,
        user_name=user.get_username(),
    )
    _write_log_entry(
        requested_change.user_id,
        change,
        ADDITION,
        lambda: f"Began: {requested_change.verb.label}, all that match. {visible(requested_change.reason)}",
    )
    return change


def _action_of(change: Any) -> TaskAction | None:
    return operations.CONTINUE if "accept_changes" in change.arguments else _ACTIONS_BY_CHANGE.get(change.verb)


def _write_log_entry(user_id: Any, change: BulkChange, flag: int, message: Callable[[], str]) -> None:
    """Write an admin log entry. The message is not translated, because it is stored in the database."""
    with override("en"):
        LogEntry.objects.log_actions(user_id, [change], flag, message().strip())


def _log_user_id(request: HttpRequest, change: BulkChange) -> Any:
    """Return the id of the user who started the bulk change, or of the current user if that account was deleted."""
    users = get_user_model()._default_manager  # noqa: SLF001 - Django documents this attribute
    try:
        author = users.filter(pk=change.user_id).first()
    except (ValueError, ValidationError):
        author = None
    return author.pk if author else request.user.pk


def _log_changed_tasks(alias: str, author: Any, change: BulkChange, tally: ChangeResult) -> None:
    reason = f"{change.reason} (bulk change {change.pk})".strip()
    requested_change = RequestedChange(_action_of(change), author, change.arguments, reason)  # type: ignore[arg-type]
    operations.log_changes(requested_change, alias, tally)


class BulkChangeAdmin(DetailAdmin):
    """The admin for bulk changes. Any user who may view tasks may also view bulk changes."""

    names = PAGES[BulkChange].names
    history_view = ReadOnlyAdmin.history_view
    list_display = ("verb_", "status_", "search_", "summary_", "reason_", "who_", "began_")
    list_filter = (DatabaseFilter,)
    ordering = ("-created_at", "pk")
    search_fields = ("search", "reason", "user_name")
    search_help_text = gettext_lazy("Search by query, reason or user.")
    list_per_page = 50

    class Media:
        js = ("dhara/bulk.js",)

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return bool(request.user.has_perm("dhara.view_task"))

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        changes: QuerySet[Any] = super().get_queryset(request).annotate(now=Now())
        return changes

    def get_search_results(self, request: HttpRequest, queryset: Any, search_term: str) -> tuple[Any, bool]:
        """Leave out the bulk changes whose hidden values could be guessed by searching for them."""
        searches = queryset.order_by().values_list("search", flat=True).distinct() if search_term else ()
        visible_changes = queryset.exclude(search__in=[*filter(_is_redacted, searches)])
        return super().get_search_results(request, visible_changes, search_term)

    def get_urls(self) -> list[Any]:
        return [
            self.admin_path("<uuid:change_id>/step/", self.step_view, "dhara_bulkchange_step"),
            self.admin_path("<uuid:change_id>/stop/", self.stop_view, "dhara_bulkchange_stop"),
            *super().get_urls(),
        ]

    # Columns of the list page

    @admin.display(description=gettext_lazy("status"))
    def status_(self, change: Any) -> SafeString:
        return status_badge(change)

    @admin.display(description=gettext_lazy("action"))
    def verb_(self, change: Any) -> SafeString:
        return format_html('<a href="{}">{}</a>', self.object_url(change.pk), action_label(change))

    @admin.display(description=gettext_lazy("search"))
    def search_(self, change: Any) -> SafeString:
        return _format_search(change)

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

    def detail_view(self, request: HttpRequest, object_id: str, extra_context: Any) -> HttpResponse:
        """Show the detail page of a bulk change."""
        change = self.get_object(request, object_id)
        if change is None:
            raise Http404
        context = {
            "title": action_label(change),
            "database": change.database,
            **self._progress_context(request, change),
            **extra_context,
        }
        return self.render_page(request, "admin/dhara/bulkchange/page.html", context)

    def _changed_tasks_url(self, change: Any) -> str:
        """Return the URL of a task list that shows the changed tasks, or "" if no search can match them."""
        query = search_after_change(change)
        return links.task_list_url(self.admin_site.name, change.database, q=str(query)) if query else ""

    def _progress_context(self, request: HttpRequest, change: Any) -> dict[str, Any]:
        """Return the context for the progress section of the page."""
        verb, in_progress, is_redacted = _action_of(change), is_in_progress(change), _is_redacted(change.search)
        processed_count, posted_total = change.looked_at, request.POST.get("all", "")
        if posted_total.isdecimal() and len(posted_total) < 12:
            # The page posts the total with each request, so the remaining tasks do not have to be counted again.
            remaining_count = max(int(posted_total) - processed_count, 0)
            remaining_text = format_number(remaining_count) if int(posted_total) else ""
        else:
            remaining_count, remaining_text = self._count_remaining(change) if in_progress else (0, "")
        return {
            "change": change,
            "status": status_badge(change),
            "summary": result_summary(change),
            "details": [*detail_rows(change)],
            "tasks": "" if is_redacted else links.task_list_url(self.admin_site.name, change.database, q=change.search),
            "changed": "" if in_progress or is_redacted else self._changed_tasks_url(change),
            "in_progress": in_progress,
            "can_continue": bool(verb and in_progress and has_action_permission(request, verb)),
            "left": remaining_text,
            "done": processed_count,
            "done_shown": format_number(processed_count),
            "all": processed_count + remaining_count if remaining_count else 0,
            "percent": f"{processed_count * 100 // (processed_count + remaining_count)} %" if remaining_count else "",
            "step": self.object_url(change.pk, "step"),
            "stop": self.object_url(change.pk, "stop"),
        }

    def _count_remaining(self, change: Any) -> tuple[int, str]:
        """Return the number of remaining tasks, both as an integer (0 if unknown) and as text."""
        try:
            with databases.time_limit(change.database, TIMEOUT_SECONDS):
                matches = bulk.count_remaining(change.database, change, most=MAX_REMAINING)
        except (databases.TooSlow, search.SearchError):
            return 0, ""
        return (0 if matches.more else matches.number), format_match_count(matches)

    def step_view(self, request: HttpRequest, change_id: UUID) -> HttpResponse:
        """Run the bulk change for about half a second. The detail page posts to this view repeatedly."""
        change = self._get_change_for_post(request, change_id)
        if isinstance(change, HttpResponse):
            return change
        alias, author = change.database, _log_user_id(request, change)
        try:
            updated_change: Any = bulk.step(alias, change.pk, on_changed=partial(_log_changed_tasks, alias, author))
        except databases.TooSlow:
            return self._error_response(
                request, change, _("This bulk change cannot continue, because its search timed out.")
            )
        except search.SearchError as error:  # for example, redaction was enabled after the change started
            reason = _("This bulk change cannot continue, because its search is no longer allowed: %s") % visible(error)
            return self._error_response(request, change, reason)
        if change.finished_at is None and updated_change.finished_at is not None:
            _write_log_entry(author, updated_change, CHANGE, lambda: f"Ended: {result_summary(updated_change)}")
        return self._progress_response(request, change.pk)

    def _error_response(self, request: HttpRequest, change: Any, reason: str) -> HttpResponse:
        advice = _("Stop this bulk change and start a new one with a different search.")
        message = f"{reason} {advice}"
        if _accepts_json(request):
            return JsonResponse({"detail": message}, status=HTTPStatus.CONFLICT)
        return self.redirect_with_message(request, message, messages.ERROR, self.object_url(change.pk))

    def stop_view(self, request: HttpRequest, change_id: UUID) -> HttpResponse:
        """Stop the bulk change."""
        change = self._get_change_for_post(request, change_id)
        if isinstance(change, HttpResponse):
            return change
        if bulk.stop(change.database, change.pk):
            stopped_change = BulkChange.objects.using(change.database).get(pk=change.pk)
            _write_log_entry(
                request.user.pk, stopped_change, CHANGE, lambda: f"Stopped: {result_summary(stopped_change)}"
            )
        return self._progress_response(request, change.pk)

    def _get_change_for_post(self, request: HttpRequest, change_id: UUID) -> Any:
        """Return the bulk change that a POST request refers to. For any other method, return an `HttpResponse`.

        Raise `PermissionDenied` if the user may not perform the bulk change's action.
        """
        if request.method != "POST":
            return self.handle_non_post(request, self.object_url(change_id))
        change = self.get_object(request, str(change_id)) if self.has_view_permission(request) else None
        verb = _action_of(change) if change else None
        if verb is None or not has_action_permission(request, verb):
            raise PermissionDenied
        return change

    def _progress_response(self, request: HttpRequest, id_: UUID) -> HttpResponse:
        """Return the progress section as JSON if the request came from JavaScript. Otherwise, redirect to the page."""
        if not _accepts_json(request):
            return HttpResponseRedirect(self.object_url(id_))
        change = self.get_object(request, str(id_))
        context = self._progress_context(request, change)
        html = render_to_string("admin/dhara/bulkchange/progress.html", context, request)
        # The "stand" key holds the time when the bulk change was last updated. The page's JavaScript compares this
        # value across responses to detect whether the bulk change has stalled.
        changed_at = to_utc(change.changed_at).isoformat()
        return JsonResponse({"goes_on": context["in_progress"], "html": html, "stand": changed_at})


def _accepts_json(request: HttpRequest) -> bool:
    """Return whether the request was sent by the page's JavaScript rather than by a form."""
    return request.headers.get("accept") == "application/json"


#: Maps each action to the search fields that the action modifies.
_CHANGED_FIELDS = {
    "cancel": ("state", "is", "waits", "finished_after", "finished_before"),
    "change_queue": ("queue",),
    "change_priority": ("priority",),
}


def search_after_change(change: Any) -> search.Search | None:
    """Return a search that matches the tasks after they have been changed, or None if there is no such search."""
    try:
        query = search.parse(change.search, is_kept=True)
    except search.SearchError:
        return None
    if change.verb not in _CHANGED_FIELDS:
        return None
    for field in _CHANGED_FIELDS[change.verb]:
        query = query.replaced(field)
    if change.verb == "cancel":
        query = query.replaced("state", search.Value("canceled"))
        return query.replaced("finished_after", search.Value(to_utc(change.created_at).isoformat(), exact=True))
    [argument] = _CHANGED_FIELDS[change.verb]
    value = str(change.arguments.get(argument, ""))
    return query.replaced(argument, search.Value(value) if argument == "priority" else search.Value.of(value))


def is_in_progress(change: Any) -> bool:
    return change.finished_at is None and change.stopped_at is None


def status_badge(change: Any) -> SafeString:
    if change.finished_at:
        return colored_label("completed", "✓", _("Done"))
    if change.stopped_at:
        return colored_label("canceled", "■", _("Stopped"))
    return colored_label("running", "▸", _("In progress"))


def action_label(change: Any) -> str:
    """Return the label of a bulk change's action, followed by its argument if it has one."""
    verb = _action_of(change)
    if verb is None:
        return visible(change.verb)
    value = change.arguments.get(verb.argument, "")
    return f"{verb.label}: {visible(value)}" if verb.argument else str(verb.label)


def result_summary(change: Any) -> str:
    verb = _action_of(change)
    return operations.format_summary(verb, change.counts, change.spread) if verb else str(change.counts)


def _format_search(change: Any) -> SafeString:
    return format_html("<code>{}</code>", visible(search.redact(change.search)) or _("all tasks"))


def _is_redacted(text: str) -> bool:
    return search.redact(text) != text


def detail_rows(change: Any) -> Any:
    yield _("Search"), _format_search(change)
    yield _("User"), format_name(change.user_name)
    if change.reason:
        yield _("Reason"), format_html("<bdi>{}</bdi>", visible(change.reason))
    yield _("Started"), exact_time(change.created_at)
    if change.stopped_at:
        yield _("Stopped"), exact_time(change.stopped_at)
    if change.finished_at:
        yield _("Ended"), exact_time(change.finished_at)


replace_stand_in(BulkChange, BulkChangeAdmin)
