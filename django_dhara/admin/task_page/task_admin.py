"""`TaskAdmin` and the detail page of a task. The base classes of `TaskAdmin` provide the other task pages."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any, ClassVar, NamedTuple

from django.db.models import QuerySet
from django.http import HttpRequest
from django.utils.translation import gettext_lazy

from django_dhara.admin.calls import describe_path, show_handlers
from django_dhara.admin.dead_letters.pages import DeadLettersAdmin
from django_dhara.admin.flow_page import changes as flow_changes
from django_dhara.admin.flow_page.views import FlowAdmin
from django_dhara.admin.model_actions.page import ProgressAdmin
from django_dhara.admin.objects import load_objects
from django_dhara.admin.readonly import DetailAdmin, ReadOnlyAdmin
from django_dhara.admin.registration import replace_stand_in
from django_dhara.admin.run_pages.correcting import Correct, correct_url
from django_dhara.admin.run_pages.views import RunAdmin, RunAgain, RunTask
from django_dhara.admin.task_list.actions import ChangeOne, change_in_list
from django_dhara.admin.task_list.change_list import TaskChangeList
from django_dhara.admin.task_list.operations import (
    BUTTONS,
    CANCEL,
    CONTINUE,
    COPY,
    DELETE,
    RETRY,
    RETRY_FROM,
    RUN_NOW,
    SKIP_SLEEP,
    VERBS,
    TaskAction,
    applicability,
)
from django_dhara.admin.task_page import fields, step_list, task_data
from django_dhara.admin.task_page.sending import SendMessage
from django_dhara.admin.task_page.views import ShowStack, TaskPageAdmin
from django_dhara.models import Task
from django_dhara.operate.handlers import failure_handlers
from django_dhara.operate.jobs import preview_cancel, read_ended_job
from django_dhara.states import REVIVABLE, State, StepKind


class TaskAdmin(TaskPageAdmin, RunAdmin, FlowAdmin, ProgressAdmin, DeadLettersAdmin, DetailAdmin):
    # This column exists only to satisfy Django's system checks. The template renders `cl.rows` instead.
    list_display = ("function",)
    changelist_class = TaskChangeList
    list_filter = ()
    ordering = ("-id",)
    actions = None
    search_help_text = gettext_lazy("Search for a value such as 26, or for terms such as order_id=26 state:dead")
    change_list_template = "admin/dhara/task/list.html"
    change_form_template = "admin/dhara/task/page.html"
    escaped_fields = ("function", "queue", "backend")
    bypassed = (*ReadOnlyAdmin.bypassed, "actions", "list_display", "list_filter", "list_per_page")
    history_view = ReadOnlyAdmin.history_view
    routed_actions: ClassVar = {
        **{name: partial(ChangeOne, verb=verb) for name, verb in BUTTONS.items()},
        **{f"flow_{verb.name}": partial(flow_changes.ChangeFlow, verb=verb) for verb in flow_changes.VERBS},
        "run": RunTask,
        "edit": RunAgain,
        "correct": Correct,
        "send": SendMessage,
        "stack": ShowStack,
    }
    # Only a group of dead letters offers to continue with the new code.
    list_actions: ClassVar = {verb.name: partial(change_in_list, verb=verb) for verb in (*VERBS.values(), CONTINUE)}
    missing = gettext_lazy("Task %s does not exist. It may have been deleted.")

    class Media:
        css: ClassVar = {"all": ("dhara/task.css", "dhara/log.css")}
        js = ("dhara/task.js",)

    def get_queryset(self, request: HttpRequest) -> QuerySet[Any]:
        return super().get_queryset(request).defer(*task_data.LARGE_COLUMNS)

    # The detail page of a task

    def detail_context(self, request: HttpRequest, task: Any) -> dict[str, Any]:
        full_task = task_data.reload(task, task_data.with_documents(Task.objects.all()))
        may_see_logs = self.may_see_logs(request)
        data = task_data.load_page_data(full_task, self.admin_site.name, may_see_logs=may_see_logs)
        handlers = failure_handlers(task.database, [task.pk] if full_task.state in REVIVABLE else [])
        references = data.calls[task.pk].objects
        objects = load_objects(request, self.admin_site, references)
        return {
            "title": str(data.calls[task.pk]),
            "handlers": show_handlers(task.database, handlers),
            "objects": [
                (describe_path(full_task.function, each), objects[each]) for each in references if each in objects
            ],
            "original": task,
            "database": task.database,
            "awaits_message": data.wait and data.wait.record.kind == StepKind.MESSAGE,
            "flow": self.object_url(task.pk, "flow"),
            "history": self.object_url(task.pk, "history"),
            **self._actions_context(request, data),
            **fields.page_context(data),
            **step_list.steps_context(data, request.GET.get(step_list.PARAMETER, ""), may_see_logs=may_see_logs),
            **self.live_context(request, full_task),
            **self.log_context(request, full_task),
        }

    def _actions_context(self, request: HttpRequest, data: task_data.TaskData) -> dict[str, Any]:
        """Return the buttons and links with which this user can change the task."""
        task = data.task
        may_send = data.step_count and task.state != State.COMPLETED and self.offers(request, "send")
        has_parts, is_canceled_job = read_ended_job(task.database, task.pk) if data.is_linked else (False, False)
        has_parts = has_parts and bool(preview_cancel(task.database, [task.pk]))
        buttons = [*self._buttons(request, data, {CANCEL.name: has_parts, RETRY.name: is_canceled_job})]
        retry = next((button for button in buttons if button.verb is RETRY), None)
        has_changed = retry and task_data.has_changed_steps(task.database, task)
        return {
            "is_canceled_job": is_canceled_job,
            "go_on": retry and has_changed and Button(CONTINUE, self.object_url(task.pk, CONTINUE.name), retry.look),
            "retry": retry,
            "correct": "" if task.is_unneeded else correct_url(self, request, task),
            "copy": next((button for button in buttons if button.verb is COPY), None),
            "edit": "" if task.is_unneeded else self.edit_url(request, task),
            "can_retry": task.state in REVIVABLE,
            "buttons": [button for button in buttons if not button.verb.is_retry],
            "send": self.object_url(task.pk, "send") if may_send else "",
            "step_actions": [verb for verb in (RETRY_FROM, SKIP_SLEEP) if self.offers(request, verb.name)],
        }

    def _buttons(self, request: HttpRequest, data: task_data.TaskData, for_parts: dict[str, bool]) -> Iterator[Button]:
        """Yield a button for each action that the user may apply to this task. The most common actions come first."""
        for verb, is_applicable in applicability(data.task):
            if (is_applicable or for_parts.get(verb.name)) and self.offers(request, verb.name):
                # A waiting task needs no help, so none of its buttons stands out.
                is_plain = data.wait or (verb is RETRY and data.task.is_resolved)
                look = "" if is_plain else _BUTTON_CLASSES.get(verb.name, "")
                yield Button(verb, self.object_url(data.task.pk, verb.name), look)


class Button(NamedTuple):
    """An action button on a task's detail page. `address` is the URL that it posts to."""

    verb: TaskAction
    address: str
    #: The button's CSS classes.
    look: str


_BUTTON_CLASSES = {RETRY.name: "default", RUN_NOW.name: "default", DELETE.name: "dhara-grave"}


replace_stand_in(Task, TaskAdmin)
