"""The list and detail pages for bulk changes. A bulk change runs only while its detail page is open."""

from __future__ import annotations

from functools import partial
from http import HTTPStatus
from typing import Any, ClassVar

from django.contrib import admin
from django.contrib.admin.models import ADDITION
from django.contrib.auth import get_user_model
from django.core.exceptions import ValidationError
from django.http import Http404, HttpRequest, JsonResponse
from django.template.loader import render_to_string
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy, override

from django_dhara import search
from django_dhara.admin import audit, databases, links
from django_dhara.admin.actions.action import Action, Result
from django_dhara.admin.lists import DatabaseFilter, column
from django_dhara.admin.readonly import DetailAdmin, ReadOnlyAdmin
from django_dhara.admin.registration import replace_stand_in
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


def is_available(site: str) -> bool:
    """Return whether this admin site has the bulk change pages, which are needed to run a bulk change."""
    return bool(links.admin_url(site, "bulkchange_changelist"))


def format_match_count(found: search.MatchCount) -> str:
    """Format a number of matches, such as "12", "about 5,012,345" or "at least 7", or return "" if it is unknown."""
    if not found.more:
        return format_number(found.number)
    if found.estimate and found.estimate > found.number:
        return _("about %s") % format_number(found.estimate)
    if found.number >= search.MAX_COUNTED:
        return _("more than %s") % format_number(found.number)
    return _("at least %s") % format_number(found.number) if found.number else ""


def start(user: Any, alias: str, requested: RequestedChange, asked: search.Search) -> tuple[BulkChange, audit.Entry]:
    """Create a bulk change of the tasks that match a search, and return it with its log entry."""
    change = bulk.create(
        alias,
        requested.verb.change,
        asked,
        requested.arguments,
        reason=requested.reason,
        user_id=user.pk,
        user_name=user.get_username(),
    )
    with override("en"):
        message = f"Began: {requested.verb.label}, all that match. {visible(requested.reason)}"
    return change, audit.entry_for(change, message.strip(), ADDITION)


def _action_of(change: Any) -> TaskAction | None:
    return operations.CONTINUE if "accept_changes" in change.arguments else _ACTIONS_BY_CHANGE.get(change.verb)


def _ending_entry(change: BulkChange, word: str) -> audit.Entry:
    with override("en"):
        return audit.entry_for(change, f"{word}: {result_summary(change)}")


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
    requested_change = RequestedChange(_action_of(change), change.arguments, reason)  # type: ignore[arg-type]
    audit.write(author, operations.log_entries(requested_change, alias, tally), databases.now(alias))


class Stop(Action):
    """Stops a bulk change. That needs the permission of the change's own action."""

    def is_allowed(self) -> bool:
        verb = self.found and _action_of(self.found)
        return bool(verb and self.model_admin.may(self.request, verb.permission))

    def perform(self) -> Result:
        is_stopped = bulk.stop(self.database, self.found.pk)
        change = BulkChange.objects.using(self.database).get(pk=self.found.pk)
        if not is_stopped:
            return Result(_("The bulk change had already ended: %s") % result_summary(change))
        message = _("The bulk change was stopped: %s") % result_summary(change)
        return Result(message, [_ending_entry(change, "Stopped")])


