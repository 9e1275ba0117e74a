"""Endpoints for queues, workers and statistics. They use the same queries as the admin's pages."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from django.db.models import F
from ninja import Query

from django_dhara.api import decision, schemas, scope
from django_dhara.api.access import PAUSE, VIEW_QUEUES, VIEW_TASKS, VIEW_WORKERS, Caller, Request
from django_dhara.api.problems import Problem, as_problem
from django_dhara.api.service import endpoint
from django_dhara.encoding.payload import plain
from django_dhara.operate import fleet
from django_dhara.operate.queues import pause, resume
from django_dhara.stats import aggregates, current
from django_dhara.stats.aggregates import RANGES
from django_dhara.stats.current import QueueBacklog
from django_dhara.stats.record import COUNTED
from django_dhara.stats.tally import Tally
from django_dhara.tasks.options import check_queue
from django_dhara.telemetry import log_lines

#: The maximum number of rows in a list that is not paginated.
_MAX_ROWS = 500


@endpoint(tag="queues", needs=VIEW_QUEUES)
def list_queues(request: Request, query: Query[schemas.BackendQuery]) -> schemas.Queues:
    """List a backend's queues (up to 500). A queue is listed if it is in TASKS, has unfinished tasks, or is paused."""
    backend, caller = scope.backend(query.backend), request.auth
    alias = backend.settings.database
    with scope.time_limited_transaction(alias):
        backlogs = {row.queue: row for row in current.waiting(alias, backend.alias)}
        active_counts = fleet.count_active_tasks(alias)
    active_queues = {queue for backend_alias, queue in active_counts if backend_alias == backend.alias}
    queues = []
    for name in sorted(_allowed_queues({*backlogs, *active_queues, *backend.queues, *caller.queues}, caller)):
        backlog = backlogs.get(name, QueueBacklog(backend.alias, name))
        queues.append(_serialize_queue(backlog, active_counts.get((backend.alias, name), fleet.ActiveCounts(0, 0))))
    return schemas.Queues(queues=queues[:_MAX_ROWS])


def _serialize_queue(backlog: QueueBacklog, active_counts: fleet.ActiveCounts) -> schemas.Queue:
    return schemas.Queue(
        name=backlog.queue,
        backend=backlog.backend,
        paused=backlog.paused_at is not None,
        paused_at=backlog.paused_at,
        ready=backlog.ready,
        scheduled=backlog.scheduled,
        retrying=backlog.retries,
        running=active_counts.running,
        suspects=active_counts.suspects,
        awaiting=backlog.awaiting,
        in_line=backlog.in_line,
        collected=backlog.collected.number,
        at_least=backlog.is_capped or backlog.is_held_capped or backlog.collected.is_capped,
        oldest_ready_at=backlog.ready_since,
    )


@endpoint(tag="queues", needs=PAUSE, is_repeatable=True)
def pause_queue(request: Request, name: str, query: Query[schemas.BackendQuery]) -> schemas.Paused:
    """Pause a queue. Workers stop claiming its tasks, and durable tasks stop between steps."""
    return _set_paused(request, name, query, paused=True)


@endpoint(tag="queues", needs=PAUSE, is_repeatable=True)
def resume_queue(request: Request, name: str, query: Query[schemas.BackendQuery]) -> schemas.Paused:
    """Resume a queue."""
    return _set_paused(request, name, query, paused=False)


def _set_paused(request: Request, name: str, query: schemas.BackendQuery, *, paused: bool) -> schemas.Paused:
    backend, caller = scope.backend(query.backend), request.auth
    with as_problem(ValueError, "not-found"):
        check_queue(name, "queue")
    not_found = Problem("not-found", f"There is no queue {plain(name)!r}, or you do not have permission to change it.")
    decision.require(caller, name, not_found)
    try:
        with scope.time_limited_transaction(backend.settings.database):
            set_state = pause if paused else resume
            changed = set_state(name, backend=backend.alias)
    except ValueError as error:
        # The original error lists all of the backend's queues, so hide it from queue-restricted callers.
        raise not_found if caller.queues else Problem("not-found", str(error)) from None
    if changed:
        verb_name = "pause" if paused else "resume"
        log_lines.API_QUEUE_CHANGED.log(caller=caller.name, verb=verb_name, queue=name, backend=backend.alias)
    with scope.time_limited_transaction(backend.settings.database):
        is_known = fleet.is_known(backend, name)
    return schemas.Paused(name=name, backend=backend.alias, paused=paused, changed=changed, known=is_known)


def _allowed_queues(queues: Iterable[str], caller: Caller) -> list[str]:
    return [queue for queue in queues if decision.allows(caller, queue)]


@endpoint(tag="workers", needs=VIEW_WORKERS)
def list_workers(request: Request, query: Query[schemas.BackendQuery]) -> schemas.Workers:
    """List the workers of a backend."""
    backend, caller = scope.backend(query.backend), request.auth
    alias = backend.settings.database
    with scope.time_limited_transaction(alias):
        rows = fleet.workers(alias).filter(backend=backend.alias)
        workers = list(rows.order_by(F("stopped_at").desc(nulls_first=True), "-heartbeat_at", "pk")[: fleet.MAX_ROWS])
    return schemas.Workers(
        workers=[_serialize_worker(row, caller) for row in workers if decision.allows(caller, row)][:_MAX_ROWS]
    )


def _serialize_worker(row: Any, caller: Caller) -> schemas.Worker:
    fields = {name: getattr(row, name) for name in schemas.Worker.model_fields}
    for name in ("queues", "exclude_queues"):
        fields[name] = _allowed_queues(fleet.parse_queue_names(fields[name]), caller)
    return schemas.Worker(**fields)


@endpoint(tag="stats", needs=VIEW_TASKS)
def get_stats(request: Request, query: Query[schemas.StatsQuery]) -> schemas.Stats:
    """Show the current task counts, and statistics for a recent period by queue and function.

    For a token that is limited to some queues, the counts of other queues are left out, and `now` is null.
    """
    backend, caller = scope.backend(query.backend), request.auth
    alias = backend.settings.database
    has_all_queues = decision.allows(caller, decision.AllQueues())
    with scope.time_limited_transaction(alias):
        history = aggregates.history(alias, backend.alias, RANGES[query.range])
        now = schemas.Now(**current.count_by_status(alias, backend.alias)._asdict()) if has_all_queues else None
    pairs = [
        _serialize_function_stats(pair, tally)
        for pair, tally in history.pairs.items()
        if decision.allows(caller, pair[0])
    ]
    return schemas.Stats(backend=backend.alias, range=query.range, now=now, functions=pairs)


def _serialize_function_stats(pair: tuple[str, str], tally: Tally) -> schemas.FunctionStats:
    times: dict[str, Any] = {
        f"{name}_p{percent}": percentile(percent / 100)
        for name, percentile in (("latency", tally.latency), ("run", tally.run_time))
        for percent in (50, 95, 99)
    }
    counts: dict[str, Any] = {name: tally.counts[name] for name in COUNTED}
    return schemas.FunctionStats(queue=pair[0], type=pair[1], **counts, **times)
