"""Admin views for limits: the list of limits and paused functions, and a limit's detail page."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from functools import partial
from typing import Any, ClassVar

from django.contrib.admin.utils import quote
from django.core.paginator import Paginator
from django.http import HttpRequest
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access import redaction
from django_dhara.admin import databases, links
from django_dhara.admin.actions.action import Refusal
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.limit_pages import changes, limit_text
from django_dhara.admin.limit_pages.changes import FORMS, FUNCTIONS_LOG_ID
from django_dhara.admin.lists import MemoryList
from django_dhara.admin.queue_pages import queue_data
from django_dhara.admin.readonly import TIMEOUT_SECONDS, NamedAdmin
from django_dhara.admin.registration import replace_stand_in
from django_dhara.admin.text import format_name, relative_time_html, visible
from django_dhara.database import tuning
from django_dhara.humanize import format_number
from django_dhara.limits.keys import format_key_value
from django_dhara.limits.overrides import Subject
from django_dhara.models import Limit
from django_dhara.stats import limits
from django_dhara.stats.limits import LimitsSummary, LimitWithKeys, PausedFunction, TaskUnderLimit

#: The number of limit keys per page, and the maximum number of running tasks and of held tasks to list.
KEYS_PER_PAGE, MAX_TASKS_SHOWN = 25, 20


class LimitAdmin(NamedAdmin):
    """The admin for limits.

    URLs identify a limit by name rather than by primary key, because a limit can have several database rows (one for
    each version of its declaration) or none at all.
    """

    change_list_template = "admin/dhara/limit/list.html"
    change_form_template = "admin/dhara/limit/page.html"
    routed_actions: ClassVar = {
        **{verb: partial(changes.ChangeLimit, form_class=form) for verb, form in FORMS.items()},
        **{f"{verb}_function": partial(changes.ChangeFunction, form_class=FORMS[verb]) for verb in ("pause", "resume")},
    }
    missing = gettext_lazy("Limit %s does not exist.")

    def get_object(self, request: HttpRequest, object_id: str, from_field: Any = None) -> None:
        """Return None, because these pages look up limits by name and never load a single `Limit` row."""

    def find(self, request: HttpRequest, object_id: str) -> Subject | None:
        location = super().find(request, object_id)
        return Subject(*location) if location and queue_data.database_for_backend(location.backend) else None

    def missing_message(self, key: object) -> str:
        return "" if key == FUNCTIONS_LOG_ID else super().missing_message(key)  # "Recent actions" links to that id

    def list_context(self, request: HttpRequest, alias: str) -> dict[str, Any]:
        try:
            with tuning.time_limit(alias, TIMEOUT_SECONDS, jit="off") as execute:
                backends = queue_data.configured_queues(alias)
                summaries = [limits.summarize_limits(execute, backend) for backend in backends]
        except databases.TooSlow:
            return self._list_context(request, alias, []) | {"is_slow": True}
        return self._list_context(request, alias, summaries) | {"is_slow": False}

    def _list_context(self, request: HttpRequest, alias: str, summaries: list[LimitsSummary]) -> dict[str, Any]:
        now, site, query = databases.now(alias), self.admin_site.name, databases.query_params(alias)
        verbs = [verb for verb in ("pause", "resume") if self.offers(request, verb)]
        statuses = {
            "paused": (_("Paused"), lambda limit: limit.whole.change.pause or limit.paused_keys),
            "changed": (_("Changed"), lambda limit: limit.whole.change.number or limit.changed_keys),
            "breaker_open": (_("Breaker open"), lambda limit: limit.open_keys),
        }
        rows = [limit for summary in summaries for limit in summary.limits]
        listed = MemoryList(request, self.opts, rows, text_of=lambda limit: limit.name, statuses=statuses)
        return {
            "title": _("Limits"),
            "cl": listed,
            "now": now,
            "rows": [
                {**limit_text.limit_context(limit, now, site), "url": self._limit_url(limit.backend, limit.name)}
                for limit in listed.result_list
            ],
            "has_backends": len(summaries) > 1,
            "paused": [
                self._paused_row(alias, each, now) for summary in summaries for each in summary.paused_functions
            ],
            "action_urls": {
                verb: links.with_query(links.admin_url(site, f"limit_{verb}_function"), query) for verb in verbs
            },
            "entries": [*changes.history_entries(FUNCTIONS_LOG_ID, now)],
        }

    def detail_context(self, request: HttpRequest, limit: Subject) -> dict[str, Any] | None:
        """Show a limit, or one of its keys if the URL has a `key` parameter."""
        requested_key, page_number = _requested_key(request, limit.name), _requested_page(request)
        try:
            with tuning.time_limit(limit.database, TIMEOUT_SECONDS, jit="off") as execute:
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
            raise Refusal(_("The limit %s took too long to load.") % visible(limit.name)) from None
        if detail is None:
            return None
        page = Paginator(range(detail.key_count), KEYS_PER_PAGE).get_page(page_number)
        if page.number != page_number and not requested_key:
            raise Refusal("", f"?p={page.number}")
        return self._detail_context(request, limit.database, detail) | {"requested_key": requested_key, "page": page}

    def _detail_context(self, request: HttpRequest, alias: str, detail: LimitWithKeys) -> dict[str, Any]:
        limit, now, site = detail.limit, databases.now(alias), self.admin_site.name
        return {
            "title": visible(limit.name),
            "database": alias,
            "now": now,
            "limit": limit_text.limit_context(limit, now, site),
            "functions": [self._function_link(alias, function) for function in limit.functions],
            "paused": [self._paused_row(alias, each, now) for each in detail.paused_functions],
            "paused_queues": [*map(format_name, detail.paused_queues)],
            "keys": [limit_text.key_context(limit.name, key, now, site) for key in detail.keys],
            "key_count": format_number(detail.key_count) + "+" * detail.has_more_keys,
            "is_redacting": redaction.hides_key(limit.name),
            "may_see_tasks": request.user.has_perm("dhara.view_task"),
            "running_tasks": self._task_rows(request, alias, limit.name, detail.holders, now),
            "held_tasks": self._task_rows(request, alias, limit.name, detail.waiters, now),
            "max_tasks": MAX_TASKS_SHOWN,
            "action_urls": {
                verb: self._limit_url(limit.backend, limit.name, verb) for verb in FORMS if self.offers(request, verb)
            },
            "entries": [*changes.history_entries(queue_data.make_key(limit.backend, limit.name), now, limit.name)],
        }

    def _paused_row(self, alias: str, paused_function: PausedFunction, now: datetime) -> dict[str, str]:
        return {
            "id": queue_data.make_key(paused_function.backend, paused_function.function),
            "path": visible(paused_function.function),
            "name": self._function_link(alias, paused_function.function),
            "backend": format_name(paused_function.backend),
            "note": limit_text.describe_pause(paused_function.pause, now),
            **limit_text.backlog_context(paused_function.waiting, now),
        }

    def _function_link(self, alias: str, function: str) -> str:
        """Return the function's dotted path, linked to the list of the function's held tasks."""
        url = links.task_list_url(self.admin_site.name, alias, state="HELD", function=function)
        return links.link_or_text(url, format_name(function))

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

    def _limit_url(self, backend: str, limit: str, verb: str = "change") -> str:
        return links.admin_url(self.admin_site.name, f"limit_{verb}", quote(queue_data.make_key(backend, limit)))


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
