"""Cancel or retry all tasks that match. This is a bulk change, as in the admin; each call continues it."""

from __future__ import annotations

from functools import partial
from itertools import chain
from typing import Any
from uuid import UUID

from django.http import HttpRequest

from django_dhara.api import decision, filters, schemas, scope
from django_dhara.api.access import CANCEL, CHANGE, RETRY, VIEW_TASKS, Caller, get_caller
from django_dhara.api.problems import Problem, unavailable_error
from django_dhara.api.service import endpoint
from django_dhara.lifecycle import Tally
from django_dhara.models import BulkChange
from django_dhara.operate import bulk, tasks
from django_dhara.tasks import backends
from django_dhara.telemetry import log_lines

_TAG = "changes"
#: What a caller needs to continue or stop a change.
_VERB_REQUIREMENTS = {"cancel": CANCEL, "revive": RETRY}


@endpoint("POST", "/tasks/cancel", tag=_TAG, needs=CANCEL, answers={200: schemas.Change})
def cancel_tasks(request: HttpRequest, selection: schemas.CancelSelection) -> schemas.Change:
    """Cancel all tasks that currently match the filters.

    Each request changes tasks for about half a second. Continue the change for as long as `more` is true.
    """
    return _start_change(request, "cancel", selection, selection.status)


@endpoint("POST", "/tasks/retry", tag=_TAG, needs=RETRY, answers={200: schemas.Change})
def retry_tasks(request: HttpRequest, selection: schemas.RetrySelection) -> schemas.Change:
    """Retry all tasks that currently match the filters.

    Each request changes tasks for about half a second. Continue the change for as long as `more` is true.
    """
    return _start_change(request, "revive", selection, selection.status)


def _start_change(request: HttpRequest, verb: tasks.Verb, selection: Any, status: str) -> schemas.Change:
    backend, caller = scope.backend(selection.backend), get_caller(request)
    alias = backend.settings.database
    asked = filters.build_search(selection, status, backend.alias, caller)
    if asked is None:
        raise Problem("forbidden", f"This token is not valid for the queue {selection.queue!r}.", field="queue")
    with scope.time_limited_transaction(alias):
        change = bulk.create(alias, verb, asked, reason="By the API", user_name=caller.name)
    log_lines.API_BULK_BEGUN.log(caller=caller.name, change_id=change.pk, verb=verb, search=change.search)
    return _run_step(alias, change, caller)


def _run_step(alias: str, change: BulkChange, caller: Caller) -> schemas.Change:
    def check_queues(change: BulkChange, tally: Tally) -> None:
        refusal = unavailable_error("A task was moved to another queue during this call. Try again.")
        decision.require_tasks(caller, alias, chain.from_iterable(tally.changed.values()), refusal)

    step = bulk.step if decision.allows(caller, decision.AllQueues()) else partial(bulk.step, on_changed=check_queues)
    with scope.time_limited_transaction(alias):
        return _serialize_change(step(alias, change.pk))


@endpoint("GET", "/changes/{uuid:change_id}", tag=_TAG, needs=VIEW_TASKS, answers={200: schemas.Change})
def get_change(request: HttpRequest, change_id: UUID) -> schemas.Change:
    """Show the progress of a change."""
    return _serialize_change(_find_change(change_id, get_caller(request))[1])


@endpoint("POST", "/changes/{uuid:change_id}/continue", tag=_TAG, needs=CHANGE, answers={200: schemas.Change})
def continue_change(request: HttpRequest, change_id: UUID) -> schemas.Change:
    """Continue a change for about half a second.

    This needs the same permissions as starting it.
    """
    alias, change = _get_permitted_change(request, change_id)
    return _run_step(alias, change, get_caller(request))


@endpoint("DELETE", "/changes/{uuid:change_id}", tag=_TAG, needs=CHANGE, answers={200: schemas.Change})
def stop_change(request: HttpRequest, change_id: UUID) -> schemas.Change:
    """Stop a change; tasks that it has changed stay changed.

    This needs the same permissions as starting it.
    """
    alias, change = _get_permitted_change(request, change_id)
    with scope.time_limited_transaction(alias):
        is_stopped = bulk.stop(alias, change.pk)
        change = BulkChange.objects.using(alias).get(pk=change.pk)
    if is_stopped:
        log_lines.API_BULK_STOPPED.log(caller=get_caller(request).name, change_id=change.pk)
    return _serialize_change(change)


def _get_permitted_change(request: HttpRequest, change_id: UUID) -> tuple[str, BulkChange]:
    """Return a change and its database, if this caller has the permission that is needed to start such a change."""
    caller = get_caller(request)
    alias, change = _find_change(change_id, caller)
    needs = _VERB_REQUIREMENTS.get(change.verb)
    if needs is None or not caller.may(needs):
        raise Problem("forbidden", f"To continue or stop this change, you need the permission for {change.verb!r}.")
    return alias, change


def _find_change(change_id: UUID, caller: Caller) -> tuple[str, BulkChange]:
    """A change, and its database. A caller that is limited to some queues sees only its own changes."""
    for alias in backends.database_aliases():
        with scope.time_limited_transaction(alias):
            change = BulkChange.objects.using(alias).filter(pk=change_id).first()
        if change is not None and decision.allows(caller, change):
            return alias, change
    raise Problem("not-found", f"There is no change {change_id}, or you do not have permission to see it.")


def _serialize_change(change: BulkChange) -> schemas.Change:
    counts = {"retried" if answer == "revived" else answer: number for answer, number in change.counts.items()}
    return schemas.Change(
        id=change.pk,
        verb="retry" if change.verb == "revive" else change.verb,
        search=change.search,
        counts=counts,
        more=change.finished_at is None and change.stopped_at is None,
        begun_by=change.user_name,
        begun_at=change.created_at,
        stopped_at=change.stopped_at,
        finished_at=change.finished_at,
    )
