"""Loads the data for a task's detail page with a few bounded queries."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import partial
from typing import Any, NamedTuple
from uuid import UUID

from django.contrib.admin.models import LogEntry
from django.contrib.admin.utils import quote
from django.db.models import Func, IntegerField
from django.db.models.fields.json import KeyTransform
from django.db.models.functions import Left, Length, Now, Right
from django.shortcuts import get_object_or_404
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _
from django.utils.translation import gettext_lazy

from django_dhara.access import corrections, logs, reasons, redaction, steps
from django_dhara.access.columns import displayed_text
from django_dhara.access.stored_secrets import LAYOUT, secrets_of
from django_dhara.admin import audit, links
from django_dhara.admin.calls import ShownCall, load_calls, name_arguments
from django_dhara.admin.queue_pages.queue_data import make_key
from django_dhara.admin.task_page import json_tree, origins
from django_dhara.admin.text import badge_state, format_name, format_number, indent_json
from django_dhara.database import sql
from django_dhara.encoding import stored_options
from django_dhara.encoding.payload import OPTIONS_KEY
from django_dhara.limits.explain import find_pauses
from django_dhara.models import Attempt, Queue, Task, TaskQuerySet, Worker
from django_dhara.operate import fleet
from django_dhara.results import with_warnings
from django_dhara.search import flow
from django_dhara.states import QUEUED, State
from django_dhara.steps import path, waiting
from django_dhara.tasks import registry
from django_dhara.tasks.sensitive import find_secrets, hide_named

#: The columns that can be large. List pages do not load them, and detail pages load them as truncated text.
LARGE_COLUMNS = ("payload", "payload_hash", "result", "progress", "checkpoint", "metadata")
_TITLES = {
    "payload": gettext_lazy("Arguments"),
    "result": gettext_lazy("Result"),
    "progress": gettext_lazy("Progress"),
    "checkpoint": gettext_lazy("Checkpoint"),
    "metadata": gettext_lazy("Metadata"),
}
DOCUMENTS = tuple(_TITLES)
#: The text view of a JSON column is truncated to `MAX_TEXT_LENGTH` characters. A tree view is also shown if the column
#: has at most `MAX_TREE_LENGTH` characters.
MAX_TEXT_LENGTH, MAX_TREE_LENGTH = 20_000, 2_000_000
#: The maximum number of characters to show from a traceback. The end is kept, because it contains the error.
MAX_TRACEBACK_LENGTH = 16_000
MAX_ATTEMPTS_SHOWN, MAX_CHILDREN, MAX_LOG_ENTRIES = 20, 50, 30


class Document(NamedTuple):
    """A JSON column, formatted for the template."""

    name: str
    #: `body` is the value as text, truncated if necessary. `tree` is the value as an HTML tree, or empty if the value
    #: is too large or too deeply nested.
    body: str
    tree: str
    #: The length of the column in characters, and whether `body` is truncated.
    size: int
    cut: bool
    #: `is_redacted` is true if secrets are hidden or `REDACT` applies. `is_hidden` is true if nothing is shown, because
    #: redaction failed or the value is too large to redact.
    is_redacted: bool = False
    is_hidden: bool = False

    @property
    def title(self) -> str:
        return str(_TITLES[self.name])

    @property
    def size_shown(self) -> str:
        return format_number(self.size)


@dataclass(slots=True, kw_only=True)
class TaskData:
    """A task and all the related data that is shown on its detail page."""

    #: The `Task` instance, with an extra `database` attribute that holds its database alias.
    task: Any
    #: The name of the admin site, for links.
    site: str
    #: The current time on the database server, used to format relative times.
    now: datetime
    #: The most recent attempts, oldest first. `more_attempts` is the number of older attempts that are not shown.
    attempts: Sequence[Attempt] = ()
    more_attempts: int = 0
    workers: Mapping[UUID, Worker]
    #: The admin log entries, or None if they took too long to load.
    entries: Sequence[LogEntry] | None = ()
    children: Sequence[tuple[UUID, str, str]] = ()
    #: Whether the task is part of a flow.
    is_linked: bool = False
    #: A label and a link for the schedule or event that created the task.
    origin: tuple[str, str] | None = None
    paused_at: datetime | None = None
    #: The user who paused the task's queue, if it was paused in the admin.
    paused_by: str = ""
    #: Whether a live worker serves the task's queue.
    served: bool = True
    is_function_paused: bool = False
    #: The names of the limits whose pause holds the task.
    paused_limits: Sequence[str] = ()
    #: For a held task, a description of what it is waiting for.
    waits_for: str | None = None
    #: The sleep, message or call at which a durable task is asleep.
    wait: waiting.Wait | None = None
    step_count: int = 0
    corrections: Sequence[corrections.Correction] = ()
    documents: Sequence[Document] = ()
    #: The calls of the task, its parent and its children.
    calls: Mapping[UUID, ShownCall] = field(default_factory=dict)

    @property
    def is_paused(self) -> bool:
        """Whether the task is due, but cannot start because of a pause."""
        is_due = self.task.run_at <= self.now and not self.task.awaits
        return is_due and bool(self.paused_at or self.is_function_paused or self.paused_limits)

    @property
    def has_breaker(self) -> bool:
        task = registry.find(self.task.function) if self.task.line else None
        return any(limit.give_up_after for limit in getattr(task, "limits", ()))

    def link(self, model: str, name: str, text: str = "") -> SafeString | str:
        """Return a link to a queue or a limit of the task's backend."""
        url = links.admin_url(self.site, f"{model}_change", quote(make_key(self.task.backend, name)))
        return links.link_or_text(url, text or format_name(name))


