"""`TaskAdmin`: tasks in Django's admin. The page of a task is here; the base classes have the other pages."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, ClassVar, NamedTuple

from django.contrib import admin
from django.core.exceptions import PermissionDenied
from django.http import Http404, HttpRequest, HttpResponse
from django.urls import reverse

from django_dhara.admin import entries
from django_dhara.admin.dead_letters.pages import DeadLettersAdmin
from django_dhara.admin.flow_page.views import FlowAdmin
from django_dhara.admin.task_list.change_list import TaskListAdmin
from django_dhara.admin.task_list.operations import (
    CANCEL,
    CHANGE_PRIORITY,
    CHANGE_QUEUE,
    COPY,
    DELETE,
    RETRY,
    RUN_NOW,
    SNOOZE,
    TaskAction,
)
from django_dhara.admin.task_page import fields, task_data
from django_dhara.admin.task_page.views import TaskPageAdmin
from django_dhara.admin.text import missing_task_message, visible
from django_dhara.models import Task
from django_dhara.states import FINAL, QUEUED, REVIVABLE, State


@admin.register(Task)
class TaskAdmin(TaskPageAdmin, FlowAdmin, DeadLettersAdmin, TaskListAdmin):
    change_form_template = "admin/dhara/task/page.html"
    escaped_fields = ("function", "queue", "backend")

    class Media:
        css: ClassVar = {"all": ("dhara/task.css",)}
        js = ("dhara/morph.js", "dhara/task.js")

    def __init__(self, model: Any, admin_site: Any) -> None:
        super().__init__(model, admin_site)
        entries.register_entries(admin_site)

    # The page of one task

    def changeform_view(
        self, request: HttpRequest, object_id: str | None = None, form_url: str = "", extra_context: Any = None
    ) -> HttpResponse:
        """Show a task. POST requests are refused."""
        if object_id is None or request.method not in ("GET", "HEAD") or not self.has_view_permission(request):
            raise PermissionDenied
        task = self.get_object(request, object_id)
        if task is None:
            return self.gone(request, missing_task_message(object_id))
        return self._render_task_page(request, task, extra_context)

    def _render_task_page(self, request: HttpRequest, task: Any, extra_context: Any) -> HttpResponse:
        full = task_data.first_task(task_data.with_documents(Task.objects.using(task.database)).filter(pk=task.pk))
        if full is None:
            raise Http404
        full.database = task.database
        context = {
            "title": visible(full.function),
            "original": task,
            "change": True,
            "has_view_permission": True,
            "buttons": [*self._buttons(request, full)],
            "flow": self._reverse("flow", task.pk),
            "history": self._reverse("history", task.pk),
            **fields.page_context(task_data.load_page_data(task.database, full, self.admin_site.name)),
            **self.live_context(request, full),
            **(extra_context or {}),
        }
        return self.render_page(request, self.change_form_template, context)

    def _buttons(self, request: HttpRequest, task: Any) -> Iterator[Button]:
        """Yield the buttons that the user may press and that would have an effect, most likely first."""
        for verb, is_useful in _action_applicability(task):
            if is_useful and self.may(request, verb):
                yield Button(verb, self._reverse(verb.name, task.pk), _BUTTON_CLASSES.get(verb.name, "dhara-second"))

    def _reverse(self, view: str, *arguments: Any) -> str:
        return reverse(f"admin:dhara_task_{view}", args=arguments, current_app=self.admin_site.name)


class Button(NamedTuple):
    """A button on the page of a task."""

    verb: TaskAction
    address: str
    #: Its CSS class.
    look: str


_BUTTON_CLASSES = {
    RETRY.name: "default",
    RUN_NOW.name: "default",
    CANCEL.name: "",
    DELETE.name: "dhara-second dhara-grave",
}


def _action_applicability(task: Any) -> Iterator[tuple[TaskAction, bool]]:
    """All verbs, and whether each applies to the task in its current state."""
    waits, runs, has_failed = task.state in QUEUED, task.state == State.RUNNING, task.state in REVIVABLE
    yield RETRY, has_failed
    yield RUN_NOW, waits and task.run_at > task.now
    yield CANCEL, waits or (runs and not task.cancel_requested_at)
    yield COPY, has_failed
    yield SNOOZE, waits
    yield CHANGE_PRIORITY, waits
    yield CHANGE_QUEUE, waits
    yield DELETE, task.state in FINAL
