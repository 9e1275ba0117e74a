"""The pages that run a task by hand, and that run an existing task again with other arguments."""

from __future__ import annotations

from collections.abc import Iterator
from functools import cached_property
from typing import Any
from urllib.parse import urlencode
from uuid import UUID

from django.contrib.admin.models import ADDITION
from django.db.models import TextField, Value
from django.db.models.functions import Cast, Coalesce
from django.http import HttpRequest, HttpResponse
from django.utils.translation import gettext as _

from django_dhara.access.chosen_rows import Chooser
from django_dhara.access.starts import may_start
from django_dhara.access.stored_call import StoredCall
from django_dhara.admin import audit, databases
from django_dhara.admin.actions.action import Refusal, Result, list_errors
from django_dhara.admin.actions.submissions import any_database
from django_dhara.admin.calls import ShownCall, show_handlers
from django_dhara.admin.queue_pages.queue_data import database_for_backend
from django_dhara.admin.readonly import TIMEOUT_SECONDS, ReadOnlyAdmin
from django_dhara.admin.run_pages.arguments_form import ArgumentsForm
from django_dhara.admin.run_pages.functions import describe, find_offered_task, offered_tasks
from django_dhara.admin.run_pages.options_form import RunOptionsForm
from django_dhara.admin.task_list.actions import ActionOnTask
from django_dhara.admin.task_list.consequences import (
    UnexpectedRepeat,
    describe_copying,
    refuse_repeats,
    repeat_warnings,
)
from django_dhara.admin.text import format_name, visible
from django_dhara.encoding import stored_options
from django_dhara.errors import DharaError, PayloadError
from django_dhara.lifecycle.resolve import BY_HAND
from django_dhara.models import Task as Row
from django_dhara.operate.handlers import failure_handlers
from django_dhara.schedules.slots import as_metadata, parse_slot
from django_dhara.search import flow
from django_dhara.states import FINAL, REVIVABLE, State
from django_dhara.tasks import Call, hooks, parameters, registry, routing
from django_dhara.tasks.backends import backend_of
from django_dhara.tasks.calls import enqueue_many


class RunAdmin(ReadOnlyAdmin):
    """Decides who may run which tasks by hand."""

    def may_run(self, request: HttpRequest, task: Any = None) -> bool:
        """Return whether the user may run this task by hand or, if `task` is None, any task at all.

        Override this method to give different users different functions. It also applies to their schedules.
        """
        return self.may(request, "enqueue_task")

    def edit_url(self, request: HttpRequest, row: Any) -> str:
        """Return the URL of "Edit and run again" for a finished task, or "" if that is not available to the user."""
        task = find_offered_task(row.function) if row.state in FINAL and self.may_run(request, None) else None
        return self.object_url(row.pk, "edit") if task and may_start(request, task, self.admin_site) else ""

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        return super().changelist_view(request, {"may_run": self.may_run(request, None), **(extra_context or {})})


class RunTask(ActionOnTask):
    """Shows the list of functions, or the form for the function that the URL names."""

    template, has_page, is_kept_for_back = "admin/dhara/task/run.html", True, True
    #: The task that is run again, and its arguments.
    original: Any = None
    stored: StoredCall | None = None

    def is_allowed(self) -> bool:
        return bool(self.model_admin.may_run(self.request, None))

    def respond(self) -> HttpResponse:
        if self.object_id or "function" in self.request.GET or not self.is_allowed():
            return super().respond()
        request, query = self.request, self.request.GET.get("q", "")
        rows = [_function_row(task) for task in offered_tasks().values() if self._may_start(task)]
        context = {
            "title": _("Run a task"),
            "trail": self.model_admin.breadcrumbs(),
            "query": query,
            "has_functions": bool(rows),
            "functions": [row for row in rows if all(word in row["text"] for word in query.casefold().split())],
            "import_error": visible(registry.import_error()),
        }
        response: HttpResponse = self.model_admin.render_page(request, "admin/dhara/task/functions.html", context)
        return response

    def _may_start(self, task: Any) -> bool:
        return task is not None and may_start(self.request, task, self.model_admin.admin_site)

    @cached_property
    def function(self) -> Any:
        if not self._may_start(task := find_offered_task(self.request.GET["function"])):
            raise Refusal(_not_offered_message(self.request.GET["function"]))
        return task

    @cached_property
    def database(self) -> str:
        """A sharded function has no database until its arguments are known."""
        return database_for_backend(self.function.backend) or any_database(databases.database_aliases())

    @property
    def back(self) -> str:
        return super().back if self.object_id else self.request.path

    @cached_property
    def arguments(self) -> ArgumentsForm:
        return ArgumentsForm(self.function, self.data, self.stored, Chooser(self.request, self.model_admin.admin_site))

    @cached_property
    def form(self) -> Any:
        return RunOptionsForm(self.function, self.data, self.original)

    def is_ready(self) -> bool:
        return True

    def context(self) -> dict[str, Any]:
        return {
            "title": _("Run %s") % ShownCall(self.function.module_path).name,
            "trail": self.model_admin.breadcrumbs((_("Run a task"), self.back)),
            "function": format_name(self.function.module_path),
            "arguments": self.arguments,
            "summary": list_errors(self.arguments, self.form),
        }

    def perform(self) -> Result | None:
        configured = self.form.build_task()
        call = self.arguments.bind(configured or self.function)
        try:
            return self._enqueue(call) if call and configured else None
        except databases.TooSlow:
            self.arguments.add_error(None, _("The database is busy. Try again."))
        except DharaError as error:
            self.arguments.reject(error)
        return None

    def _enqueue(self, call: Call) -> Result:
        if self.original:
            routing.check_same_shard(self.stored.to_call() if self.stored else Call(self.function), call)
        with databases.time_limit(backend_of(call.task).settings.database, TIMEOUT_SECONDS):
            [result] = enqueue_many([call])
            url = self.model_admin.object_url(result.id)
            row = Row(id=result.id, function=call.task.module_path)
            if result.duplicate and getattr(getattr(call.task, "unique", None), "replace", False):
                message = _(
                    "No task was added, because the function is unique. This equal task takes the new arguments, "
                    "unless it has started."
                )
                return Result(message, [audit.entry_for(row, "Replaced by hand.")], is_complete=False, url=url)
            if result.duplicate:
                return Result(
                    _("No task was added, because the function is unique and already has an equal task."), url=url
                )
            entries = self.record(row)
        return Result(_("The task was enqueued."), entries, url=url)

    def record(self, task: Row) -> list[audit.Entry]:
        """Return the log entries. They leave out the values, because that log is neither redacted nor pruned."""
        return [audit.entry_for(task, "Started by hand.", ADDITION)]