class Step(Stop):
    """Runs a bulk change for about half a second. Its page sends this form again and again.

    `bulk.step()` has its own transaction, which includes the log entries. They name the user who started the change.
    """

    is_atomic, is_repeatable = False, True

    def perform(self) -> Result:
        alias, author = self.database, _log_user_id(self.request, self.found)
        try:
            change = bulk.step(alias, self.found.pk, on_changed=partial(_log_changed_tasks, alias, author))
        except databases.TooSlow:
            return self._fail(_("This bulk change cannot continue, because its search timed out."))
        except search.SearchError as error:  # for example, redaction was enabled after the change started
            reason = _("This bulk change cannot continue, because its search is no longer allowed: %s")
            return self._fail(reason % visible(error))
        if self.found.finished_at is None and change.finished_at is not None:
            audit.write(author, [_ending_entry(change, "Ended")], change.finished_at)
        if not _accepts_json(self.request):
            return Result("")
        change.database = alias  # type: ignore[attr-defined]
        context = self.model_admin.progress_context(self.request, change)
        html = render_to_string("admin/dhara/bulkchange/progress.html", context, self.request)
        # The page compares "stand" across responses, to notice that another browser is running the steps.
        answer = {"goes_on": context["in_progress"], "html": html, "stand": to_utc(change.changed_at).isoformat()}
        return Result("", page=JsonResponse(answer))

    def _fail(self, reason: str) -> Result:
        advice = _("Stop this bulk change and start a new one with a different search.")
        page = JsonResponse({"detail": f"{reason} {advice}"}, status=HTTPStatus.CONFLICT)
        return Result(f"{reason} {advice}", page=page if _accepts_json(self.request) else None)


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


class BulkChangeAdmin(DetailAdmin):
    """The admin for bulk changes. Any user who may view tasks may also view bulk changes."""

    change_form_template = "admin/dhara/bulkchange/page.html"
    history_view = ReadOnlyAdmin.history_view
    list_display = ("verb_", "status_", "search_", "summary_", "reason_", "who_", "began_")
    list_filter = (DatabaseFilter,)
    ordering = ("-created_at", "pk")
    search_fields = ("search", "reason", "user_name")
    search_help_text = gettext_lazy("Search by query, reason or user.")
    list_per_page = 50
    routed_actions: ClassVar = {"step": Step, "stop": Stop}

    class Media:
        js = ("dhara/bulk.js",)

    def has_view_permission(self, request: HttpRequest, obj: Any = None) -> bool:
        return bool(request.user.has_perm("dhara.view_task"))

    def has_module_permission(self, request: HttpRequest) -> bool:
        return self.has_view_permission(request)

    def get_search_results(self, request: HttpRequest, queryset: Any, search_term: str) -> tuple[Any, bool]:
        """Leave out the bulk changes whose hidden values could be guessed by searching for them."""
        searches = queryset.order_by().values_list("search", flat=True).distinct() if search_term else ()
        visible_changes = queryset.exclude(search__in=[*filter(_is_redacted, searches)])
        return super().get_search_results(request, visible_changes, search_term)

    # Columns of the list page

    status_ = column(gettext_lazy("status"), status_badge)
    search_ = column(gettext_lazy("search"), _format_search)
    summary_ = column(gettext_lazy("result"), result_summary)
    reason_ = column(gettext_lazy("reason"), lambda change: visible(change.reason) or "–")
    who_ = column(gettext_lazy("user"), lambda change: format_name(change.user_name))
    began_ = column(gettext_lazy("started"), lambda change: relative_time_html(change.created_at, change.now))

    @admin.display(description=gettext_lazy("action"))
    def verb_(self, change: Any) -> SafeString:
        return format_html('<a href="{}">{}</a>', self.object_url(change.pk), action_label(change))

    # The detail page

    def missing_message(self, key: object) -> str:
        raise Http404  # instead of a warning on the list

    def detail_context(self, request: HttpRequest, change: Any) -> dict[str, Any]:
        return {"title": action_label(change), "database": change.database, **self.progress_context(request, change)}

    def _changed_tasks_url(self, change: Any) -> str:
        """Return the URL of a task list that shows the changed tasks, or "" if no search can match them."""
        query = search_after_change(change)
        return links.task_list_url(self.admin_site.name, change.database, q=str(query)) if query else ""

    def progress_context(self, request: HttpRequest, change: Any) -> dict[str, Any]:
        """Return the context for the progress section of the page."""
        verb, is_redacted = _action_of(change), _is_redacted(change.search)
        in_progress = change.finished_at is None and change.stopped_at is None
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
            "can_continue": bool(verb and in_progress and self.may(request, verb.permission)),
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
