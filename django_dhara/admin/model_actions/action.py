"""`task_action()`, which turns a task into an action for a project's own `ModelAdmin`."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from inspect import getdoc
from typing import TYPE_CHECKING, Any

from django.contrib import admin
from django.contrib.admin.sites import all_sites
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.db.models import QuerySet
from django.http import HttpRequest, HttpResponse
from django.utils.html import format_html
from django.utils.text import capfirst
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.admin import audit
from django_dhara.admin.actions.action import Action, Result
from django_dhara.admin.actions.submissions import any_database
from django_dhara.admin.model_actions import page
from django_dhara.admin.model_actions.selection import Enqueued, RowTask
from django_dhara.admin.text import format_number
from django_dhara.backend import DharaBackend
from django_dhara.compat import DjangoTask, InvalidTask, task_backends
from django_dhara.errors import ArgumentsError, DharaError
from django_dhara.tasks import shards
from django_dhara.tasks.arguments import bind_arguments

if TYPE_CHECKING:
    from django_stubs_ext import StrOrPromise

#: Up to this many rows get their own entry in the admin log. A larger selection gets one entry.
MAX_LOGGED_ROWS = 1000


def task_action(
    task: DjangoTask,
    *,
    together: bool = False,
    kwargs: Mapping[str, Any] | None = None,
    description: StrOrPromise | None = None,
    permissions: Sequence[str] = ("change",),
    name: str | None = None,
) -> Callable[[Any, HttpRequest, QuerySet[Any]], HttpResponse]:
    """Return a `ModelAdmin` action that enqueues a task for each selected row.

    The function's first parameter receives the row's primary key, or the instance if it is annotated with the model.

    Args:
        together: enqueue one task, whose first parameter receives a list of all selected rows.
        kwargs: further arguments. A value may be a function, which is called with the request.
        description: the action's label. By default, the first line of the function's docstring, or its name.
        permissions: as in Django's `@admin.action`.
        name: the action's name, which is needed if a `ModelAdmin` has two actions for functions with the same name.

    Raises:
        ImproperlyConfigured: the function cannot be called in this way.
    """
    row_task = RowTask(task, together, dict(kwargs or {}))
    _check_task(row_task)
    short_name = task.module_path.rpartition(".")[2]
    summary = (getdoc(task.func) or "").partition("\n")[0].removesuffix(".") or capfirst(short_name.replace("_", " "))

    # Django formats a description with `%`.
    @admin.action(
        description=description or summary.replace("%", "%%"),
        permissions=[permissions] if isinstance(permissions, str) else permissions,
    )
    def action(model_admin: Any, request: HttpRequest, queryset: QuerySet[Any]) -> HttpResponse:
        return EnqueueForRows(model_admin, request, row_task, action.__name__, queryset).respond()

    action.__name__ = name or short_name
    vars(action)["row_task"] = row_task
    return action


def _check_task(row_task: RowTask) -> None:
    task = row_task.task
    if not isinstance(task, DjangoTask):  # type: ignore[misc]  # a plain class at run time
        raise ImproperlyConfigured(f"task_action() takes a function that is decorated with @task, not {task!r}.")
    if getattr(task, "idempotency_key", None):
        raise ImproperlyConfigured(
            f"task_action(): {task.module_path} has an idempotency key, which could only be used for one selection. "
            "To avoid duplicates, use `unique`."
        )
    try:
        bind_arguments(task, (None,), row_task.kwargs, values=False)
    except ArgumentsError as error:
        raise ImproperlyConfigured(
            f"task_action(): {error} The first parameter receives the selection. Pass other arguments in `kwargs`."
        ) from None


class EnqueueForRows(Action):
    """Django's admin has already checked the user's permissions, and selected the rows."""

    def __init__(
        self, model_admin: Any, request: HttpRequest, row_task: RowTask, name: str, queryset: QuerySet[Any]
    ) -> None:
        super().__init__(model_admin, request)
        self.row_task, self.name, self.queryset = row_task, name, queryset
        # A shard refuses an enqueue while another database has an open transaction with writes.
        self.is_atomic = not shards.is_sharded(row_task.task.backend)

    def respond(self) -> HttpResponse:
        try:
            with self.row_task.atomic():  # the submission's own transaction must not pass for the caller's
                result: Any = self.submit()
        except (DharaError, InvalidTask) as error:
            result = Result(_("Nothing was enqueued: %s") % error)
        return self.report(result)

    @cached_property
    def database(self) -> str:
        """The database of the task's backend, or "" if that is not Dhara's."""
        backends = (task_backends[alias] for alias in shards.expand(self.row_task.task.backend))
        return any_database(backend.settings.database for backend in backends if isinstance(backend, DharaBackend))

    def perform(self) -> Result:
        enqueued = self.row_task.enqueue(self.request, self.queryset)
        if not enqueued.rows:
            return Result(_("Nothing was enqueued, because no rows are selected."))
        url = page.progress_page_url(self.model_admin, self.name, enqueued.result) if enqueued.result else ""
        link = format_html(' <a href="{}">{}</a>', url, _("Show progress")) if url else ""
        return Result(format_html("{}{}", _summary(enqueued), link), self._entries(enqueued.rows))

    def _entries(self, count: int) -> list[audit.Entry]:
        model, function = self.queryset.model, self.row_task.task.module_path
        if count <= MAX_LOGGED_ROWS and (rows := [*self.queryset]):
            return [audit.entry_for(row, f"Enqueued {function}.") for row in rows]
        name = f"{count} {model._meta.verbose_name_plural}"  # noqa: SLF001
        return [audit.Entry(model, None, name, f"Enqueued {function} for {count} rows.")]


def _summary(enqueued: Enqueued) -> str:
    new, old = enqueued.tasks - enqueued.duplicates, enqueued.duplicates
    text = ngettext("%s task was enqueued.", "%s tasks were enqueued.", new) % format_number(new)
    duplicates = ngettext("%s was already in the queue.", "%s were already in the queue.", old) % format_number(old)
    return f"{text} {duplicates}" if old else text


@checks.register(checks.Tags.admin)
def check_actions(**kwargs: Any) -> list[checks.CheckMessage]:
    """Check that the function of each action accepts the rows of its model."""
    return [error for site in all_sites for error in _check_site(site)]


def _check_site(site: Any) -> Iterator[checks.Error]:
    for model, model_admin in site._registry.items():  # noqa: SLF001 - a site has no public list of its models
        named_actions = (
            getattr(model_admin, action, None) if isinstance(action, str) else action
            for action in model_admin.actions or ()
        )
        for action in (*named_actions, *dict(site.actions).values()):
            row_task = getattr(action, "row_task", None)
            if row_task and (problem := row_task.find_misfit(model)):
                yield checks.Error(problem, obj=type(model_admin), id="dhara.E018")
