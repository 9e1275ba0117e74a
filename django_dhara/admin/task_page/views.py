"""The views that support a task's detail page: JSON downloads, refreshes of its status and log, and stack requests."""

from __future__ import annotations

from typing import Any
from uuid import UUID

from django.core.exceptions import PermissionDenied
from django.db.models.functions import Now
from django.http import Http404, HttpRequest, HttpResponse
from django.template.response import TemplateResponse
from django.utils.translation import gettext as _

from django_dhara.access.gate import disable_caching
from django_dhara.admin import audit
from django_dhara.admin.actions.action import Result
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.task_list.actions import ActionOnTask
from django_dhara.admin.task_page import fields, live, run_logs, task_data
from django_dhara.models import Task
from django_dhara.states import State

#: The name of the query parameter that selects which stack request to show, by id.
STACK_PARAMETER = "stack"


class ShowStack(ActionOnTask):
    """Requests the stack of a running task from its worker, and leads to the page that shows the response."""

    permission = "view_stacks"

    def perform(self) -> Result:
        if (command := live.request_stack(self.database, self.task)) is None:
            return Result(_("The task is no longer running."))
        entries = [audit.entry_for(self.task, "Asked for its stack.")]
        url = f"{self.back}?{STACK_PARAMETER}={command}#dhara-stack"
        return Result(_("The worker was asked for the stack."), entries, url=url)


class TaskPageAdmin(ReadOnlyAdmin):
    """Provides the download, refresh, log and stack views for a task's detail page."""

    def live_context(self, request: HttpRequest, task: Any) -> dict[str, Any]:
        """Return the context for the sections that refresh automatically: the status and the stack."""
        command_id = request.GET.get(STACK_PARAMETER, "")
        stack = None
        if command_id.isdecimal() and len(command_id) < 19 and self.offers(request, "stack"):
            stack = live.get_stack(task.database, task.pk, int(command_id), task.function)
        return {
            "is_running": task.state == State.RUNNING,
            "may_see_stacks": self.offers(request, "stack"),
            "stack": stack,
            "mark": live.reload_marker(task),
            "progress_seconds": live.refresh_interval(task),
            "stack_seconds": live.STACK_SECONDS,
        }

    def log_context(self, request: HttpRequest, task: Any) -> dict[str, Any]:
        if not self.may_see_logs(request):
            return {}
        return {"run_log": run_logs.build_section(task, request.GET.get(run_logs.PARAMETER, ""))}

    def document_view(self, request: HttpRequest, task_id: UUID, document: str) -> HttpResponse:
        """Serve the full value of a JSON column as a file download."""
        task = self._get_viewable_task(request, task_id)
        if document not in task_data.DOCUMENTS:
            raise Http404
        text = task_data.load_document_text(task.database, task, document, may_see_logs=self.may_see_logs(request))
        if text is None:
            raise Http404
        response = HttpResponse(text, content_type="text/plain; charset=utf-8")
        response["Content-Disposition"] = f'attachment; filename="{document}-{task_id}.json"'
        response["X-Content-Type-Options"] = "nosniff"
        return disable_caching(response)

    def live_view(self, request: HttpRequest, task_id: UUID) -> HttpResponse:
        """Render only the status section of a task's page. The page polls this view until the task has finished."""
        task = task_data.reload(self._get_viewable_task(request, task_id), live.with_progress(Task.objects.all()))
        data = task_data.load_refresh_data(task, self.admin_site.name)
        context = {**fields.status_context(data), **self.live_context(request, task)}
        return self._render_fragment(request, "live", task, context)

    def log_view(self, request: HttpRequest, task_id: UUID) -> HttpResponse:
        """Render only the "Log" section. The page polls this view until the task has finished."""
        if not self.may_see_logs(request):
            raise PermissionDenied
        task = task_data.reload(self._get_viewable_task(request, task_id), Task.objects.annotate(now=Now()))
        return self._render_fragment(request, "log", task, self.log_context(request, task))

    def answer_view(self, request: HttpRequest, task_id: UUID, command: int) -> HttpResponse:
        """Render the stack that the worker sent, or a notice that the worker has not responded yet."""
        if not self.offers(request, "stack"):
            raise PermissionDenied
        task = self._get_viewable_task(request, task_id)
        stack = live.get_stack(task.database, task.pk, command, task.function)
        if stack is None:
            raise Http404
        return self._render_fragment(request, "stack", task, {"stack": stack, "stack_seconds": live.STACK_SECONDS})

    def _get_viewable_task(self, request: HttpRequest, task_id: UUID) -> Any:
        """Return the task. Raise `PermissionDenied` if the user may not view it, or `Http404` if it does not exist."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        task = self.get_object(request, str(task_id))
        if task is None:
            raise Http404
        return task

    def _render_fragment(self, request: HttpRequest, name: str, task: Any, context: dict[str, Any]) -> HttpResponse:
        request.current_app = self.admin_site.name
        response = TemplateResponse(request, f"admin/dhara/task/{name}.html", {"original": task, **context})
        return disable_caching(response)