def with_documents(queryset: TaskQuerySet) -> Any:
    """Annotate tasks with the length and the truncated text of each large column."""
    texts = {name: displayed_text(name) for name in DOCUMENTS}
    truncated_texts = {f"{name}_text": Left(text, MAX_TREE_LENGTH) for name, text in texts.items()}
    return with_warnings(queryset.defer(*LARGE_COLUMNS)).annotate(
        **truncated_texts,
        **{f"{name}_size": Length(text) for name, text in texts.items()},
        **origins.ANNOTATIONS,
        own_options=KeyTransform(OPTIONS_KEY, "metadata"),
        layout=LAYOUT,
        now=Now(),
    )


def own_retention(task: Any) -> stored_options.Retention:
    """Return the retention options (`keep` and `erase`) that are set on this task.

    The task must have been loaded through `with_documents()`. Otherwise, both options are reported as unset.
    """
    return stored_options.retention({OPTIONS_KEY: getattr(task, "own_options", None)})


def has_changed_steps(alias: str, task: Any) -> bool:
    """Return whether a task is DEAD because a strict replay has left the path of its stored steps."""
    may_be_refused = task.state == State.DEAD and (task.error_class or "").endswith(".StepError")
    return may_be_refused and path.find_refusal(alias, task.pk, task.lease, {}).endswith(path.REPLAY_ENDINGS)


def reload(task: Any, tasks: Any) -> Any:
    """Read a task again from a queryset, with its annotations and without the large columns, or raise `Http404`."""
    tasks = tasks.using(task.database).defer(*LARGE_COLUMNS).annotate(shown_state=badge_state())
    row = get_object_or_404(tasks, pk=task.pk)
    row.database = task.database
    return row


def load_page_data(task: Any, site: str, *, may_see_logs: bool) -> TaskData:
    """Load the data for a task's detail page. `task` must have the annotations from `with_documents()`."""
    alias, total = task.database, Func(function="count", template="count(*) OVER ()", output_field=IntegerField())
    attempts = list(attempts_of(alias, task.id).annotate(total_count=total)[: MAX_ATTEMPTS_SHOWN + 1])
    all_children = Task.objects.using(alias).filter(parent_id=task.id).order_by("id")
    children = list(all_children.values_list("id", "function", badge_state())[: MAX_CHILDREN + 1])
    mask_secrets(alias, task, attempts, may_see_logs=may_see_logs)
    if task.result_text and task.result_size <= MAX_TREE_LENGTH:
        task.result_text = logs.display_result(task.function, task.result_text, may_see_logs=may_see_logs)
        task.result_size = len(task.result_text)
    related_ids = [*(child[0] for child in children), *filter(None, [task.parent_id])]
    return replace(
        load_refresh_data(task, site, attempts),
        attempts=attempts[:MAX_ATTEMPTS_SHOWN][::-1],
        more_attempts=attempts[0].total_count - MAX_ATTEMPTS_SHOWN if len(attempts) > MAX_ATTEMPTS_SHOWN else 0,
        entries=(entries := audit.get_log_entries(Task, str(task.id), MAX_LOG_ENTRIES)) and entries[::-1],
        children=children,
        calls={task.id: ShownCall(task.function), **load_calls(alias, [task.id, *related_ids])},
        is_linked=flow.is_linked(alias, task.id),
        step_count=0 if own_retention(task).erased else steps.count_steps(alias, task.id),
        corrections=corrections.read_corrections(alias, task.id, task.own_options),
        origin=origins.find_origin(alias, task, site),
        documents=[*build_documents(task)],
    )


def mask_secrets(alias: str, task: Any, attempts: Iterable[Any], *, may_see_logs: bool) -> None:
    """Mask the texts of a task from `with_documents()` and of its attempts, and give the task its `secrets`."""
    if task.payload_size > MAX_TREE_LENGTH:
        secrets = task.secrets = secrets_of(alias, task.pk)
    else:
        secrets = task.secrets = find_secrets(registry.find(task.function), task.payload_text, task.layout)

    def mask(row: Any, name: str, size_name: str, change: Callable[[str], str]) -> None:
        if text := getattr(row, name):
            setattr(row, name, masked := change(text))
            setattr(row, size_name, getattr(row, size_name) - len(text) + len(masked))

    task.idempotency_key, task.reason = secrets.mask_value((task.idempotency_key, task.reason))
    for name in {*DOCUMENTS} - {"payload"}:
        mask(task, f"{name}_text", f"{name}_size", lambda text: hide_named(secrets.mask_json(text)))
    for attempt in attempts:
        attempt.message_text = secrets.mask(attempt.message_text)
        mask(attempt, "trace", "trace_size", secrets.mask)
        mask(attempt, "trace", "trace_size", partial(logs.display_traceback, task.function, may_see_logs=may_see_logs))


