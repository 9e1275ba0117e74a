"""The task list page, with its search box, filters and paginated results."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import Any, NamedTuple
from urllib.parse import urlencode
from uuid import UUID

from django.contrib.admin.exceptions import DisallowedModelAdminLookup
from django.contrib.admin.options import IncorrectLookupParameters
from django.contrib.admin.utils import quote
from django.db.models import Exists, OuterRef, QuerySet
from django.db.models.functions import Left
from django.http import HttpRequest
from django.utils.functional import cached_property
from django.utils.html import format_html
from django.utils.safestring import SafeString
from django.utils.translation import gettext as _

from django_dhara import search
from django_dhara.access import reasons, redaction
from django_dhara.admin import audit, databases, links
from django_dhara.admin.calls import ShownCall, load_calls
from django_dhara.admin.limit_pages.limit_text import describe_outage
from django_dhara.admin.lists import BoundedChangeList, Choice, Group, database_choices
from django_dhara.admin.objects import load_objects
from django_dhara.admin.queue_pages.queue_data import make_key
from django_dhara.admin.task_list import bulk_changes, filters, hints
from django_dhara.admin.task_list.operations import CANCEL, RETRY, VERBS
from django_dhara.admin.task_page import task_data
from django_dhara.admin.text import (
    NAME_LENGTH,
    attempts_allowed,
    attempts_used,
    badge_state,
    error_name,
    exact_time,
    first_line,
    format_name,
    format_number,
    is_stop,
    relative_time,
    relative_time_html,
    short_time_html,
    state_badge,
    visible,
    with_note,
)
from django_dhara.database import sql
from django_dhara.flows.explain import find_dead_upstreams
from django_dhara.humanize import format_short_time
from django_dhara.models import Attempt, Queue, Step, Task
from django_dhara.operate import fleet
from django_dhara.states import FINAL, QUEUED, REVIVABLE, State, StepKind
from django_dhara.steps.waiting import Wait, waits_of
from django_dhara.tasks.sensitive import find_secrets

#: The number of tasks per page, and the maximum lengths at which error messages and queue names are displayed.
TASKS_PER_PAGE, MAX_ERROR_LENGTH, MAX_QUEUE_LENGTH = 100, 160, 32

#: The number of model instances that a row shows by name, and of paused queues that are named above the list.
MAX_ROW_OBJECTS, MAX_PAUSED_QUEUES = 2, 5

#: The query parameters that the list accepts.
_PARAMETERS = {"q", "cursor", "field", "value", "p", "o", "e", "all", "_popup", "_to_field", "_changelist_filters"}


class MarkedProblem(NamedTuple):
    """An error in the search text. The text is split around the offending word, so that it can be highlighted."""

    before: str
    word: str
    after: str
    message: str


class Row(NamedTuple):
    """A row of the task list, formatted for the template."""

    id: UUID
    label: str
    state: SafeString
    function: SafeString | str
    module: SafeString
    error: str
    error_title: str
    queue: SafeString
    priority: int
    attempts: str
    when: SafeString | str
    age: SafeString | str
    duration: str = ""
    objects: Sequence[SafeString] = ()
    #: A link to the dead task that holds up this one, and that task's error message.
    dead_upstream: tuple[str, str] | None = None
    #: The name and the description of the open breaker that holds the task.
    outage: tuple[str, str] | None = None
    #: The label and URL of the row's button, if the user may retry or cancel the task.
    button: tuple[str, str] | None = None


class TaskChangeList(BoundedChangeList):
    """A `ChangeList` that supports the task search syntax and uses cursor pagination."""

    def get_queryset(self, request: HttpRequest, exclude_parameters: Any = None) -> QuerySet[Any]:
        """Parse the search text, but do not filter. `get_results()` runs the search."""
        for parameter in request.GET:
            if parameter not in {*_PARAMETERS, *filters.PARAMETERS, databases.PARAMETER}:
                raise DisallowedModelAdminLookup(f"Filtering by {parameter} not allowed")
        self.text = filters.search_text_from_query(request.GET)
        self.asked, self.problem = search.Search(), None
        try:
            self.asked = search.parse(self.text)
        except search.SearchError as error:
            self.problem = error
        rows: QuerySet[Any] = self.root_queryset
        return rows

    def get_results(self, request: HttpRequest) -> None:
        self.page = search.Page([], "", "", search.ScanExtent(complete=True, rows=0, until=None))
        if not self.problem:
            try:
                self.page = search.page(
                    self.alias, self.asked, cursor=request.GET.get("cursor", ""), size=TASKS_PER_PAGE
                )
            except search.CursorError as error:
                raise IncorrectLookupParameters("cursor") from error
        rows: Any = self.queryset.filter(pk__in=self.page.ids).annotate(shown_state=badge_state()).order_by()
        tasks_by_id = {task.pk: task for task in rows.defer(*task_data.LARGE_COLUMNS)}
        self.result_list = [tasks_by_id[id_] for id_ in self.page.ids if id_ in tasks_by_id]
        self.result_count = len(self.result_list)
        self.show_full_result_count = self.show_admin_actions = False
        self.can_show_all = self.multi_page = False
        self.paginator = None

    # URLs

    def address(self, asked: search.Search | str, **more: str) -> str:
        """Return the URL of the task list for a search, in the current database."""
        parameters = {"q": str(asked), **more, **dict(self.kept)}
        return f"?{urlencode({key: value for key, value in parameters.items() if value})}"  # "?" alone shows all tasks

    @property
    def older(self) -> str:
        return self.address(self.asked, cursor=self.page.older) if self.page.older else ""

    @property
    def newer(self) -> str:
        return self.address(self.asked, cursor=self.page.newer) if self.page.newer else ""

    @property
    def newest(self) -> str:
        return self.address(self.asked) if "cursor" in self.request.GET else ""

    # Properties used by the templates

    @property
    def corrected(self) -> tuple[str, str] | None:
        """The text and URL of a corrected search, or None if there is no correction to suggest."""
        text = self.problem.corrected if self.problem else ""
        return (visible(text), self.address(text)) if text else None

    @property
    def hint(self) -> tuple[str, str] | None:
        """The text and URL of a similar search, which is suggested when the current search has no results."""
        suggestion = hints.suggest_search(self.asked, self.known)
        return (visible(suggestion), self.address(suggestion)) if suggestion else None

    @property
    def skips_arguments(self) -> bool:
        """Whether the search has a bare word that was not compared with the arguments, because they are redacted."""
        return bool(self.asked.of(search.TEXT)) and not self.asked.reads_arguments

    @property
    def marked(self) -> Iterator[MarkedProblem]:
        """The errors in the search text, for highlighting."""
        for problem in self.problem.problems if self.problem else ():
            end = problem.position + len(problem.word)
            before, after = self.text[: problem.position], self.text[end:]
            yield MarkedProblem(visible(before), visible(problem.word), visible(after), visible(problem.message))

    @property
    def chips(self) -> list[Choice]:
        """The terms of the search, each with the URL of the search without it."""
        return [
            Choice(visible(term), self.address(self.asked.without(term)), selected=True) for term in self.asked.terms
        ]

    @cached_property
    def groups(self) -> list[Group]:
        states, *others = filters.build_filters(self.asked, self.known, self.address)
        # The counts cover all tasks, so they would be misleading beside any other filter.
        if not self.problem and all(term.field == "state" for term in filters.with_state_terms(self.asked).terms):
            states = filters.with_counts(states, self.alias)
        return [states, *others]

    @cached_property
    def known(self) -> filters.FilterNames:
        """The queue, function, error and worker names that the filters offer as choices."""
        return filters.load_filter_names(self.alias)

    @cached_property
    def actions(self) -> Sequence[tuple[str, Any]]:  # type: ignore[override]
        task_admin: Any = self.model_admin
        return [(name, verb.label) for name, verb in VERBS.items() if task_admin.offers(self.request, name)]

    @property
    def kept(self) -> list[tuple[str, str]]:
        """Only the database, because the search text contains all filters."""
        return [*databases.query_params(self.alias).items()]

    @property
    def can_select_all(self) -> bool:
        """Whether bulk changes are available. A custom admin site might not include the bulk change pages."""
        return bulk_changes.is_available(self.model_admin.admin_site.name)

    @property
    def fields(self) -> Iterator[tuple[str, str, Any]]:
        """The rows of the search help. Each row has an example search, its URL and a description of the field."""
        for key, field in search.FIELDS.items():
            if key.startswith("payload.") and redaction.is_redacting():
                continue
            yield field.example, self.address(field.example) if "…" not in field.example else "", field.help

    @property
    def databases(self) -> list[Choice]:
        return database_choices(self.request, q=self.text)

    @cached_property
    def found(self) -> search.MatchCount:
        looked = self.page.looked
        # A first page that is not full has already searched all the rows that a count would search.
        if not self.page.newer and (looked.complete or len(self.page.ids) < TASKS_PER_PAGE):
            return search.MatchCount(self.result_count, more=not looked.complete, estimate=None, looked=looked)
        if self.page.total is not None and self.page.total <= search.MAX_COUNTED:
            return search.MatchCount(self.page.total, more=False, estimate=None, looked=looked)
        return search.count(self.alias, self.asked)

    @property
    def total(self) -> str:
        """The number of tasks that match, as text."""
        return bulk_changes.format_match_count(self.found)

    @property
    def summary(self) -> str:
        return self._summarize(0 if self.found.more else self.found.number, self.total)

    @property
    def window(self) -> str:
        """A notice that says how far back in time the search went, or "" if no notice is needed."""
        scanned_range = self.page.looked
        if self.problem or scanned_range.complete or len(self.result_list) >= TASKS_PER_PAGE:
            return ""
        if scanned_range.until is None:
            return _("Up to %s tasks were searched.") % format_number(scanned_range.rows)
        final_states = {state.lower() for state in FINAL}
        if any(set(term.texts) <= final_states for term in self.asked.of("state")):  # sorted by finish time
            text = _("Searched the %(rows)s most recently finished tasks, going back to %(until)s.")
        else:
            text = _("Searched the newest %(rows)s tasks, going back to %(until)s.")
        if "cursor" in self.request.GET:
            text = _("Searched the next %(rows)s tasks, going back to %(until)s.")
        return text % {"rows": format_number(scanned_range.rows), "until": exact_time(scanned_range.until)}

    @property
    def paused(self) -> dict[str, Any]:
        """The paused queues that are relevant to the search."""
        can_match_queued = any(self._can_match("state", state) for state in QUEUED)
        pauses = fleet.paused_queues(self.alias) if can_match_queued else []
        pauses = [pause for pause in pauses if self._can_match("queue", pause.queue)]
        named = {make_key(pause.backend, pause.queue): pause for pause in pauses[:MAX_PAUSED_QUEUES]}
        authors = audit.find_authors(Queue, [(key, pause.since) for key, pause in named.items()])
        rows = [
            (
                format_name(pause.queue, NAME_LENGTH),
                links.admin_url(self.model_admin.admin_site.name, "queue_change", quote(key)),
                audit.format_pause(pause.since, pause.now, authors.get(key, "")),
            )
            for key, pause in named.items()
        ]
        return {"queues": rows, "more": pauses[MAX_PAUSED_QUEUES:]}

    def _can_match(self, field: str, value: str) -> bool:
        """Whether the search could match a task that has this value in this field."""
        return all(value.lower() in map(str.lower, term.texts) for term in self.asked.of(field))

    @property
    def rows(self) -> Iterator[Row]:
        held_ids = [task.pk for task in self.result_list if task.state == State.HELD and task.awaits]
        dead_ids = find_dead_upstreams(sql.on(self.alias), held_ids)
        failed_ids = [task.pk for task in self.result_list if task.error_class and not is_stop(task.error_class)]
        waits = waits_of(sql.on(self.alias), self.result_list)
        calls, site = load_calls(self.alias, [*self.page.ids, *dead_ids.values()]), self.model_admin.admin_site
        messages = _last_error_messages(self.alias, [*failed_ids, *dead_ids.values()], calls)
        dead = {
            id_: (calls[id_].link(site.name, id_), messages.get(id_, "")) for id_ in calls.keys() & dead_ids.values()
        }
        references = {id_: call.objects[:MAX_ROW_OBJECTS] for id_, call in calls.items()}
        objects = load_objects(self.request, site, chain.from_iterable(references.values()))
        durable_ids = _find_durable(self.alias, self.result_list)
        opened = reasons.outages(self.alias, self.result_list).items()
        outages = {id_: (format_name(name), describe_outage(outage, site.name)) for id_, (name, outage) in opened}
        for task in self.result_list:
            call = calls.get(task.pk) or ShownCall(task.function)
            yield _build_row(task, call, messages.get(task.pk, ""), waits.get(task.pk), site.name)._replace(
                duration=_duration_cell(task, is_durable=task.pk in durable_ids),
                objects=[objects[each].html for each in references.get(task.pk, ()) if each in objects],
                button=self._button(task),
                outage=outages.get(task.pk),
                dead_upstream=dead.get(dead_ids[task.pk]) if task.pk in dead_ids else None,
            )

    def _button(self, task: Any) -> tuple[str, str] | None:
        task_admin: Any = self.model_admin
        action = RETRY if task.state in REVIVABLE else CANCEL
        applies = action is RETRY or not (task.state == State.COMPLETED or task.cancel_requested_at)
        if task.is_unneeded or not (applies and any(name == action.name for name, _label in self.actions)):
            return None
        return str(action.button), task_admin.object_url(task.pk, action.name)


def _find_durable(alias: str, tasks: Sequence[Any]) -> set[UUID]:
    """Return the ids of the tasks that have steps, and whose work spans several runs."""
    ids = [task.pk for task in tasks if task.snoozed or task.started_at != task.attempted_at]
    has_steps = Exists(Step.objects.filter(task_id=OuterRef("pk")))
    return set(Task.objects.using(alias).filter(has_steps, pk__in=ids).values_list("pk", flat=True))


def _duration_cell(task: Any, *, is_durable: bool) -> str:
    """Return how long the last run has taken. For a durable task, that is the time since its first run started."""
    started_at = task.started_at if is_durable else task.attempted_at
    # A canceled task may have been waiting for a retry, so its end is not that of a run.
    if not started_at or (task.state in (*QUEUED, State.CANCELED) and not is_durable):
        return ""
    return format_short_time(max(((task.finished_at or task.now) - started_at).total_seconds(), 0))


def _last_error_messages(alias: str, failed_ids: Sequence[UUID], calls: Mapping[UUID, ShownCall]) -> dict[UUID, str]:
    """Return the first line of each failed task's most recent error message, keyed by task id."""
    runs = Attempt.objects.using(alias).filter(task_id__in=failed_ids).order_by("task_id", "-id").distinct("task_id")
    secrets, unknown = {id_: call.secrets for id_, call in calls.items() if call.secrets}, find_secrets(None, "")
    messages = runs.values_list("task_id", Left("message", 1000))
    return {id_: first_line(secrets.get(id_, unknown).mask(text), MAX_ERROR_LENGTH) for id_, text in messages}


