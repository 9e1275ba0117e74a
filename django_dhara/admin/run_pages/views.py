"""The pages that run a task by hand, and that run an existing task again with other arguments."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlencode
from uuid import UUID, uuid4

from django.contrib import messages
from django.contrib.admin.models import ADDITION, CHANGE, LogEntry
from django.core.exceptions import PermissionDenied
from django.db.models import TextField, Value
from django.db.models.functions import Cast, Coalesce
from django.http import HttpRequest, HttpResponse
from django.utils.crypto import salted_hmac
from django.utils.translation import gettext as _
from django.views.decorators.http import require_http_methods

from django_dhara import enqueue_many, hooks
from django_dhara.access.chosen_rows import Chooser
from django_dhara.access.starts import may_start
from django_dhara.access.stored_call import StoredCall
from django_dhara.admin import databases
from django_dhara.admin.calls import ShownCall, load_call, show_handlers
from django_dhara.admin.forms import list_errors
from django_dhara.admin.queue_pages.queue_data import database_for_backend
from django_dhara.admin.readonly import TIMEOUT_SECONDS, ReadOnlyAdmin
from django_dhara.admin.run_pages.arguments_form import ArgumentsForm
from django_dhara.admin.run_pages.functions import describe, find_offered_task, offered_tasks
from django_dhara.admin.run_pages.options_form import RunOptionsForm
from django_dhara.admin.task_list.copies import UnexpectedRepeat, describe_copying, refuse_repeats, repeat_warnings
from django_dhara.admin.text import format_name, missing_task_message, visible
from django_dhara.encoding import stored_options
from django_dhara.encoding.jsonb import compact
from django_dhara.errors import DharaError, PayloadError
from django_dhara.lifecycle.resolve import BY_HAND
from django_dhara.models import Task as Row
from django_dhara.operate.handlers import failure_handlers
from django_dhara.schedules.slots import as_metadata, parse_slot
from django_dhara.search import flow
from django_dhara.states import FINAL, REVIVABLE, State
from django_dhara.tasks import Call, Task, parameters, registry, routing
from django_dhara.tasks.backends import backend_of


class RunAdmin(ReadOnlyAdmin):
    """Provides "Run a task" and "Edit and run again"."""

    def get_urls(self) -> list[Any]:
        form_view = require_http_methods(["GET", "HEAD", "POST"])
        return [
            self.admin_path("run/", form_view(self.run_view), "dhara_task_run"),
            self.admin_path("<uuid:task_id>/edit/", form_view(self.edit_view), "dhara_task_edit"),
            *super().get_urls(),
        ]

    def may_run(self, request: HttpRequest, task: Any = None) -> bool:
        """Return whether the user may run this task by hand or, if `task` is None, any task at all.

        Override this method to give different users different functions. It also applies to their schedules.
        """
        return request.user.has_perm("dhara.enqueue_task") and self.has_view_permission(request)

    def edit_url(self, request: HttpRequest, row: Any) -> str:
        """Return the URL of "Edit and run again" for a finished task, or "" if that is not available to the user."""
        task = find_offered_task(row.function) if row.state in FINAL and self.may_run(request, None) else None
        return self.object_url(row.pk, "edit") if task and may_start(request, task, self.admin_site) else ""

    def changelist_view(self, request: HttpRequest, extra_context: Any = None) -> HttpResponse:
        return super().changelist_view(request, {"may_run": self.may_run(request, None), **(extra_context or {})})

    def run_view(self, request: HttpRequest) -> HttpResponse:
        """Show the list of functions, or the form for the function that the URL names."""
        if not self.may_run(request, None):
            raise PermissionDenied
        if "function" not in request.GET:
            return self._render_functions(request)
        task = find_offered_task(request.GET["function"])
        if task is None or not may_start(request, task, self.admin_site):
            return self.redirect_with_warning(request, _not_offered_message(request.GET["function"]), request.path)
        context = {"title": _("Run %s") % ShownCall(task.module_path).name, "back": request.path}
        return self._handle_run_form(
            request, task, {**context, "trail": self.breadcrumbs((_("Run a task"), request.path))}
        )

    def _render_functions(self, request: HttpRequest) -> HttpResponse:
        query = request.GET.get("q", "")
        rows = [_function_row(task) for task in offered_tasks().values() if may_start(request, task, self.admin_site)]
        context = {
            "title": _("Run a task"),
            "trail": self.breadcrumbs(),
            "query": query,
            "has_functions": bool(rows),
            "functions": [row for row in rows if all(word in row["text"] for word in query.casefold().split())],
            "import_error": visible(registry.import_error()),
        }
        return self.render_page(request, "admin/dhara/task/functions.html", context)

    def edit_view(self, request: HttpRequest, task_id: UUID) -> HttpResponse:
        """Show the form that adds a new task with the arguments of an existing one."""
        return self.with_original(request, task_id, self._handle_edit_form)

    def with_original(self, request: HttpRequest, task_id: UUID, view: Callable[..., HttpResponse]) -> HttpResponse:
        """If the user may run an existing task's function, call `view` with the function, the row and a context."""
        if not self.may_run(request, None):
            raise PermissionDenied
        found = self.get_object(request, str(task_id))
        row: Any = found and _load_with_payload(found)
        if row is None:
            return self.redirect_with_warning(request, missing_task_message(task_id))
        row.database, page, task = found.database, self.object_url(task_id), find_offered_task(row.function)
        if (
            task is None
            or not may_start(request, task, self.admin_site)
            or database_for_backend(row.backend) != row.database
        ):
            return self.redirect_with_warning(request, _not_offered_message(row.function), page)
        warnings = repeat_warnings(row.database, [row.pk] * (row.state in REVIVABLE))
        context = {
            "back": page,
            "trail": self.breadcrumbs((str(load_call(row)), page)),
            "database": row.database,
            **warnings,
            "is_unwarned": row.state in REVIVABLE and not any(warnings.values()),
            "handlers": show_handlers(row.database, failure_handlers(row.database, [row.pk])),
        }
        return view(request, task, row, context)

    def _handle_edit_form(self, request: HttpRequest, task: Any, row: Any, context: dict[str, Any]) -> HttpResponse:
        stored = read_arguments(task, row)
        context |= {
            "title": _("Edit and run again"),
            "notices": [*_describe_original(row, stored)],
            "copying": [*describe_copying(row.database, [row.pk])],
            "correct": row.state in REVIVABLE and self.object_url(row.pk, "correct"),
        }
        with hooks.replaying(dict.fromkeys(hooks.TENANT_HOOKS)):  # the tenant and the locale are the original's
            return self._handle_run_form(request, task, context, row, stored)

    def _handle_run_form(
        self,
        request: HttpRequest,
        task: Any,
        context: dict[str, Any],
        row: Any = None,
        stored: StoredCall | None = None,
    ) -> HttpResponse:
        data = request.POST if request.method == "POST" else None
        arguments = ArgumentsForm(task, data, stored, Chooser(request, self.admin_site))
        options = RunOptionsForm(task, data, row)
        configured = options.build_task()
        call = arguments.bind(_with_submission_key(configured or task, request))
        if call and configured and (response := self._enqueue_by_hand(request, call, arguments, row)):
            return response
        context = {
            **context,
            "function": format_name(task.module_path),
            "arguments": arguments,
            "form": options,
            "summary": list_errors(arguments, options),
            "is_edit": row is not None,
            "hidden": {"submission": request.POST.get("submission") or uuid4().hex},
        }
        return self.render_page(request, "admin/dhara/task/run.html", context)

    def _enqueue_by_hand(
        self, request: HttpRequest, call: Call, form: ArgumentsForm, original: Any
    ) -> HttpResponse | None:
        """Enqueue the call and redirect to its task. If that fails, add an error to the form and return None."""
        alias = backend_of(call.task).settings.database
        try:
            if original is not None:
                routing.check_same_shard(form.stored.to_call() if form.stored else Call(form.task), call)
            with databases.time_limit(alias, TIMEOUT_SECONDS):
                [result] = enqueue_many([call])
                if not result.duplicate:
                    _record(request.user, Row(id=result.id, function=call.task.module_path), form, original)
                    if original is not None and "unwarned" in request.POST:
                        _refuse_repeat(alias, original.pk, UUID(result.id))
        except databases.TooSlow:
            form.add_error(None, _("The database is busy. Try again."))
            return None
        except DharaError as error:
            form.reject(error)
            return None
        if not result.duplicate:
            level, message = messages.SUCCESS, _("The task was enqueued.")
        elif getattr(call.task, "unique", None):
            level, message = messages.WARNING, _("An equal task was already waiting, so none was added.")
        else:
            level, message = messages.WARNING, _("You have already sent this form. This is the task that it added.")
        return self.redirect_with_message(request, message, level, self.object_url(result.id))


