"""The page that shows a task's flow."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any
from uuid import UUID

from django.forms.widgets import Media, Script
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from django_dhara.admin import databases, links
from django_dhara.admin.calls import ShownCall, load_call, load_calls
from django_dhara.admin.flow_page import boxes, changes, steps
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.text import error_name, format_name
from django_dhara.models import Task
from django_dhara.search import flow
from django_dhara.states import FINAL, REVIVABLE, State

#: The maximum number of dead tasks to list. Each listed task has a Retry button.
MAX_DEAD_LISTED = 10
#: The page's refresh intervals, in seconds. The longer one is used for flows that are large or have ended.
REFRESH_SECONDS, SLOW_REFRESH_SECONDS = 5, 30

_MEDIA = Media(
    css={"all": ("dhara/flow.css",)},
    js=[Script(f"dhara/{name}.js", defer=True) for name in ("morph", "overview", "lists")],
)


class FlowAdmin(ReadOnlyAdmin):
    """The flow page. A flow's URL is nested under the URL of a task, which can be any task in the flow."""

    def flow_view(self, request: HttpRequest, task_id: UUID) -> HttpResponse:
        self.check_read_access(request)
        task = self.get_object(request, str(task_id))
        if task is None:
            return self.redirect_with_warning(request, self.missing_message(task_id))
        if not flow.is_linked(task.database, task.pk):
            return self.redirect_with_warning(request, str(changes.NO_FLOW), self.object_url(task.pk))
        try:
            return self._flow_page(request, task)
        except databases.TooSlow:
            return self.redirect_with_warning(request, str(changes.TOO_LARGE), self.object_url(task.pk))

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
        verbs = [verb for verb in changes.VERBS if is_applicable[verb.change] or graph.is_partial]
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
                if self.may(request, verb.permission)
            ],
            "dead": dead_rows,
            "has_more_dead": counts[State.DEAD] > len(dead_rows),
            "may_retry": self.offers(request, "retry"),
            "here": request.path,
        }
        return self.render_page(request, "admin/dhara/task/flow.html", context)


def _flow_title(alias: str, graph: flow.Graph) -> str:
    """Name a flow after the oldest task that it starts with, so that the title is the same from each of its tasks."""
    later = {edge.upstream if edge.is_part else edge.owner for edge in graph.edges}
    members = (member for member in graph.members.values() if member.function)
    first = min(members, key=lambda member: (member.id in later, member.id), default=None)
    calls = load_calls(alias, [first.id] if first else [])
    return next((_("Flow of %s") % str(call) for call in calls.values()), _("Flow"))


def _dead_task_rows(alias: str, graph: flow.Graph) -> Iterator[tuple[UUID, str, str]]:
    """Return the id, call and error class of up to `MAX_DEAD_LISTED` dead tasks in the flow."""
    ids = sorted(member.id for member in graph.members.values() if member.state == State.DEAD)[:MAX_DEAD_LISTED]
    rows = Task.objects.using(alias).filter(id__in=ids).order_by("id").values_list("id", "function", "error_class")
    calls = load_calls(alias, ids)
    return (
        (id_, calls.get(id_, ShownCall(function)).html, format_name(error_name(error or "")))
        for id_, function, error in rows
    )
