"""Actions on tasks, from the list and from the page of a task.

Selected tasks are changed in the same request. All tasks that match a search are changed by a bulk change.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any
from uuid import UUID

from django.conf import settings
from django.contrib import messages
from django.contrib.admin.helpers import ACTION_CHECKBOX_NAME
from django.core.exceptions import BadRequest, PermissionDenied
from django.http import HttpRequest, HttpResponse, HttpResponseRedirect
from django.urls import path
from django.utils.http import url_has_allowed_host_and_scheme
from django.utils.text import capfirst
from django.utils.translation import gettext as _

from django_dhara import search
from django_dhara.admin import databases
from django_dhara.admin.readonly import ReadOnlyAdmin
from django_dhara.admin.task_list import bulk_changes, filters
from django_dhara.admin.task_list import operations as wishes
from django_dhara.admin.task_list.operations import VERBS, Outcome, RequestedChange, TaskAction
from django_dhara.admin.text import missing_task_message, state_badge, visible
from django_dhara.models import Task
from django_dhara.operate import fleet, tasks
from django_dhara.states import FINAL, State

#: The maximum length of a reason.
MAX_REASON_LENGTH = 300


class TaskActionsAdmin(ReadOnlyAdmin):
    """The buttons of a task's page and the actions of the list."""

    def may(self, request: HttpRequest, verb: TaskAction) -> bool:
        """Whether the user has both the permission for `verb` and the permission to view tasks."""
        return bulk_changes.has_action_permission(request, verb) and self.has_view_permission(request)

    def allowed(self, request: HttpRequest) -> list[TaskAction]:
        return [verb for verb in VERBS.values() if self.may(request, verb)]

    def get_urls(self) -> list[Any]:
        view = self.admin_site.admin_view(self.button_view)
        buttons = [path(f"<uuid:task_id>/{key}/", view, {"verb": key}, f"dhara_task_{key}") for key in VERBS]
        return [*buttons, *super().get_urls()]

    # The list

    def posted(self, request: HttpRequest) -> HttpResponse:
        """Apply the posted action to the selected tasks, or to all matches. `admin_view` checks the CSRF token."""
        if not self.has_view_permission(request):
            raise PermissionDenied
        ids, verb = _posted_ids(request), VERBS.get(request.POST.get("action", ""))
        if verb and not self.may(request, verb):
            raise PermissionDenied
        if not verb or not (ids or _is_select_across(request)):
            self.message_user(request, _("Nothing was changed. Select tasks and an action."), messages.WARNING)
            return HttpResponseRedirect(request.get_full_path())
        if _is_select_across(request):
            return self._act_on_all_matches(request, verb)
        return self._act_on_selection(request, verb, ids)

    def _act_on_selection(self, request: HttpRequest, verb: TaskAction, posted: Sequence[UUID]) -> HttpResponse:
        alias = databases.selected_alias(request)
        states = dict(Task.objects.using(alias).filter(pk__in=posted).values_list("pk", "state"))
        counts = Counter(states.values())
        context = {
            "title": wishes.confirmation_question(verb, len(states)),
            "ids": posted,
            "states": [(state_badge(state), counts[state]) for state in State.values if state in counts],
        }
        requested, errors = parse_requested_change(request, verb)
        if requested is None:
            return self._confirmation(request, verb, context, errors)
        self._perform(request, requested, alias, sorted(states), missing=len(posted) - len(states))
        return HttpResponseRedirect(request.get_full_path())

    def _act_on_all_matches(self, request: HttpRequest, verb: TaskAction) -> HttpResponse:
        if not bulk_changes.is_available(self.admin_site.name):
            raise BadRequest("This site has no bulk changes.")
        alias = databases.selected_alias(request)
        try:
            asked = search.parse(filters.search_text_from_query(request.GET))
            with databases.time_limit(alias, bulk_changes.TIMEOUT_SECONDS):
                found = search.count(alias, asked)
        except search.SearchError as error:
            raise BadRequest("Invalid search.") from error
        shown = bulk_changes.format_match_count(found)
        context = {
            "title": wishes.confirmation_question(verb, found.number, shown if found.more else ""),
            "everything": True,
            "search": visible(asked),
        }
        requested, errors = parse_requested_change(request, verb)
        if requested is None:
            return self._confirmation(request, verb, context, errors)
        change = bulk_changes.start_bulk_change(request, alias, requested, asked)
        self._warn_if_unserved(request, requested, alias)
        return HttpResponseRedirect(bulk_changes.detail_url(self.admin_site.name, change))

    def _perform(
        self, request: HttpRequest, wish: RequestedChange, alias: str, ids: Sequence[UUID], missing: int = 0
    ) -> Outcome:
        done = wishes.apply_change(wish, alias, ids, missing=missing)
        self.message_user(request, done.summary, messages.SUCCESS if done.complete else messages.WARNING)
        self._warn_if_unserved(request, wish, alias)
        return done

    def _warn_if_unserved(self, request: HttpRequest, wish: RequestedChange, alias: str) -> None:
        """Warn if no live worker serves the new queue, because its name may be misspelled."""
        queue = wish.arguments.get("queue")
        if queue and not fleet.is_served(alias, queue):
            message = _("No live worker serves queue %s, so its tasks wait. Is the name correct?")
            self.message_user(request, message % visible(queue), messages.WARNING)

    # The page of one task

    def button_view(self, request: HttpRequest, task_id: UUID, verb: str) -> HttpResponse:
        """Handle a button on a task's page. It requires a POST. If the action takes an argument, ask for that first."""
        if request.method != "POST":
            return self.not_pressed(request, self.page_of(task_id))
        asked = VERBS[verb]
        if not self.may(request, asked):
            raise PermissionDenied
        task = self.get_object(request, str(task_id))
        if task is None:
            return self.gone(request, missing_task_message(task_id))
        requested, errors = parse_requested_change(
            request, asked, confirmed=not asked.argument and asked is not wishes.DELETE
        )
        page = self.page_of(task.pk)
        if requested is None:
            context = {
                "title": wishes.confirmation_question(asked, 1),
                "states": [(state_badge(task.state), task.function)],
                "back": page,
                "trail": self.trail((task.function, page)),
            }
            return self._confirmation(request, asked, context, errors)
        done = self._perform(request, requested, task.database, [task.pk])
        if asked is wishes.DELETE and done.refused and task.state in FINAL:
            message = _("Other tasks still need this task. Delete it when they have completed, or delete them first.")
            self.message_user(request, message, messages.WARNING)
        back = _safe_return_url(request) if asked is wishes.RETRY else ""
        return HttpResponseRedirect(back or self._after(requested, task.pk, done))

    def _after(self, wish: RequestedChange, id_: UUID, done: Outcome) -> str:
        """Return the URL to redirect to: the task's page, its copy's page, or the list if the task was deleted."""
        if wish.verb is wishes.DELETE and done.complete and not done.is_kept:
            return self.list_address
        return self.page_of(done.copies.get(id_, id_))

    def _confirmation(
        self, request: HttpRequest, verb: TaskAction, context: Mapping[str, Any], errors: Sequence[str]
    ) -> HttpResponse:
        here = request.get_full_path()
        shown = {
            "trail": self.trail(),
            "verb": verb,
            "errors": errors,
            "argument": visible(request.POST.get("argument", "")),
            "reason": visible(request.POST.get("reason", "")),
            "queues": _suggested_queues(databases.selected_alias(request)) if verb is wishes.CHANGE_QUEUE else (),
            "action": here,
            "back": _safe_return_url(request) or here,
            "reason_length": MAX_REASON_LENGTH,
            **context,
        }
        return self.render_page(request, "admin/dhara/task/confirm.html", shown)