class ActionOnOriginal(RunTask):
    """A form that begins with the function and the arguments of an existing task."""

    is_kept_for_back = False
    #: Whether an argument that is another task's result stays one.
    keeps_results = False

    @cached_property
    def database(self) -> str:
        return str(self.task.database)

    @cached_property
    def original(self) -> Any:
        rows = Row.objects.using(self.database).defer("payload", "result", "progress", "checkpoint")
        row: Any = rows.annotate(payload_text=Cast("payload", TextField())).filter(pk=self.task.pk).first()
        if row is None:
            raise self.missing()
        row.database = self.database
        return row

    @cached_property
    def function(self) -> Any:
        task = find_offered_task(self.original.function)
        if not self._may_start(task) or database_for_backend(self.original.backend) != self.database:
            raise Refusal(_not_offered_message(self.original.function))
        return task

    @cached_property
    def stored(self) -> StoredCall | None:  # type: ignore[override]
        """The original's arguments, or None if they have been erased or are invalid."""
        row, keeps = self.original, self.keeps_results
        try:
            call = StoredCall(self.function, row.function, row.payload_text, keeps_results=keeps, metadata=row.metadata)
        except PayloadError:
            return None
        return None if stored_options.retention(row.metadata).erased else call

    def context(self) -> dict[str, Any]:
        row = self.original
        warnings = repeat_warnings(self.database, [row.pk] * (row.state in REVIVABLE))
        return super().context() | {
            "trail": self.trail,
            "database": self.database,
            **warnings,
            "is_unwarned": row.state in REVIVABLE and not any(warnings.values()),
            "handlers": show_handlers(self.database, failure_handlers(self.database, [row.pk])),
        }


class RunAgain(ActionOnOriginal):
    """Adds a new task with the arguments of an existing one."""

    def respond(self) -> HttpResponse:
        with hooks.replaying(dict.fromkeys(hooks.TENANT_HOOKS)):  # the tenant and the locale are the original's
            return super().respond()

    def context(self) -> dict[str, Any]:
        row = self.original
        return super().context() | {
            "title": _("Edit and run again"),
            "notices": [*_describe_original(row, self.stored)],
            "copying": [*describe_copying(self.database, [row.pk])],
            "correct": row.state in REVIVABLE and self.model_admin.object_url(row.pk, "correct"),
            "is_edit": True,
        }

    def record(self, task: Row) -> list[audit.Entry]:
        original = self.original
        key = Coalesce("idempotency_key", Value(f"{BY_HAND}{task.pk}"))  # the key identifies the task as a copy
        copy = Row.objects.using(self.database).filter(pk=task.pk)
        copy.update(parent_id=original.pk, idempotency_key=key)
        if slot := parse_slot(original.metadata):  # the copy does the work of the same period
            copy.update(metadata=(copy.values_list("metadata", flat=True).get() or {}) | as_metadata(slot))
        if "unwarned" in self.request.POST:
            refuse_repeats(self.database, [original.pk], [UUID(str(task.pk))])
            if not Row.objects.using(self.database).filter(pk=original.pk, state__in=REVIVABLE).exists():
                raise UnexpectedRepeat
        changes = f"Changed: {', '.join(self.arguments.changed_data) or 'nothing'}."
        return [
            audit.entry_for(task, f"Started by hand from task {original.pk}. {changes}", ADDITION),
            audit.entry_for(original, f"Run again as task {task.pk}. {changes}"),
        ]


def _function_row(task: Any) -> dict[str, Any]:
    name, summary = task.module_path, describe(task).summary
    names = [each.name for each in parameters.parameters_of(task) if each.kind not in parameters.VARIADIC]
    return {
        "call": ShownCall(name),
        "parameters": ", ".join(names),
        "summary": summary,
        "url": f"?{urlencode({'function': name})}",
        "text": f"{name} {summary} {' '.join(names)}".casefold(),
    }


def _not_offered_message(function: str) -> str:
    return _("The function %s cannot be run from the admin. It is not listed under “Run a task”.") % visible(function)


def _describe_original(row: Any, stored: StoredCall | None) -> Iterator[str]:
    """Yield the facts about a task that might keep the user from running it again."""
    if stored is None:
        yield _("The arguments of the original task have been erased or cannot be read. Enter them again.")
    if row.state not in FINAL:
        yield _("The original task has not finished. Cancel it first if only one of the two should run.")
    elif row.state == State.COMPLETED:
        yield _("The original task has completed, so this will do its work a second time.")
    if flow.is_linked(row.database, row.pk):
        yield _(
            "The original task is part of a flow, but the new task is not. Tasks that wait for the original will keep "
            "waiting."
        )
