"""The dead letter pages: the list of groups, and the detail page of a group."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from typing import Any, NamedTuple
from urllib.parse import urlencode
from uuid import UUID

from django.contrib import messages
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path, reverse
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara import search
from django_dhara.admin import databases
from django_dhara.admin.dead_letters import grouping
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.task_list import bulk_changes
from django_dhara.admin.task_list.operations import DELETE, RETRY, RequestedChange, TaskAction
from django_dhara.admin.text import (
    NAME_LENGTH,
    attempts_allowed,
    first_line,
    format_name,
    grouped,
    relative_time_html,
    visible,
    visible_lines,
)
from django_dhara.database.times import to_utc

#: The maximum length of a reason.
MAX_REASON_LENGTH = 300
#: The width of a bar in a group's chart, the gap between bars, and the maximum height.
BAR, GAP, HEIGHT = 4, 1, 22


class Bar(NamedTuple):
    x: int
    y: float
    height: float
    told: str


def hourly_bars(hours: list[int]) -> list[Bar]:
    """Return the bars of a group's chart, oldest hour first. Bars have a minimum height so that they stay visible."""
    most = max(hours, default=0) or 1
    found = []
    for place, number in enumerate(reversed(hours)):
        hour = len(hours) - 1 - place
        height = max(round(number / most * HEIGHT, 1), 2.0) if number else 0.0
        when = _("in the last hour") if hour == 0 else _("%s h ago") % hour
        found.append(Bar(place * (BAR + GAP), HEIGHT - height, height, f"{grouped(number)} {when}"))
    return found


