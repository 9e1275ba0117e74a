"""The dead letter pages: the list of groups, and the detail page of a group."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from datetime import datetime
from typing import Any, NamedTuple
from uuid import UUID

from django.core.exceptions import BadRequest
from django.http import HttpRequest, HttpResponse
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara import search
from django_dhara.admin import databases, links
from django_dhara.admin.actions.action import with_count
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.dead_letters import grouping
from django_dhara.admin.lists import Choice, Group, MemoryList
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.task_list import bulk_changes
from django_dhara.admin.task_list.operations import CONTINUE, DELETE, RETRY
from django_dhara.admin.task_page.task_data import has_changed_steps
from django_dhara.admin.text import (
    NAME_LENGTH,
    attempts_allowed,
    error_name,
    format_name,
    format_number,
    message_context,
    relative_time_html,
    visible,
)
from django_dhara.database.times import to_utc
from django_dhara.search.times import parse_iso_time

#: The dimensions of a group's chart: the width of a bar, the gap between bars, and the maximum height of a bar.
BAR_WIDTH, BAR_GAP, HEIGHT = 4, 1, 22


class Bar(NamedTuple):
    """One bar in a group's hourly chart."""

    x: int
    y: float
    height: float
    tooltip: str


def hourly_bars(hours: list[int]) -> list[Bar]:
    """Return the bars of a group's chart, oldest hour first. Bars have a minimum height so that they stay visible."""
    max_count = max(hours, default=0) or 1
    result = []
    for index, count in enumerate(reversed(hours)):
        hours_ago = len(hours) - 1 - index
        height = max(round(count / max_count * HEIGHT, 1), 2.0) if count else 0.0
        when = _("in the last hour") if hours_ago == 0 else _("%s h ago") % hours_ago
        result.append(Bar(index * (BAR_WIDTH + BAR_GAP), HEIGHT - height, height, f"{format_number(count)} {when}"))
    return result