def _safe_return_url(request: HttpRequest) -> str:
    """Return the posted URL to go back to, if any. URLs of other sites are ignored."""
    given = request.POST.get("back", "")
    is_ours = url_has_allowed_host_and_scheme(given, {request.get_host()}, require_https=request.is_secure())
    return given if is_ours else ""


def parse_requested_change(
    request: HttpRequest, verb: TaskAction, *, confirmed: bool = False
) -> tuple[RequestedChange | None, list[str]]:
    """Return the requested change, or None and any errors if it is unconfirmed or invalid."""
    if not (confirmed or "confirmed" in request.POST):
        return None, []
    try:
        arguments = tasks.check_arguments(verb.change, _parse_argument(request, verb))
    except ValueError as error:
        return None, [visible(capfirst(str(error)))]
    reason = request.POST.get("reason", "").strip().replace("\x00", "")[:MAX_REASON_LENGTH]
    return RequestedChange(verb, request.user.pk, arguments, reason), []


def _parse_argument(request: HttpRequest, verb: TaskAction) -> dict[str, Any]:
    text = request.POST.get("argument", "").strip()
    if verb.argument != "seconds":
        return {verb.argument: text} if verb.argument else {}
    try:
        return {"seconds": search.parse_duration_seconds(text)}
    except ValueError:
        raise ValueError(_("Enter a duration such as 30m, 2h or 1d.")) from None


def _suggested_queues(alias: str) -> list[str]:
    """Return the queue names to suggest: those in TASKS, and those used by existing tasks."""
    configured = [name for parameters in settings.TASKS.values() for name in parameters.get("QUEUES", ())]
    return [visible(name) for name in dict.fromkeys([*configured, *filters.load_filter_names(alias).queue])]


def _is_select_across(request: HttpRequest) -> bool:
    return request.POST.get("select_across") == "1"


def _posted_ids(request: HttpRequest) -> list[UUID]:
    """The selected ids, without duplicates.

    Raises:
        BadRequest: one of them is not an id.
    """
    try:
        return list(dict.fromkeys(map(UUID, request.POST.getlist(ACTION_CHECKBOX_NAME))))
    except ValueError as error:
        raise BadRequest("Invalid id.") from error