class DeadLettersAdmin(ReadOnlyAdmin):
    """The dead letter views. Their URLs are nested under the task list."""

    def get_urls(self) -> list[Any]:
        views: list[tuple[str, Any, str]] = [
            ("dead/", self.dead_view, "dead"),
            ("dead/group/", self.dead_group_view, "dead_group"),
            ("dead/group/discard/", self.dead_discard_view, "dead_discard"),
        ]
        ours = [
            path(route, self.admin_site.admin_view(self._redirect_on_timeout(view)), name=f"dhara_task_{name}")
            for route, view, name in views
        ]
        # The same view, under the URL name that Django expects for its index page; see entries.py.
        entry = path("dead/", ours[0].callback, name="dhara_deadletter_changelist")
        return [*ours, entry, *super().get_urls()]

    def _redirect_on_timeout(
        self, view: Callable[[HttpRequest], HttpResponse]
    ) -> Callable[[HttpRequest], HttpResponse]:
        """Redirect to the list if the queries of a view take too long."""

        def bounded(request: HttpRequest) -> HttpResponse:
            try:
                return view(request)
            except databases.TooSlow:
                said = _("The query was canceled after %g seconds.") % grouping.TIMEOUT_SECONDS
                self.message_user(request, said, messages.ERROR)
                return HttpResponseRedirect(self._address("changelist", {}))

        return bounded

    def dead_view(self, request: HttpRequest) -> HttpResponse:
        """The groups of dead tasks."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        function = _get_text_param(request.GET, "function") or None
        order = request.GET.get("o", "last")
        if order not in grouping.ORDERS:
            raise BadRequest("Invalid sort order.")
        alias = databases.selected_alias(request)
        found = grouping.letters(alias, function=function, order=order)
        context = {
            "title": _("Dead letters"),
            "letters": found,
            "groups": [self._row(request, group, found.now) for group in found.groups],
            "summary": _format_summary(found),
            "more": found.number - len(found.groups),
            "most": grouped(grouping.MAX_COUNTED),
            "shown_most": grouping.MAX_GROUPS,
            "function": visible(function) if function else "",
            "orders": [*_sort_links(request, order)],
            "databases": [*self._database_links(request, alias)],
            "chart": {"width": grouping.HOURS * (BAR + GAP), "height": HEIGHT, "bar": BAR},
        }
        return self._render(request, "dead", context)

    def _row(self, request: HttpRequest, group: grouping.Group, now: Any) -> dict[str, Any]:
        of_function = {"function": group.function, **_database_param(request)}
        return {
            "address": self._address("dead_group", {**group.parameters, **_database_param(request)}),
            "of_function": self._address("dead", of_function),
            "function": format_name(group.function),
            "error": format_name(group.error_class or _("no error")),
            "message": group.message,
            "frame": visible(group.frame),
            "count": grouped(group.count),
            "first": relative_time_html(group.first, now),
            "last": relative_time_html(group.last, now),
            "bars": hourly_bars(group.hours),
            "day": _("%s in the last 24 hours") % grouped(sum(group.hours)),
        }

    def dead_group_view(self, request: HttpRequest) -> HttpResponse:
        """The page of a group."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        alias, key = databases.selected_alias(request), _parse_group_key(request.GET)
        tasks = grouping.tasks_in_group(alias, key)
        with databases.time_limit(alias, grouping.TIMEOUT_SECONDS):
            found = grouping.get_task_page(tasks, key[3], _parse_cursor(request.GET))
            number = grouping.capped_count(tasks)
            sample = grouping.load_sample(alias, tasks)
        shown = found[: grouping.TASKS]
        parameters = {**_group_params(request.GET), **_database_param(request)}
        context = {
            "title": visible(key[1]),
            "error": format_name(key[2] or _("no error")),
            "function": format_name(key[1]),
            "number": _format_count(number),
            "tasks": [self._task(task) for task in shown],
            "sample": sample,
            "told": _error_message_context(sample),
            **self._group_actions_context(request, key, alias),
            "all_dead": self._address("dead", _database_param(request)),
            "older": self._address("dead_group", {**parameters, **_cursor_params(shown[-1])})
            if len(found) > len(shown)
            else "",
            "newest": self._address("dead_group", parameters) if "before" in request.GET else "",
        }
        return self._render(request, "dead_group", context)

    def _group_actions_context(self, request: HttpRequest, key: grouping.Key, alias: str) -> dict[str, Any]:
        """The actions on the whole group that this user may take."""
        asked = search_for_group(key)
        if asked is None or not bulk_changes.is_available(self.admin_site.name):
            return {}
        in_list = {"q": str(asked), databases.PARAMETER: alias}
        return {
            "in_list": self._address("changelist", in_list),
            "here": request.get_full_path(),
            "may_retry": _has_permission(request, RETRY),
            "may_discard": _has_permission(request, DELETE),
            "retry": RETRY,
            "discard": self._address("dead_discard", {**_group_params(request.GET), **_database_param(request)}),
            "reason_length": MAX_REASON_LENGTH,
        }

    def dead_discard_view(self, request: HttpRequest) -> HttpResponse:
        """Delete a group with a bulk change. The reason is written to the log."""
        group = {**_group_params(request.GET), **_database_param(request)}
        if request.method != "POST":
            return self.not_pressed(request, self._address("dead_group", group))
        if not (self.has_view_permission(request) and _has_permission(request, DELETE)):
            raise PermissionDenied
        asked, reason = (
            search_for_group(_parse_group_key(request.GET)),
            _get_text_param(request.POST, "reason").strip()[:MAX_REASON_LENGTH],
        )
        if asked is None or not bulk_changes.is_available(self.admin_site.name):
            raise BadRequest("This group cannot be expressed as a search, or this site has no bulk changes.")
        if not reason:
            self.message_user(request, _("Nothing was discarded. Please enter a reason."), messages.WARNING)
            return HttpResponseRedirect(self._address("dead_group", group))
        wish = RequestedChange(DELETE, request.user.pk, reason=reason)
        change = bulk_changes.start_bulk_change(request, databases.selected_alias(request), wish, asked)
        return HttpResponseRedirect(bulk_changes.detail_url(self.admin_site.name, change))

    def _task(self, task: Any) -> dict[str, Any]:
        return {
            "id": task.pk,
            "queue": format_name(task.queue, NAME_LENGTH),
            "attempts": f"{task.failures + task.lost}/{attempts_allowed(task)}",
            "enqueued": relative_time_html(task.enqueued_at, task.now),
            "died": relative_time_html(task.finished_at, task.now),
        }

    def _database_links(self, request: HttpRequest, chosen: str) -> Iterator[tuple[str, str, bool]]:
        """Yield the alias and URL of each database and whether it is selected. Yield nothing if there is only one."""
        aliases = databases.database_aliases()
        for alias in aliases if len(aliases) > 1 else ():
            yield alias, self._address("dead", {databases.PARAMETER: alias}), alias == chosen

    def _address(self, view: str, parameters: Mapping[str, str]) -> str:
        address = reverse(f"admin:dhara_task_{view}", current_app=self.admin_site.name)
        return f"{address}?{urlencode(parameters)}" if parameters else address

    def _render(self, request: HttpRequest, template: str, context: dict[str, Any]) -> HttpResponse:
        above = [] if template == "dead" else [(_("Dead letters"), self._address("dead", _database_param(request)))]
        trail = self.trail(*above, **_database_param(request))
        return self.render_page(request, f"admin/dhara/task/{template}.html", {"trail": trail, **context})