def _build_row(task: Any, call: ShownCall, message: str, wait: Wait | None, site: str) -> Row:
    error = "" if is_stop(task.error_class) else visible(error_name(task.error_class or ""))
    short_error = error.rpartition(".")[2]
    return Row(
        id=task.pk,
        label=_("Select %s") % str(call),
        state=_state_cell(task),
        function=call.link(site, task.pk),
        module=call.module,
        error=f"{short_error}: {message}" if message else short_error,
        error_title=f"{error}: {message}" if message else error,
        queue=format_name(task.queue, MAX_QUEUE_LENGTH),
        priority=task.priority,
        attempts="" if wait and not attempts_used(task) else f"{attempts_used(task)}/{attempts_allowed(task)}",
        when=_wait_cell(wait, task.now) if wait else _timing_cell(task),
        age=_age_cell(task),
    )


def _age_cell(task: Any) -> SafeString | str:
    """Return when the task was enqueued, unless that is about the time that the row shows already."""
    shown_at = task.finished_at or (task.attempted_at if task.state == State.RUNNING else task.run_at) or task.now
    is_close = abs((shown_at - task.enqueued_at).total_seconds()) < 60
    is_repeat = is_close or relative_time(shown_at, task.now) == relative_time(task.enqueued_at, task.now)
    return (
        ""
        if is_repeat and not (task.awaits and task.state == State.HELD)
        else relative_time_html(task.enqueued_at, task.now)
    )