class DeadLettersAdmin(ReadOnlyAdmin):
    """The dead letter views. Their URLs are nested under the task list."""

    def _timed_out(self, request: HttpRequest) -> HttpResponse:
        message = _("The query timed out after %g seconds.") % grouping.TIMEOUT_SECONDS
        return self.redirect_with_warning(request, message)

    def dead_view(self, request: HttpRequest) -> HttpResponse:
        """Show the list of dead task groups."""
        self.check_read_access(request)
        function = _get_text_param(request.GET, "function") or None
        order = request.GET.get("o", "last")
        if order not in grouping.SORT_COLUMNS:
            raise BadRequest("Invalid sort order.")
        try:
            result = grouping.load_groups(databases.selected_alias(request), function=function, order=order)
        except databases.TooSlow:
            return self._timed_out(request)
        listed = MemoryList(
            request,
            self.opts,
            result.groups,
            text_of=lambda group: f"{group.function} {group.error_class or ''} {group.message}",
            placeholder=_("Search by function, error or message."),
        )
        listed.groups = [Group(_("Sort by"), [*_sort_links(listed, order)])]
        context = {
            "title": _("Dead letters"),
            "cl": listed,
            "letters": result,
            "groups": [self._group_row(request, group, result.now) for group in listed.result_list],
            "summary": _format_summary(result),
            "failing": self._url(request, "changelist", q="is:retrying"),
            "more": result.number - len(result.groups),
            "max_counted": format_number(grouping.MAX_COUNTED),
            "function": visible(function) if function else "",
            "chart": {"width": grouping.CHART_HOURS * (BAR_WIDTH + BAR_GAP), "height": HEIGHT, "bar": BAR_WIDTH},
        }
        return self._render(request, "dead", context)

    #: The admin's index page links to the list of groups by a URL name that Django chooses; see entries.py.
    deadletter_changelist_view = dead_view

    def _group_row(self, request: HttpRequest, group: grouping.Group, now: Any) -> dict[str, Any]:
        return {
            "url": self._url(request, "dead_group", **group.parameters),
            "function_url": self._url(request, "dead", function=group.function),
            "function": format_name(group.function),
            "error": format_name(error_name(group.error_class or _("no error"))),
            "message": group.message,
            "frame": visible(group.frame),
            "count": format_number(group.count),
            "first": relative_time_html(group.first, now),
            "last": relative_time_html(group.last, now),
            "bars": hourly_bars(group.hours),
            "day": _("%s in the last 24 hours") % format_number(sum(group.hours)),
        }

    def dead_group_view(self, request: HttpRequest) -> HttpResponse:
        """Show the detail page of a group of dead tasks."""
        self.check_read_access(request)
        alias, key = databases.selected_alias(request), _parse_group_key(request.GET)
        tasks = grouping.tasks_in_group(alias, key)
        try:
            with databases.time_limit(alias, grouping.TIMEOUT_SECONDS):
                page = grouping.get_task_page(tasks, key[3], _parse_cursor(request.GET))
                count = grouping.capped_count(tasks)
                sample = grouping.load_sample(alias, tasks, may_see_logs=self.may_see_logs(request))
        except databases.TooSlow:
            return self._timed_out(request)
        page_tasks, most = page[: grouping.TASKS_PER_PAGE], grouping.MAX_COUNTED
        calls = load_calls(alias, (task.pk for task in page_tasks))
        context = {
            "title": visible(key[1]),
            "error": format_name(error_name(key[2] or _("no error"))),
            "function": format_name(key[1]),
            "number": format_number(count) if count <= most else _("more than %s") % format_number(most),
            "count": count,
            "tasks": [self._task_row(task, calls.get(task.pk, ShownCall(task.function))) for task in page_tasks],
            "sample": sample,
            "error_message": message_context(sample.attempt.message_text) if sample and sample.attempt else {},
            "go_on": CONTINUE if sample and has_changed_steps(alias, sample.task) else None,
            **self._group_actions_context(request, key),
            "older": self._group_url(request, **_cursor_params(page_tasks[-1])) if len(page) > len(page_tasks) else "",
            "newest": self._group_url(request) if "before" in request.GET else "",
        }
        return self._render(request, "dead_group", context)

    def _group_actions_context(self, request: HttpRequest, key: grouping.Key) -> dict[str, Any]:
        """Return the context for the buttons that retry or delete a whole group, if the user may use them."""
        query = search_for_group(key)
        if query is None or not bulk_changes.is_available(self.admin_site.name):
            return {}
        return {
            "in_list": self._url(request, "changelist", q=str(query)),
            "here": request.get_full_path(),
            "may_retry": self.may(request, RETRY.permission),
            "may_delete": self.may(request, DELETE.permission),
        }

    def _task_row(self, task: Any, call: ShownCall) -> dict[str, Any]:
        return {
            "id": task.pk,
            "call": call.html,
            "queue": format_name(task.queue, NAME_LENGTH),
            "attempts": f"{task.failures + task.lost}/{attempts_allowed(task)}",
            "enqueued": relative_time_html(task.enqueued_at, task.now),
            "died": relative_time_html(task.finished_at, task.now),
        }

    def _group_url(self, request: HttpRequest, **more: str) -> str:
        return self._url(request, "dead_group", **_group_params(request.GET), **more)

    def _url(self, request: HttpRequest, view: str, **parameters: str) -> str:
        parameters |= databases.query_params(databases.selected_alias(request))
        return links.with_query(links.admin_url(self.admin_site.name, f"task_{view}"), parameters)

    def _render(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        parents = [] if template == "dead" else [(_("Dead letters"), self._url(request, "dead"))]
        breadcrumbs = self.breadcrumbs(*parents, **databases.query_params(databases.selected_alias(request)))
        return self.render_page(request, f"admin/dhara/task/{template}.html", {"trail": breadcrumbs, **context})


def _format_summary(result: grouping.DeadLetterGroups) -> str:
    groups = with_count(ngettext("%(count)s group", "%(count)s groups", result.number), result.number)
    tasks = with_count(ngettext("%(count)s dead task", "%(count)s dead tasks", result.tasks), result.tasks)
    return _("%(tasks)s in %(groups)s") % {"tasks": tasks, "groups": groups}


def _sort_links(listed: MemoryList, selected: str) -> Iterator[Choice]:
    labels = {"last": _("newest first"), "count": _("most frequent first"), "first": _("new errors first")}
    return (Choice(capfirst(label), listed.url_with("o", order), order == selected) for order, label in labels.items())


def search_for_group(key: grouping.Key) -> search.Search | None:
    """Return a search query that matches all the tasks in a group and no others.

    Return None if the query would be too long, or if the group's error has no fingerprint.
    """
    backend, function, error, fingerprint = key
    if fingerprint is None:
        return None
    names = {"backend": backend, "function": function, "fingerprint": fingerprint}
    terms = [search.Term(field, (search.Value(name, exact=True),)) for field, name in names.items()]
    error_value = search.Value("none") if error is None else search.Value(error, exact=True)
    query = search.Search((search.Term("state", (search.Value("dead"),)), *terms, search.Term("error", (error_value,))))
    try:
        return search.parse(str(query))
    except search.SearchError:
        return None


# Query parameters


def _get_text_param(query_params: Mapping[str, str], parameter: str) -> str:
    value = query_params.get(parameter, "")
    if "\x00" in value:
        raise BadRequest("A parameter contains a NUL character.")
    return value


def _group_params(query_params: Mapping[str, str]) -> dict[str, str]:
    names = ("backend", "function", "error", "place")
    return {parameter: _get_text_param(query_params, parameter) for parameter in names if parameter in query_params}


def _parse_group_key(query_params: Mapping[str, str]) -> grouping.Key:
    params = _group_params(query_params)
    if "backend" not in params or "function" not in params:
        raise BadRequest("The 'backend' and 'function' query parameters are required.")
    return params["backend"], params["function"], params.get("error"), params.get("place")


def _cursor_params(task: Any) -> dict[str, str]:
    return {"before": to_utc(task.finished_at).isoformat(), "id": str(task.pk)}


def _parse_cursor(query_params: Mapping[str, str]) -> tuple[datetime, UUID] | None:
    if "before" not in query_params:
        return None
    try:
        return parse_iso_time(query_params["before"]), UUID(query_params.get("id", ""))
    except ValueError as error:
        raise BadRequest("Invalid pagination cursor.") from error
