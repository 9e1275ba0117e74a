"""The page that shows a task's flow, and the views that handle its buttons."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib import messages
from django.contrib.admin.models import CHANGE, DELETION, LogEntry
from django.core.exceptions import PermissionDenied
from django.forms.widgets import Media, Script
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.admin import databases, links
from django_dhara.admin.calls import ShownCall, load_call, load_calls, show_handlers
from django_dhara.admin.flow_page import boxes, steps
from django_dhara.admin.queue_pages.queue_data import database_for_backend
from django_dhara.admin.task_list.actions import TaskActionsAdmin, parse_requested_change
from django_dhara.admin.task_list.operations import CANCEL, DELETE, RETRY, RequestedChange, TaskAction, format_summary
from django_dhara.admin.text import error_name, format_name, missing_task_message, unknown_backend_message, visible
from django_dhara.compat import TaskResultDoesNotExist
from django_dhara.flows import Flow
from django_dhara.flows.operations import revivable_in_flow
from django_dhara.models import Task
from django_dhara.operate.handlers import failure_handlers
from django_dhara.search import flow
from django_dhara.states import FINAL, QUEUED, REVIVABLE, State

#: The maximum number of dead tasks to list. Each listed task has a Retry button.
MAX_DEAD_LISTED = 10
#: The timeout for statements that count or change all tasks of a flow.
TIMEOUT_SECONDS = 10.0
#: The page's refresh intervals, in seconds. The longer one is used for flows that are large or have ended.
REFRESH_SECONDS, SLOW_REFRESH_SECONDS = 5, 30

_MEDIA = Media(
    css={"all": ("dhara/flow.css",)},
    js=(Script("dhara/morph.js", defer=True), Script("dhara/overview.js", defer=True)),
)
_TOO_LARGE = gettext_lazy(
    "This flow is too large for the admin, so nothing was changed. Use the Flow class in a Django shell instead."
)


class Action(NamedTuple):
    """An action on a whole flow."""

    verb: TaskAction
    perform: Callable[[Flow], int]
    #: The question on the confirmation page.
    question: Any
    #: The message for the admin log.
    logged: str


ACTIONS = (
    Action(
        RETRY._replace(label_of_one=gettext_lazy("Retry flow…")),
        Flow.revive,
        gettext_lazy("Retry all dead and canceled tasks in this flow?"),
        "Retried its flow",
    ),
    Action(
        CANCEL._replace(label_of_one=gettext_lazy("Cancel flow…")),
        Flow.cancel,
        gettext_lazy("Cancel all tasks in this flow?"),
        "Canceled its flow",
    ),
    Action(
        DELETE._replace(label_of_one=gettext_lazy("Delete flow…")),
        Flow.delete,
        gettext_lazy("Delete all tasks in this flow?"),
        "Deleted its flow",
    ),
)


class FlowAdmin(TaskActionsAdmin):
    """The flow views. A flow's URL is nested under the URL of a task, which can be any task in the flow."""

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view(self.flow_view)
        actions = {action.verb.name: {"action": action} for action in ACTIONS}
        buttons = [path(f"<uuid:task_id>/flow/{key}/", view, actions[key], f"dhara_task_flow_{key}") for key in actions]
        return [path("<uuid:task_id>/flow/", view, name="dhara_task_flow"), *buttons, *super().get_urls()]

    def flow_view(self, request: HttpRequest, task_id: UUID, action: Action | None = None) -> HttpResponse:
        """Show the flow page, or handle a click on one of the page's buttons."""
        if not (self.may(request, action.verb) if action else self.has_view_permission(request)):
            raise PermissionDenied
        task = self.get_object(request, str(task_id))
        if task is None:
            return self.redirect_with_warning(request, missing_task_message(task_id))
        if not flow.is_linked(task.database, task.pk):
            return self.redirect_with_warning(request, _("This task is not part of a flow."), self.object_url(task.pk))
        try:
            return self._handle_flow_button(request, task, action) if action else self._flow_page(request, task)
        except databases.TooSlow:
            return self.redirect_with_warning(request, str(_TOO_LARGE), self.object_url(task.pk))
        except TaskResultDoesNotExist:
            return self.redirect_with_warning(request, missing_task_message(task_id))

    def _flow_page(self, request: HttpRequest, task: Any) -> HttpResponse:
        site = self.admin_site.name
        graph = steps.with_job_states(task.database, flow.read_graph(task.database, task.pk))
        counts = steps.count_by_state(graph.members.values())
        has_ended = counts.keys() <= {*FINAL, ""}
        is_applicable = {
            "revive": any(each.state in REVIVABLE and not each.is_unneeded for each in graph.members.values()),
            "cancel": not has_ended,
            "delete": has_ended,
        }
        verbs = [action.verb for action in ACTIONS if is_applicable[action.verb.change] or graph.is_partial]
        dead_rows = [*_dead_task_rows(task.database, graph)]
        context = {
            **boxes.diagram_context(graph, str(task.pk), site, task.database),
            "title": _flow_title(task.database, graph),
            "media": _MEDIA,
            "database": task.database,
            "trail": self.breadcrumbs((str(load_call(task)), self.object_url(task.pk))),
            "now": databases.now(task.database),
            "refresh": SLOW_REFRESH_SECONDS if has_ended or counts.total() >= flow.MAX_READ else REFRESH_SECONDS,
            "states": boxes.state_badges(
                steps.count_by_shown_state(graph.members.values()), is_partial=graph.is_partial
            ),
            "buttons": [
                (verb, links.admin_url(site, f"task_flow_{verb.name}", task.pk))
                for verb in verbs
                if self.may(request, verb)
            ],
            "dead": dead_rows,
            "has_more_dead": counts[State.DEAD] > len(dead_rows),
            "may_retry": self.may(request, RETRY),
            "here": request.path,
        }
        return self.render_page(request, "admin/dhara/task/flow.html", context)

    def _handle_flow_button(self, request: HttpRequest, task: Any, action: Action) -> HttpResponse:
        page = links.admin_url(self.admin_site.name, "task_flow", task.pk)
        if request.method != "POST":
            return self.handle_non_post(request, page)
        if database_for_backend(task.backend) != task.database:
            text = unknown_backend_message().format(task.backend)
            return self.redirect_with_warning(request, text, self.object_url(task.pk))
        requested_change, errors = parse_requested_change(request, action.verb)
        if requested_change is None:
            with databases.time_limit(task.database, TIMEOUT_SECONDS, jit="off"):
                states = boxes.state_badges(_count_whole_flow(task))
                retried_ids = revivable_in_flow(task.database, task.pk) if action.verb.is_retry else []
            context = {
                "title": action.question,
                "states": states,
                "handlers": show_handlers(task.database, failure_handlers(task.database, retried_ids)),
                "back": page,
                "trail": self.breadcrumbs((_("Flow"), page)),
            }
            return self._render_confirmation(request, action.verb, context, errors)
        try:
            count = _apply_flow_action(action, requested_change, task)
        except ValueError:
            stopping = _("Nothing was retried, because canceled tasks of this flow are still running. Try again later.")
            text = stopping if action.verb.is_retry else _not_deleted_message(task)
            return self.redirect_with_warning(request, text, self.object_url(task.pk))
        summary = format_summary(action.verb, {next(iter(action.verb.answers)): count})
        url = self.changelist_url if action.verb.change == "delete" else page
        return self.redirect_with_message(request, summary, messages.SUCCESS, url)


