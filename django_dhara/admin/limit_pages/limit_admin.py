"""Admin views for limits: the list of limits and paused functions, a limit's detail page, and the forms."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from datetime import datetime
from typing import Any

from django.contrib import messages
from django.contrib.admin.utils import quote, unquote
from django.core.exceptions import PermissionDenied
from django.core.paginator import Paginator
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path
from django.utils.translation import gettext as _

from django_dhara.access import redaction
from django_dhara.admin import databases, links
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.limit_pages import changes, limit_text
from django_dhara.admin.limit_pages.changes import FORMS, FUNCTIONS_LOG_ID, ChangeForm
from django_dhara.admin.lists import MemoryList
from django_dhara.admin.queue_pages import queue_data
from django_dhara.admin.readonly import TIMEOUT_SECONDS, DetailAdmin
from django_dhara.admin.registration import PAGES, replace_stand_in
from django_dhara.admin.text import format_name, relative_time_html, visible
from django_dhara.database import sql
from django_dhara.humanize import format_number
from django_dhara.limits.keys import format_key_value
from django_dhara.limits.overrides import Subject
from django_dhara.models import Limit, Override
from django_dhara.stats import limits
from django_dhara.stats.limits import LimitsSummary, LimitWithKeys, PausedFunction, TaskUnderLimit
from django_dhara.tasks import registry

#: The number of limit keys per page, and the maximum number of running tasks and of held tasks to list.
KEYS_PER_PAGE, MAX_TASKS_SHOWN = 25, 20


class LimitAdmin(DetailAdmin):
    """The admin for limits.

    URLs identify a limit by name rather than by primary key, because a limit can have several database rows (one for
    each version of its declaration) or none at all.
    """

    names = PAGES[Limit].names

    def get_urls(self) -> list[Any]:
        limit_view = self.admin_site.admin_view(self.change_limit_view)
        function_view = self.admin_site.admin_view(self.change_function_view)
        return [
            path("pause/", function_view, {"verb": "pause"}, "dhara_limit_pause_function"),
            path("resume/", function_view, {"verb": "resume"}, "dhara_limit_resume_function"),
            *(path(f"<path:object_id>/{verb}/", limit_view, {"verb": verb}, f"dhara_limit_{verb}") for verb in FORMS),
            *super().get_urls(),
        ]

    def get_object(self, request: HttpRequest, object_id: str, from_field: Any = None) -> None:
        """Return None, because these pages look up limits by name and never load a single `Limit` row."""

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        """Show the list of limits and paused functions. POST requests are not allowed."""
        self.check_read_access(request)
        alias = databases.selected_alias(request)
        try:
            with limits.time_limited_executor(alias, TIMEOUT_SECONDS) as execute:
                backends = queue_data.configured_queues(alias)
                summaries = [limits.summarize_limits(execute, backend) for backend in backends]
            timed_out = False
        except databases.TooSlow:
            summaries, timed_out = [], True
        context = {**self._list_context(request, alias, summaries), "is_slow": timed_out}
        return self.render_page(request, "admin/dhara/limit/list.html", {**context, **(extra_context or {})})

    def _list_context(self, request: HttpRequest, alias: str, summaries: list[LimitsSummary]) -> dict[str, Any]:
        now, site, query = databases.now(alias), self.admin_site.name, databases.query_params(alias)
        verbs = [verb for verb in ("pause", "resume") if self._has_form_permission(request, verb)]
        statuses = {
            "paused": (_("Paused"), lambda limit: limit.whole.change.pause or limit.paused_keys),
            "changed": (_("Changed"), lambda limit: limit.whole.change.number or limit.changed_keys),
            "breaker_open": (_("Breaker open"), lambda limit: limit.open_keys),
        }
        task_site = self._task_site(request)
        rows = [limit for summary in summaries for limit in summary.limits]
        listed = MemoryList(request, self.opts, rows, text_of=lambda limit: limit.name, statuses=statuses)
        return {
            "title": _("Limits"),
            "cl": listed,
            "now": now,
            "rows": [
                {**limit_text.limit_context(limit, now, task_site), "url": self._limit_url(limit.backend, limit.name)}
                for limit in listed.result_list
            ],
            "has_backends": len(summaries) > 1,
            "paused": [
                self._paused_function_row(request, alias, paused_function, now)
                for backend_summary in summaries
                for paused_function in backend_summary.paused_functions
            ],
            "action_urls": {
                verb: links.with_query(links.admin_url(site, f"limit_{verb}_function"), query) for verb in verbs
            },
            "entries": [*changes.history_entries(FUNCTIONS_LOG_ID, now)],
        }

    def detail_view(self, request: HttpRequest, object_id: str, extra_context: Any) -> HttpResponse:
        """Show the detail page of a limit, or of one of its keys if the URL has a `key` parameter."""
        if (limit := _parse_limit_id(object_id)) is None:
            return self._limit_not_found(request, object_id)
        requested_key, page_number = _requested_key(request, limit.name), _requested_page(request)
        try:
            with limits.time_limited_executor(limit.database, TIMEOUT_SECONDS) as execute:
                offset = 0 if requested_key else (page_number - 1) * KEYS_PER_PAGE
                detail = limits.read_limit_detail(
                    execute,
                    limit.backend,
                    limit.name,
                    value=requested_key,
                    offset=offset,
                    keys=KEYS_PER_PAGE,
                    tasks=MAX_TASKS_SHOWN,
                )
        except databases.TooSlow:
            return self.redirect_with_warning(request, _("The limit %s took too long to load.") % visible(limit.name))
        if detail is None:
            return self._limit_not_found(request, object_id)
        page = Paginator(range(detail.key_count), KEYS_PER_PAGE).get_page(page_number)
        if page.number != page_number and not requested_key:
            return HttpResponseRedirect(f"?p={page.number}")
        context = {
            **self._detail_context(request, limit.database, detail),
            "requested_key": requested_key,
            "page": page,
        }
        return self.render_page(request, "admin/dhara/limit/page.html", {**context, **extra_context})

    def _detail_context(self, request: HttpRequest, alias: str, detail: LimitWithKeys) -> dict[str, Any]:
        limit, now, site = detail.limit, databases.now(alias), self._task_site(request)
        return {
            "title": visible(limit.name),
            "database": alias,
            "now": now,
            "limit": limit_text.limit_context(limit, now, site),
            "functions": [self._function_link(request, alias, function) for function in limit.functions],
            "paused": [
                self._paused_function_row(request, alias, function_pause, now)
                for function_pause in detail.paused_functions
            ],
            "paused_queues": [*map(format_name, detail.paused_queues)],
            "keys": [limit_text.key_context(limit.name, key, now, site) for key in detail.keys],
            "key_count": format_number(detail.key_count) + "+" * detail.has_more_keys,
            "is_redacting": redaction.hides_key(limit.name),
            "may_see_tasks": request.user.has_perm("dhara.view_task"),
            "running_tasks": self._task_rows(request, alias, limit.name, detail.holders, now),
            "held_tasks": self._task_rows(request, alias, limit.name, detail.waiters, now),
            "max_tasks": MAX_TASKS_SHOWN,
            "action_urls": {
                verb: self._limit_url(limit.backend, limit.name, verb)
                for verb in FORMS
                if self._has_form_permission(request, verb)
            },
            "entries": [*changes.history_entries(queue_data.make_key(limit.backend, limit.name), now, limit.name)],
        }

    def _paused_function_row(
        self, request: HttpRequest, alias: str, paused_function: PausedFunction, now: datetime
    ) -> dict[str, str]:
        return {
            "id": queue_data.make_key(paused_function.backend, paused_function.function),
            "path": visible(paused_function.function),
            "name": self._function_link(request, alias, paused_function.function),
            "backend": format_name(paused_function.backend),
            "note": limit_text.describe_pause(paused_function.pause, now),
            **limit_text.backlog_context(paused_function.waiting, now),
        }

    def _function_link(self, request: HttpRequest, alias: str, function: str) -> str:
        """Return the function's dotted path, linked to the list of the function's held tasks."""
        url = links.task_list_url(self._task_site(request), alias, state="HELD", function=function)
        return links.link_or_text(url, format_name(function))

    def _task_site(self, request: HttpRequest) -> str | None:
        return self.admin_site.name if request.user.has_perm("dhara.view_task") else None

    def _task_rows(
        self, request: HttpRequest, alias: str, name: str, tasks: Sequence[TaskUnderLimit], now: datetime
    ) -> list[dict[str, str]]:
        calls = load_calls(alias, (task.id for task in tasks)) if request.user.has_perm("dhara.view_task") else {}
        return [
            {
                "name": calls.get(task.id, ShownCall(task.function)).link(self.admin_site.name, task.id),
                "key": limit_text.format_key_value(name, task.value),
                "since": relative_time_html(task.since, now),
            }
            for task in tasks
        ]

    def change_limit_view(self, request: HttpRequest, object_id: str, verb: str) -> HttpResponse:
        """Change, reset, pause or resume a limit or one of its keys."""
        if not self._has_form_permission(request, verb):
            raise PermissionDenied
        limit = _parse_limit_id(object_id)
        declared_limit = (
            limits.declared_limits(sql.on(limit.database), limit.backend).get(limit.name) if limit else None
        )
        if limit is None or declared_limit is None:
            return self._limit_not_found(request, object_id)
        form = FORMS[verb](request.POST if request.method == "POST" else None, limit=limit, per=declared_limit.rule.per)
        form.initial = {"key": request.GET.get("key", "")}
        if verb == "number" and declared_limit.rule.give_up_after:
            form.fields["number"].help_text = _("How many tasks may run at once while the breaker is closed.")
        back_url = self._limit_url(limit.backend, limit.name)
        context = {
            "title": f"{form.title}: {visible(limit.name)}",
            "description": _("In the code: %s") % limit_text.describe_rule(declared_limit.rule),
            "trail": self.breadcrumbs((visible(limit.name), back_url), **databases.query_params(limit.database)),
        }
        return self._process_form(request, form, back_url, context)

    def change_function_view(self, request: HttpRequest, verb: str) -> HttpResponse:
        """Pause or resume a function."""
        if not self._has_form_permission(request, verb):
            raise PermissionDenied
        alias = databases.selected_alias(request)
        back_url = links.with_query(self.changelist_url, databases.query_params(alias))
        functions = {
            queue_data.make_key(subject.backend, subject.name): subject for subject in _pausable_functions(alias)
        }
        context = {"title": _("Pause a function"), "trail": self.breadcrumbs(**databases.query_params(alias))}
        form = FORMS[verb](request.POST if request.method == "POST" else None, functions=functions)
        return self._process_form(request, form, back_url, context)

    def _process_form(
        self, request: HttpRequest, form: ChangeForm, back_url: str, context: dict[str, Any]
    ) -> HttpResponse:
        if form.is_valid():
            level, message = form.save(request.user)
        elif form.title:
            context = {"title": form.title, "form": form, "back": back_url, **context}
            return self.render_page(request, "admin/dhara/form.html", context)
        elif form.is_bound:
            level = messages.ERROR
            message = " ".join(visible(error) for errors in form.errors.values() for error in errors)
        else:
            return self.handle_non_post(request, back_url)
        return self.redirect_with_message(request, message, level, back_url)

    def _has_form_permission(self, request: HttpRequest, verb: str) -> bool:
        return request.user.has_perm(FORMS[verb].permission) and self.has_view_permission(request)

    def _limit_not_found(self, request: HttpRequest, object_id: str) -> HttpResponse:
        if object_id == FUNCTIONS_LOG_ID:  # the admin's "Recent actions" box links to this id
            return HttpResponseRedirect(self.changelist_url)
        return self.redirect_with_warning(request, _("Limit %s does not exist.") % visible(unquote(object_id)))

    def _limit_url(self, backend: str, limit: str, verb: str = "change") -> str:
        return links.admin_url(self.admin_site.name, f"limit_{verb}", quote(queue_data.make_key(backend, limit)))


def _parse_limit_id(object_id: str) -> Subject | None:
    """Return the limit that a URL refers to, or None if the backend in the URL does not support limits."""
    backend, limit = queue_data.parse_key(unquote(object_id)) or ("", "")
    alias = queue_data.database_for_backend(backend)
    return Subject(alias, backend, limit) if alias else None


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


def _requested_key(request: HttpRequest, name: str) -> str:
    """Return the `key` query parameter.

    The parameter is ignored if the keys are hidden, because users could otherwise discover a redacted argument by
    guessing keys.
    """
    key = request.GET.get("key", "").strip()
    return format_key_value(key) if key and not redaction.hides_key(name, key) else ""


def _requested_page(request: HttpRequest) -> int:
    try:
        return max(int(request.GET.get("p", "")), 1)
    except ValueError:
        return 1


replace_stand_in(Limit, LimitAdmin)
