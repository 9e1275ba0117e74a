"""Admin views for workers: the list and the detail page."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import Any, ClassVar

from django.contrib import admin
from django.db.models import F, Q, QuerySet
from django.db.models.functions import Now
from django.http import HttpRequest
from django.utils.html import format_html, format_html_join
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import audit, databases, links
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.drawing.charts import HATCH
from django_dhara.admin.lists import DatabaseFilter, Filter, column
from django_dhara.admin.overview_page import graphs
from django_dhara.admin.readonly import DetailAdmin
from django_dhara.admin.registration import replace_stand_in
from django_dhara.admin.text import age_html, relative_time_html, with_note, worker_name
from django_dhara.admin.worker_pages import worker_data
from django_dhara.admin.worker_pages.changes import Drain, ShowStacks
from django_dhara.admin.worker_pages.profile import (
    describe_status,
    detail_rows,
    format_memory,
    format_queues,
    format_run_counts,
    format_slots,
    format_uptime,
    worker_badge,
)
from django_dhara.admin.worker_pages.worker_data import MAX_TASKS_IN_LIST, MAX_TASKS_ON_PAGE
from django_dhara.models import Command, Worker
from django_dhara.operate import fleet
from django_dhara.operate.fleet import PRESENT, Status
from django_dhara.states import State
from django_dhara.stats.current import LOST_SECONDS, RECENTLY_LOST


class StatusFilter(Filter):
    """Filters workers by status.

    Lost and stopped workers are hidden by default, because each restart leaves one behind and they would fill the list.
    """

    title = gettext_lazy("status")
    parameter_name = "status"
    default = Q(status__in=PRESENT)
    options: ClassVar = {
        "live": (gettext_lazy("Alive or draining"), Q(status__in=(Status.ALIVE, Status.DRAINING))),
        "late": (gettext_lazy("Late"), Q(status=Status.LATE)),
        # This filter selects the same workers that the overview page counts as lost.
        RECENTLY_LOST: (
            gettext_lazy("Lost in the last hour"),
            Q(status=Status.LOST, heartbeat_at__gt=Now() - timedelta(seconds=LOST_SECONDS)),
        ),
        "lost": (gettext_lazy("Lost"), Q(status=Status.LOST)),
        "stopped": (gettext_lazy("Stopped"), Q(status=Status.STOPPED)),
        "all": (gettext_lazy("All"), Q()),
    }

    def choices(self, changelist: Any) -> Any:
        default_choice, *other_choices = super().choices(changelist)
        yield {**default_choice, "display": _("Current")}
        yield from other_choices


def _attach_work(request: HttpRequest, alias: str, workers: list[Any], max_tasks: int) -> None:
    """Give each worker its running tasks and its statistics. Only a user who may view tasks gets their arguments."""
    running = worker_data.running_tasks(alias, [worker.pk for worker in workers], max_tasks)
    tasks: list[Any] = [task for each in running.values() for task in each]
    calls = load_calls(alias, (task.pk for task in tasks)) if request.user.has_perm("dhara.view_task") else {}
    for task in tasks:
        task.call = calls.get(task.pk, ShownCall(task.function))
    totals = worker_data.recent_totals(alias)
    for worker in workers:
        worker.database, worker.running, worker.recent_totals = alias, running[worker.pk], totals[str(worker.pk)]


class WorkerAdmin(DetailAdmin):
    escaped_fields = ("name",)
    list_display = ("worker_", "status_", "queues_", "slots_", "runs_", "settled_", "memory_")
    list_filter = (DatabaseFilter, StatusFilter)
    search_fields = ("host", "name", "version")
    search_help_text = gettext_lazy("Search by host, name or version.")
    ordering = (F("stopped_at").desc(nulls_first=True), "-heartbeat_at", "pk")
    routed_actions: ClassVar = {"drain": Drain, "stacks": ShowStacks}
    actions = ("drain",)
    list_actions: ClassVar = {"drain": Drain}
    missing = gettext_lazy("Worker %s does not exist. Workers are removed a day after their last heartbeat.")
    change_form_template = "admin/dhara/worker/page.html"

    # The list page

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        return fleet.with_status(super().get_queryset(request))

    def attach_details(self, request: HttpRequest, rows: list[Any]) -> None:
        _attach_work(request, databases.selected_alias(request), rows, MAX_TASKS_IN_LIST)

    queues_ = column(gettext_lazy("queues"), format_queues)
    slots_ = column(gettext_lazy("busy"), format_slots)
    settled_ = column(gettext_lazy("5 min"), lambda worker: format_run_counts(worker.recent_totals))
    memory_ = column(gettext_lazy("memory"), format_memory)

    @admin.display(description=gettext_lazy("status"))
    def status_(self, worker: Any) -> SafeString:
        """Show the status and the time of the last heartbeat."""
        if worker.stopped_at:
            last_seen = relative_time_html(worker.stopped_at, worker.now)
        else:
            last_seen = format_html(_("last seen {} ago"), age_html(worker.heartbeat_at, worker.now))
        return with_note(worker_badge(worker), last_seen)

    @admin.display(description=gettext_lazy("worker"))
    def worker_(self, worker: Any) -> SafeString:
        name = worker_name(worker, self.object_url(worker.pk))
        return with_note(name, format_uptime(worker))

    @admin.display(description=gettext_lazy("running now"))
    def runs_(self, worker: Any) -> SafeString | str:
        if not worker.running:
            return "–"
        url = self._running_tasks_url(worker) if worker.running[0].number > MAX_TASKS_IN_LIST else ""
        show_all = format_html('<li><a href="{}">{}</a></li>', url, _("all")) if url else ""
        return format_html('<ul class="dhara-plain">{}{}</ul>', self._running_task_items(worker), show_all)

    def _running_task_items(self, worker: Any) -> SafeString:
        rows = (
            (task.call.link(self.admin_site.name, task.pk), relative_time_html(task.attempted_at, worker.now))
            for task in worker.running
        )
        return format_html_join("", '<li>{} <span class="dhara-quiet">{}</span></li>', rows)

    def _running_tasks_url(self, worker: Any) -> str:
        return links.task_list_url(self.admin_site.name, worker.database, state=State.RUNNING, worker=worker.pk)

    # The detail page

    def detail_context(self, request: HttpRequest, worker: Any) -> dict[str, Any]:
        alias, is_present = worker.database, worker.status in PRESENT
        _attach_work(request, alias, [worker], MAX_TASKS_ON_PAGE)
        last_hour = worker_data.last_hour_series(alias, worker.pk)
        commands = worker_data.recent_commands(alias, worker.pk)
        pending_verbs = {command.verb for command in commands if command.answered_at is None}
        replies = (command for command in commands if command.verb == Command.Verb.STACKS and command.answered_at)
        reply = next(replies, None) if self.offers(request, "stacks") else None
        available_commands = {
            Command.Verb.DRAIN: worker.status in (Status.ALIVE, Status.LATE),
            Command.Verb.STACKS: is_present,
        }
        return {
            "title": worker.name,
            "database": worker.database,
            "badge": worker_badge(worker),
            "is_in_trouble": worker.status in (Status.LATE, Status.LOST) or fleet.is_unhealthy(worker),
            "status_sentences": [*describe_status(worker, self.admin_site.name, last_hour)],
            "buttons": [
                (LABELS[verb], self.object_url(worker.pk, verb.lower()), verb in pending_verbs)
                for verb, is_applicable in available_commands.items()
                if is_applicable and self.offers(request, verb.lower())
            ],
            "facts": [*detail_rows(worker)],
            "runs": self._running_task_items(worker),
            "all_runs": self._running_tasks_url(worker) if worker.running[MAX_TASKS_ON_PAGE - 1 :] else "",
            # Only the throughput chart is shown, because the statistics for a single worker include no durations.
            "charts": graphs.last_hour_charts(last_hour, worker.now)[:1],
            "hatch": HATCH,
            "now": worker.now,
            "commands": [*_command_rows(commands, worker, is_present=is_present)],
            "stacks": worker_data.stacks(alias, reply) if reply else [],
            "stacks_at": relative_time_html(reply.answered_at, worker.now) if reply else "",
            "entries": audit.log_rows(Worker, str(worker.pk), worker.now),
        }


LABELS = {action.verb: action.label for action in (Drain, ShowStacks)}


def _command_rows(commands: Iterable[Command], worker: Any, *, is_present: bool) -> Iterator[tuple[Any, Any, Any]]:
    for command in commands:
        if command.answered_at is not None:
            status: SafeString | str = format_html(
                _("responded {}"), relative_time_html(command.answered_at, worker.now)
            )
        else:
            status = _("no response yet") if is_present else _("no response, because the worker is no longer running")
        yield LABELS[Command.Verb(command.verb)], relative_time_html(command.created_at, worker.now), status


replace_stand_in(Worker, WorkerAdmin)