def _count_whole_flow(task: Any) -> Counter[str]:
    """Count all tasks of a flow. Those that are queued are told apart, unless the flow is too large for that."""
    counts = Counter[str](Flow(task.pk, backend=task.backend).counts())
    if queued := sum(counts[state] for state in QUEUED):
        members = flow.read_graph(task.database, task.pk).members.values()
        shown = steps.count_by_shown_state(each for each in members if each.state in QUEUED)
        if shown.total() == queued:
            del counts[State.PENDING], counts[State.HELD]
            counts += shown
    return counts


def _flow_title(alias: str, graph: flow.Graph) -> str:
    """Name a flow after the oldest task that it starts with, so that the title is the same from each of its tasks."""
    later = {edge.upstream if edge.is_part else edge.owner for edge in graph.edges}
    members = (member for member in graph.members.values() if member.function)
    first = min(members, key=lambda member: (member.id in later, member.id), default=None)
    calls = load_calls(alias, [first.id] if first else [])
    return next((_("Flow of %s") % str(call) for call in calls.values()), _("Flow"))


def _not_deleted_message(task: Any) -> str:
    counts = steps.count_by_state(flow.read_graph(task.database, task.pk).members.values())
    if counts.keys() <= {*FINAL, ""}:
        return _("Nothing was deleted: another task still depends on a task in this flow.")
    return _("Nothing was deleted, because this flow has not finished. Cancel it first.")


def _apply_flow_action(action: Action, requested_change: RequestedChange, task: Any) -> int:
    """Apply an action to a flow, and write a single log entry for `task`."""
    with databases.time_limit(task.database, TIMEOUT_SECONDS, jit="off"):
        if count := action.perform(Flow(task.pk, backend=task.backend)):
            flag = DELETION if action.verb.change == "delete" else CHANGE
            log_message = f"{action.logged} (tasks: {count}). {visible(requested_change.reason)}".strip()
            LogEntry.objects.log_actions(requested_change.user_id, [task], flag, log_message)
    return count


def _dead_task_rows(alias: str, graph: flow.Graph) -> Iterator[tuple[UUID, str, str]]:
    """Return the id, call and error class of up to `MAX_DEAD_LISTED` dead tasks in the flow."""
    ids = sorted(member.id for member in graph.members.values() if member.state == State.DEAD)[:MAX_DEAD_LISTED]
    rows = Task.objects.using(alias).filter(id__in=ids).order_by("id").values_list("id", "function", "error_class")
    calls = load_calls(alias, ids)
    return (
        (id_, calls.get(id_, ShownCall(function)).html, format_name(error_name(error or "")))
        for id_, function, error in rows
    )
