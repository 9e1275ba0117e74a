"""Endpoints that cancel, retry or run all tasks that match a set of filters.

As in the admin, the first request creates a `BulkChange`. Each later request processes another batch of the tasks.
"""

from __future__ import annotations

from itertools import chain
from typing import Any
from uuid import UUID

from django_dhara import search
from django_dhara.api import decision, filters, schemas, scope
from django_dhara.api.access import CANCEL, CHANGE, RETRY, RUN_NOW, VIEW_TASKS, Caller, Request
from django_dhara.api.problems import Problem, unavailable_error
from django_dhara.api.service import endpoint
from django_dhara.api.tasks import require_parts
from django_dhara.api.warnings import retry_warnings
from django_dhara.models import BulkChange
from django_dhara.operate import bulk, tasks
from django_dhara.operate.transitions import ChangeResult
from django_dhara.tasks import backends, shards
from django_dhara.telemetry import log_lines

_TAG = "changes"
#: The access that is required to continue or stop a bulk change, for each operation.
_VERB_REQUIREMENTS = {"cancel": CANCEL, "revive": RETRY, "run_now": RUN_NOW}


@endpoint(tag=_TAG, needs=CANCEL)
def cancel_tasks(request: Request, selection: schemas.CancelSelection) -> schemas.Change:
    """Cancel all tasks that currently match the filters.

    Each request processes tasks for about half a second. Call the `continue` endpoint until `more` is false.
    """
    return _start_change(request, "cancel", selection, selection.status)


@endpoint(tag=_TAG, needs=RETRY)
def retry_tasks(request: Request, selection: schemas.RetrySelection) -> schemas.Change:
    """Retry all tasks that currently match the filters.

    Each request processes tasks for about half a second. Call the `continue` endpoint until `more` is false.
    """
    return _start_change(request, "revive", selection, selection.status)


@endpoint(tag=_TAG, needs=RUN_NOW)
def run_tasks_now(request: Request, selection: schemas.RunNowSelection) -> schemas.Change:
    """Make all matching tasks due that are scheduled for later. Call the `continue` endpoint until `more` is false."""
    return _start_change(request, "run_now", selection, selection.status or "PENDING,HELD")


def _start_change(request: Request, verb: tasks.Verb, selection: Any, status: str) -> schemas.Change:
    backend, caller = scope.backend(selection.backend), request.auth
    alias = backend.settings.database
    task_search = filters.build_search(selection, status, backend.alias, caller)
    queues = filters.split_names(selection.queue, "queue") if selection.queue else []
    if task_search is None or not all(decision.allows(caller, queue) for queue in queues):
        raise Problem("forbidden", f"This token is not valid for the queue {selection.queue!r}.", field="queue")
    arguments = selection.model_dump(include={"spread", "subtasks", "accept_changes"}, exclude_none=True)
    with scope.time_limited_transaction(alias):
        change = bulk.create(alias, verb, task_search, arguments, reason="By the API", user_name=caller.name)
    shown = search.redact(change.search)
    log_lines.API_BULK_BEGUN.log(caller=caller.name, change_id=change.pk, verb=verb, search=shown)
    return _run_step(alias, change, caller)


def _run_step(alias: str, change: BulkChange, caller: Caller) -> schemas.Change:
    try:
        return _change_next_tasks(alias, change, caller)
    except Problem as error:
        if error.kind != "forbidden":
            raise
        bulk.stop(alias, change.pk)  # every later step would meet the same job
        raise Problem("forbidden", f"{error.detail} The bulk change {change.pk} was stopped there.") from None


def _change_next_tasks(alias: str, change: BulkChange, caller: Caller) -> schemas.Change:
    tallies: list[ChangeResult] = []

    def on_changed(change: BulkChange, tally: ChangeResult) -> None:
        tallies.append(tally)
        if not decision.allows(caller, decision.AllQueues()):
            require_parts(caller, alias, [*tally.parts, *tally.missed])
            error = unavailable_error("A task was moved to another queue during this request. Try again.")
            decision.require_tasks(caller, alias, chain.from_iterable(tally.changed.values()), error)

    with scope.time_limited_transaction(alias):
        answer = _serialize_change(bulk.step(alias, change.pk, on_changed=on_changed))
        retried_ids = [id_ for tally in tallies for id_ in tally.changed.get("revived", ())]
        answer.warnings = retry_warnings(alias, retried_ids, caller, sum(tally.resolved for tally in tallies))
    return answer


@endpoint(tag=_TAG, needs=VIEW_TASKS)
def get_change(request: Request, change_id: UUID) -> schemas.Change:
    """Show the progress of a bulk change."""
    return _serialize_change(_find_change(change_id, request.auth)[1])


@endpoint(tag=_TAG, needs=CHANGE, is_repeatable=True)
def continue_change(request: Request, change_id: UUID) -> schemas.Change:
    """Continue a bulk change for about half a second.

    This requires the same permissions as starting the change.
    """
    alias, change = _get_permitted_change(request, change_id)
    return _run_step(alias, change, request.auth)


@endpoint(tag=_TAG, needs=CHANGE)
def stop_change(request: Request, change_id: UUID) -> schemas.Change:
    """Stop a bulk change. Changes that were already made are not undone.

    This requires the same permissions as starting the change.
    """
    alias, change = _get_permitted_change(request, change_id)
    with scope.time_limited_transaction(alias):
        is_stopped = bulk.stop(alias, change.pk)
        change = BulkChange.objects.using(alias).get(pk=change.pk)
    if is_stopped:
        log_lines.API_BULK_STOPPED.log(caller=request.auth.name, change_id=change.pk)
    return _serialize_change(change)


def _get_permitted_change(request: Request, change_id: UUID) -> tuple[str, BulkChange]:
    """Return the database alias and the bulk change, if the caller has permission to start such a change."""
    caller = request.auth
    alias, change = _find_change(change_id, caller)
    requirement = _VERB_REQUIREMENTS.get(change.verb)
    if requirement is None or not caller.has_access(requirement):
        raise Problem("forbidden", f"You need the {change.verb!r} permission to continue or stop this bulk change.")
    return alias, change


def _find_change(change_id: UUID, caller: Caller) -> tuple[str, BulkChange]:
    """Return the database alias and the bulk change. Queue-restricted callers can only access their own changes."""

    def look(alias: str) -> tuple[str, BulkChange] | None:
        with scope.time_limited_transaction(alias):
            change = BulkChange.objects.using(alias).filter(pk=change_id).first()
        return (alias, change) if change is not None and decision.allows(caller, change) else None

    if found := shards.search(backends.database_aliases(), look):
        return found
    raise Problem("not-found", f"There is no bulk change {change_id}, or you do not have permission to see it.")


def _serialize_change(change: BulkChange) -> schemas.Change:
    counts = {"retried" if outcome == "revived" else outcome: number for outcome, number in change.counts.items()}
    return schemas.Change(
        id=change.pk,
        verb="retry" if change.verb == "revive" else change.verb,
        search=search.redact(change.search),
        counts=counts,
        spread=change.spread,
        more=change.finished_at is None and change.stopped_at is None,
        begun_by=change.user_name,
        begun_at=change.created_at,
        stopped_at=change.stopped_at,
        finished_at=change.finished_at,
    )