def _refuse_repeat(alias: str, original_id: UUID, copy_id: UUID) -> None:
    refuse_repeats(alias, [original_id], [copy_id])
    if not Row.objects.using(alias).filter(pk=original_id, state__in=REVIVABLE).exists():
        raise UnexpectedRepeat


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


def _load_with_payload(task: Any) -> Any:
    rows = Row.objects.using(task.database).defer("payload", "result", "progress", "checkpoint")
    return rows.annotate(payload_text=Cast("payload", TextField())).filter(pk=task.pk).first()


def read_arguments(task: Any, row: Any, *, keeps_results: bool = False) -> StoredCall | None:
    """Return the arguments of a task, or None if they have been erased or are invalid."""
    try:
        stored = StoredCall(task, row.function, row.payload_text, keeps_results=keeps_results, metadata=row.metadata)
    except PayloadError:
        return None
    return None if stored_options.retention(row.metadata).erased else stored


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


def _with_submission_key(task: Any, request: HttpRequest) -> Any:
    """Add an idempotency key, so that a double click or a reload does not enqueue a second task.

    The key covers the random token of the form and everything that was entered. A user who goes back and changes a
    value therefore gets a new task. A unique task cannot have a key.
    """
    if not isinstance(task, Task) or task.unique or not request.POST.get("submission"):
        return task
    entered = sorted(item for item in request.POST.items() if item[0] != "csrfmiddlewaretoken")
    digest = salted_hmac("django_dhara.admin.run", compact([request.path, entered]), algorithm="sha256")
    return task.using(idempotency_key=BY_HAND + digest.hexdigest()[:32])


def _record(user: Any, task: Row, form: ArgumentsForm, original: Any) -> None:
    """Write the admin's log. The entries leave out the values, because that log is neither redacted nor pruned."""
    if original is None:
        LogEntry.objects.log_actions(user.pk, [task], ADDITION, "Started by hand.")
        return
    key = Coalesce("idempotency_key", Value(f"{BY_HAND}{task.pk}"))  # the key identifies the task as a copy
    copy = Row.objects.using(original.database).filter(pk=task.pk)
    copy.update(parent_id=original.pk, idempotency_key=key)
    if slot := parse_slot(original.metadata):  # the copy does the work of the same period
        copy.update(metadata=(copy.values_list("metadata", flat=True).get() or {}) | as_metadata(slot))
    changes = f"Changed: {', '.join(form.changed_data) or 'nothing'}."
    LogEntry.objects.log_actions(user.pk, [task], ADDITION, f"Started by hand from task {original.pk}. {changes}")
    LogEntry.objects.log_actions(user.pk, [original], CHANGE, f"Run again as task {task.pk}. {changes}")