def _state_cell(task: Any) -> SafeString:
    if task.state == State.RUNNING and task.cancel_requested_at:
        return with_note(state_badge(task.state), _("asked to stop"))
    return with_note(state_badge(task.state), _("not needed")) if task.is_unneeded else state_badge(task.shown_state)


def _wait_cell(wait: Wait, now: datetime) -> SafeString:
    """Return the "When" cell of a task that is asleep: the name of its wait, and when that ends at the latest."""
    name = format_name(wait.record.name, MAX_QUEUE_LENGTH)
    cell = format_html('<span class="dhara-quiet">{}</span> {}', _("waits at"), name)
    if wait.deadline is None:
        return cell
    if wait.record.kind == StepKind.SLEEP:
        return format_html('<span class="dhara-quiet">{}</span> {}', _("until"), short_time_html(wait.deadline))
    timeout = relative_time_html(wait.deadline, now)
    return format_html('{}<div class="dhara-quiet">{} {}</div>', cell, _("times out"), timeout)


def _timing_cell(task: Any) -> SafeString | str:
    """Return the "When" cell: when the task will run, when it started, or when it ended."""
    if task.state == State.HELD and task.awaits:
        return format_html('<span class="dhara-quiet">{}</span>', _("after other tasks"))
    if task.state in QUEUED:
        label, when = _("due") if task.run_at <= task.now else _("runs"), task.run_at
    elif task.state == State.RUNNING:
        label, when = _("started"), task.attempted_at or task.now
    else:
        label, when = _("ended"), task.finished_at
    return format_html('<span class="dhara-quiet">{}</span> {}', label, relative_time_html(when, task.now))