def _format_summary(found: grouping.DeadLetterGroups) -> str:
    groups = ngettext("%(count)s group", "%(count)s groups", found.number) % {"count": grouped(found.number)}
    tasks = ngettext("%(count)s dead task", "%(count)s dead tasks", found.tasks) % {"count": grouped(found.tasks)}
    return _("%(tasks)s in %(groups)s") % {"tasks": tasks, "groups": groups}


def _format_count(number: int) -> str:
    return grouped(number) if number <= grouping.MAX_COUNTED else _("more than %s") % grouped(grouping.MAX_COUNTED)


def _sort_links(request: HttpRequest, chosen: str) -> Iterator[tuple[str, str, bool]]:
    labels = {"last": _("newest first"), "count": _("most frequent first"), "first": _("new errors first")}
    for order, label in labels.items():
        parameters = {**{key: value for key, value in request.GET.items() if "\x00" not in value}, "o": order}
        yield label, f"?{urlencode(parameters)}", order == chosen


def _error_message_context(sample: grouping.Sample | None) -> dict[str, str]:
    """Return the first line of the newest task's error message, and the full message if it is longer."""
    if sample is None or sample.attempt is None:
        return {}
    text = str(sample.attempt.told)
    message = first_line(text)
    return {"message": message, "rest": visible_lines(text) if message != text.strip() else ""}


def _has_permission(request: HttpRequest, verb: TaskAction) -> bool:
    return bool(request.user.has_perm(f"dhara.{verb.permission}"))


def search_for_group(key: grouping.Key) -> search.Search | None:
    """Return the search that matches a group, or None if it would be too long or the error has no fingerprint."""
    backend, function, error, place = key
    if place is None:
        return None
    names = {"backend": backend, "function": function, "fingerprint": place}
    terms = [search.Term(field, (search.Value(name, exact=True),)) for field, name in names.items()]
    known = search.Value("none") if error is None else search.Value(error, exact=True)
    asked = search.Search((search.Term("state", (search.Value("dead"),)), *terms, search.Term("error", (known,))))
    try:
        return search.parse(str(asked))
    except search.SearchError:
        return None


# Query parameters


def _get_text_param(given: Mapping[str, str], parameter: str) -> str:
    value = given.get(parameter, "")
    if "\x00" in value:
        raise BadRequest("A parameter contains a NUL character.")
    return value


def _group_params(given: Mapping[str, str]) -> dict[str, str]:
    names = ("backend", "function", "error", "place")
    return {parameter: _get_text_param(given, parameter) for parameter in names if parameter in given}


def _parse_group_key(given: Mapping[str, str]) -> grouping.Key:
    known = _group_params(given)
    if "backend" not in known or "function" not in known:
        raise BadRequest("The backend or function is missing.")
    return known["backend"], known["function"], known.get("error"), known.get("place")


def _database_param(request: HttpRequest) -> dict[str, str]:
    """The chosen database, if the request names one."""
    given = databases.PARAMETER in request.GET
    return {databases.PARAMETER: databases.selected_alias(request)} if given else {}


def _cursor_params(task: Any) -> dict[str, str]:
    return {"before": to_utc(task.finished_at).isoformat(), "id": str(task.pk)}


def _parse_cursor(given: Mapping[str, str]) -> tuple[datetime, UUID] | None:
    if "before" not in given:
        return None
    try:
        return search.parse_iso_time(given["before"]), UUID(given.get("id", ""))
    except ValueError as error:
        raise BadRequest("Invalid position in the list.") from error