def load_refresh_data(task: Any, site: str, attempts: Sequence[Attempt] = ()) -> TaskData:
    """Load only the data needed to refresh the status section. This takes just a few small queries."""
    worker_ids = {attempt.worker_id for attempt in attempts} | ({task.worker_id} if task.worker_id else set())
    workers = Worker.objects.using(task.database).in_bulk(worker_ids)
    return TaskData(task=task, site=site, now=task.now, workers=workers, **_waiting_reasons(task.database, task))


def _waiting_reasons(alias: str, task: Any) -> dict[str, Any]:
    """Return the `TaskData` fields that explain why a task is waiting, either to start or to be rescued."""
    if task.state not in QUEUED:
        is_abandoned = task.state == State.RUNNING and task.lease_until <= task.now
        return {"served": fleet.is_served(alias, task.queue, task.backend)} if is_abandoned else {}
    paused_queue = Queue.objects.using(alias).filter(backend=task.backend, name=task.queue, paused_at__isnull=False)
    paused_at, key = paused_queue.values_list("paused_at", flat=True).first(), make_key(task.backend, task.queue)
    wait = waiting.waits_of(sql.on(alias), [task]).get(task.id)
    line = task.line if task.state == State.HELD else ""  # a pending task has its permits
    is_function_paused, paused_limits = find_pauses(sql.on(alias), task.backend, task.function, line or "")
    return {
        "is_function_paused": is_function_paused,
        "paused_limits": paused_limits,
        "paused_at": paused_at,
        "paused_by": audit.find_authors(Queue, [(key, paused_at)]).get(key, "") if paused_at else "",
        "wait": wait,
        "waits_for": None if wait else reasons.waits_for(alias, task),
        "served": fleet.is_served(alias, task.queue, task.backend),
    }


def build_documents(task: Any) -> Iterable[Document]:
    """Yield a task's non-empty JSON columns, redacted. The task must have been loaded through `with_documents()`."""
    for name in DOCUMENTS:
        text, size = getattr(task, f"{name}_text"), getattr(task, f"{name}_size")
        if text is None or (name == "payload" and own_retention(task).erased):
            continue
        yield _build_arguments(task, text, size) if name == "payload" else _build_document(name, text, size)


def _build_document(name: str, text: str, size: int, tree: str = "") -> Document:
    body = indent_json(text[:MAX_TEXT_LENGTH], MAX_TEXT_LENGTH)
    tree = tree or _render_tree_or_empty(text, size)
    return Document(name, body, tree, size, size > MAX_TEXT_LENGTH or body.endswith("…"))


def _render_tree_or_empty(text: str, size: int) -> str:
    if size > MAX_TREE_LENGTH:
        return ""
    try:
        return json_tree.render_tree(json_tree.parse(text))
    except ValueError:
        return ""


def _build_arguments(task: Any, text: str, size: int) -> Document:
    """Return the task's arguments by name, redacted. Hide them if they are too large to redact."""
    function, is_cut = task.function, size > MAX_TREE_LENGTH
    is_too_large = is_cut and redaction.applies_to(function, text, task.layout)
    shown = None if is_too_large else redaction.redact_arguments(function, text, task.layout)
    if shown is None or shown.is_hidden:
        return Document("payload", "", "", size, cut=False, is_redacted=True, is_hidden=True)
    arguments = None if is_cut else name_arguments(function, shown.text, text)
    if arguments:
        tree = json_tree.render_tree({name or number: value for number, (name, value) in enumerate(arguments)})
    else:
        tree = format_html('<p class="help">{}</p>', _("There are no arguments.")) if arguments == [] else SafeString()
    document = _build_document("payload", shown.text, len(shown.text) if shown.is_redacted else size, tree)
    return document._replace(is_redacted=shown.is_redacted)


def load_document_text(alias: str, task: Any, name: str, *, may_see_logs: bool) -> str | None:
    """Return the full text of a JSON column, redacted if necessary, or None if it is NULL or must not be shown."""
    row = Task.objects.using(alias).filter(pk=task.pk).values_list(displayed_text(name), "function", LAYOUT).first()
    if row is None or row[0] is None:
        return None
    text, function, layout = row
    if name == "payload":
        arguments = redaction.redact_arguments(function, text, layout)
        return None if arguments.is_hidden else arguments.text
    text = hide_named(secrets_of(alias, task.pk).mask_json(text))
    return logs.display_result(function, text, may_see_logs=may_see_logs) if name == "result" else text


def attempts_of(alias: str, id_: UUID) -> Any:
    """Return a task's attempts, newest first, with their messages and tracebacks truncated."""
    attempts = Attempt.objects.using(alias).filter(task_id=id_).defer("traceback", "message").order_by("-id")
    return attempts.annotate(
        message_text=Left("message", 2000),
        trace=Right("traceback", MAX_TRACEBACK_LENGTH),
        trace_size=Length("traceback"),
    )
