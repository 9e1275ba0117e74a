"""Schedules: list, show, set, pause, resume, run now, remove.

The addresses of verbs are declared first, since a name may have slashes.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from itertools import islice
from typing import Any, TypeVar
from zoneinfo import available_timezones

from django.db.models import CharField, Q, QuerySet, TextField
from django.db.models.expressions import RawSQL
from django.db.models.functions import Cast
from django.http import HttpRequest
from django.utils import translation
from ninja import Query

from django_dhara import cron, every, models, registry, schedules, search
from django_dhara.access import waiting
from django_dhara.api import calls, finding, planned, scope, shown
from django_dhara.api.access import (
    PAUSE_SCHEDULE,
    REMOVE_SCHEDULE,
    RUN_SCHEDULE,
    SEE_SCHEDULES,
    SET_SCHEDULE,
    Caller,
    caller_of,
)
from django_dhara.api.problems import Problem
from django_dhara.api.schemas import NewTask, OfBackend
from django_dhara.api.service import endpoint
from django_dhara.backend import DharaBackend
from django_dhara.database import sql
from django_dhara.encoding.payload import check_text, plain
from django_dhara.errors import ArgumentsError, PayloadError, ScheduleError
from django_dhara.humanize import plain as without_isolates
from django_dhara.operate import fleet
from django_dhara.recurrence import Recurrence
from django_dhara.scheduling.define import MAX_NAME_LENGTH, declared, define, definition, recurrence_of
from django_dhara.stats.schedules import SCHEDULE_STATUS, troubled
from django_dhara.stats.trouble import of_schedules
from django_dhara.tasks import Call, backend_of
from django_dhara.telemetry import log_lines
from django_dhara.timing import utc

_TAG = "schedules"
#: The number of next slots in an answer.
_NEXT = 5

_T = TypeVar("_T")


@endpoint(
    "POST", "/schedules/{path:name}/pause", tag=_TAG, needs=PAUSE_SCHEDULE, answers={200: planned.ScheduleChanged}
)
def pause_schedule(request: HttpRequest, name: str, query: Query[OfBackend]) -> planned.ScheduleChanged:
    """Pause a schedule. It starts nothing until it is resumed."""
    return _changed(request, name, query, "pause")


@endpoint(
    "POST", "/schedules/{path:name}/resume", tag=_TAG, needs=PAUSE_SCHEDULE, answers={200: planned.ScheduleChanged}
)
def resume_schedule(request: HttpRequest, name: str, query: Query[OfBackend]) -> planned.ScheduleChanged:
    """Resume a schedule. It continues with the first slot from now."""
    return _changed(request, name, query, "resume")


@endpoint("POST", "/schedules/{path:name}/run", tag=_TAG, needs=RUN_SCHEDULE, answers={200: planned.ScheduleRun})
def run_schedule(request: HttpRequest, name: str, query: Query[OfBackend]) -> planned.ScheduleRun:
    """Start a task of a schedule now, even if it is paused. Its slots stay as they are."""
    backend, caller = _asked(request, query)
    _found(name, backend, caller)
    with scope.limited(backend.settings.database):
        task_id: Any = schedules.run_now(name, backend=backend.alias)
    if task_id is None:
        raise _unknown(name)
    _log(caller, "run", name, backend)
    return planned.ScheduleRun(name=name, backend=backend.alias, task_id=task_id)


@endpoint("GET", "/schedules", tag=_TAG, needs=SEE_SCHEDULES, answers={200: planned.Schedules})
def list_schedules(request: HttpRequest, query: Query[planned.OfSchedules]) -> planned.Schedules:
    """List the schedules of a backend by name."""
    scope.refuse_unknown(request, planned.OfSchedules)
    backend, caller = scope.backend(query.backend), caller_of(request)
    rows = _rows(backend, caller)
    if query.status is not None:
        rows = rows.filter(status=query.status)
    if query.type is not None:
        rows = rows.filter(function=query.type)
    try:
        rows = rows.filter(name__gt=finding.decoded(query.cursor)).order_by("name")
    except search.CursorError:
        raise Problem("invalid", "This cursor is not valid for this list.", field="cursor") from None
    with scope.limited(backend.settings.database):
        found = list(rows[: query.limit + 1])
    more = finding.encoded(found[query.limit - 1].name) if len(found) > query.limit else None
    page = [planned.ScheduleSummary(**_summary(row)) for row in found[: query.limit]]
    return planned.Schedules(schedules=page, next=more)


@endpoint("GET", "/schedules/{path:name}", tag=_TAG, needs=SEE_SCHEDULES, answers={200: planned.Schedule})
def get_schedule(request: HttpRequest, name: str, query: Query[OfBackend]) -> planned.Schedule:
    """Show a schedule, with its next slots, its last task, and what is wrong."""
    backend, caller = _asked(request, query)
    return _shown(_found(name, backend, caller), backend, caller)


@endpoint(
    "PUT",
    "/schedules/{path:name}",
    tag=_TAG,
    needs=SET_SCHEDULE,
    answers={200: planned.Schedule},
    problems=(409,),
)
def set_schedule(
    request: HttpRequest, name: str, item: planned.NewSchedule, query: Query[OfBackend]
) -> planned.Schedule:
    """Make a schedule, or change the one with this name. Nothing starts by that.

    A schedule whose times stay the same keeps its next slot. Those of the code and of the admin cannot be changed here.
    """
    scope.refuse_unknown(request, OfBackend)
    caller = caller_of(request)
    _check_name(name)
    task = item.model_dump(include={"type", "payload", "queue", "priority"})
    call = calls.call_of(NewTask.model_validate(task), caller)
    backend = backend_of(call.task)
    if query.backend not in (None, backend.alias):
        detail = f"{item.type} belongs to the backend {backend.alias!r}, and so does its schedule."
        raise Problem("invalid", detail, field="backend")
    when = _recurrence(item)
    with scope.limited(backend.settings.database):
        _check_owner(name, backend, caller)
        _set(name, when, call, item)
    _log(caller, "set", name, backend)
    return _shown(_found(name, backend, caller), backend, caller)


@endpoint(
    "DELETE",
    "/schedules/{path:name}",
    tag=_TAG,
    needs=REMOVE_SCHEDULE,
    answers={200: planned.ScheduleChanged},
    problems=(409,),
)
def remove_schedule(request: HttpRequest, name: str, query: Query[OfBackend]) -> planned.ScheduleChanged:
    """Remove a schedule and its history. Its tasks stay.

    One that the code declares would come back with the next worker. Pause it instead.
    """
    backend, caller = _asked(request, query)
    row = _found(name, backend, caller)
    if row.source == models.Schedule.Source.CODE and name in declared(backend.alias):
        detail = f"The code of {row.function} declares this schedule. Remove it there, or pause it."
        raise Problem("other-source", detail, field="name")
    return _changed(request, name, query, "remove")


# -------------------------------------------------------------------------------------------------------------- finding


def _asked(request: HttpRequest, query: OfBackend) -> tuple[DharaBackend, Caller]:
    scope.refuse_unknown(request, OfBackend)
    return scope.backend(query.backend), caller_of(request)


def _rows(backend: DharaBackend, caller: Caller) -> QuerySet[Any]:
    """The schedules that this caller may see. Columns with JSON are read as text; see `shown`."""
    rows: QuerySet[Any] = models.Schedule.objects.using(backend.settings.database).filter(backend=backend.alias)
    if caller.queues:
        own = Q(function__in=scope.functions(caller)) & ~Q(options__has_key="queue_name")
        rows = rows.filter(Q(options__queue_name__in=caller.queues) | own)
    texts = {f"{name}_text": Cast(name, TextField()) for name in ("payload", "options")}
    status = RawSQL(SCHEDULE_STATUS, (), output_field=CharField())  # noqa: S611 - a constant
    found: QuerySet[Any] = rows.defer("payload", "options").annotate(status=status, **texts)
    return found


def _found(name: str, backend: DharaBackend, caller: Caller) -> Any:
    try:
        check_text(name, "name", max_length=MAX_NAME_LENGTH)
    except PayloadError:
        raise _unknown(name) from None
    with scope.limited(backend.settings.database):
        row = _rows(backend, caller).filter(name=name).first()
    if row is None:
        raise _unknown(name)
    return row


def _unknown(name: str) -> Problem:
    return Problem("not-found", f"There is no schedule {plain(name)!r}, or you may not see it.")


def _changed(request: HttpRequest, name: str, query: OfBackend, verb: str) -> planned.ScheduleChanged:
    backend, caller = _asked(request, query)
    _found(name, backend, caller)
    with scope.limited(backend.settings.database):
        changed = getattr(schedules, verb)(name, backend=backend.alias)
    if changed:
        _log(caller, verb, name, backend)
    return planned.ScheduleChanged(name=name, backend=backend.alias, changed=changed)


def _log(caller: Caller, verb: str, name: str, backend: DharaBackend) -> None:
    log_lines.API_SCHEDULE_CHANGED.log(caller=caller.name, verb=verb, schedule=name, backend=backend.alias)


# -------------------------------------------------------------------------------------------------------------- setting


def _check_name(name: str) -> None:
    try:
        check_text(name, "name", max_length=MAX_NAME_LENGTH)
    except PayloadError as error:
        raise Problem("invalid", f"{error}.", field="name") from None


def _check_owner(name: str, backend: DharaBackend, caller: Caller) -> None:
    """Refuse to change a schedule of another source, or of a queue that the caller may not use."""
    rows = models.Schedule.objects.using(backend.settings.database).filter(backend=backend.alias, name=name)
    source = rows.values_list("source", flat=True).first()
    if source is None:
        return
    if not _rows(backend, caller).filter(name=name).exists():
        raise Problem("forbidden", f"There is a schedule {name!r} that you may not change.", field="name")
    if source != models.Schedule.Source.PROGRAM:
        detail = f"There is a schedule {name!r} already, made by the {source.lower()}. Use another name."
        raise Problem("other-source", detail, field="name")


def _set(name: str, when: Recurrence, call: Call, item: planned.NewSchedule) -> None:
    try:
        backend = backend_of(call.task)
        wanted = definition(name, "PROGRAM", when, call, max_bytes=backend.settings.max_payload_bytes)
        define(sql.on(backend.settings.database), backend.alias, [wanted], by_api=True)
    except (ArgumentsError, PayloadError) as error:
        raise calls.unfit(error, item.payload) from None
    except ScheduleError as error:
        raise Problem("invalid", str(error), field="type") from None


def _recurrence(item: planned.NewSchedule) -> Recurrence:
    """The times of a request. The options are tried one after the other, so that an error can name its field."""
    options: dict[str, Any] = {}
    for field in ("missed", "overlap", "jitter", "start", "end"):
        if (value := getattr(item, field)) is not None:
            options[field] = value
            _tried(field, lambda: every(minutes=1, **options))
    if item.start and item.end and item.end < item.start:
        raise Problem("invalid", "end is before start.", field="end")
    if (item.cron is None) == (item.every is None):
        raise Problem("invalid", "Give either cron or every.", field="cron")
    if item.cron is None:
        if item.tz is not None:
            raise Problem("invalid", "Only cron has a time zone.", field="tz")
        return _tried("every", lambda: every(timedelta(seconds=item.every or 0), **options))
    zone = _zone(item.tz or "")
    _tried("tz", lambda: cron("@daily", tz=zone))
    return _tried("cron", lambda: cron(" ".join((item.cron or "").split()), tz=zone, **options))


def _tried(field: str, make: Callable[[], _T]) -> _T:
    try:
        return make()
    except (ScheduleError, OverflowError) as error:
        raise Problem("invalid", str(error), field=field) from None


def _zone(name: str) -> str:
    """The name of a time zone as the database of time zones spells it."""
    wanted = name.strip().replace(" ", "_")
    known = {each.lower(): each for each in available_timezones()} if wanted else {}
    return known.get(wanted.lower(), name)


# -------------------------------------------------------------------------------------------------------------- showing


def _summary(row: Any) -> dict[str, Any]:
    return {
        "name": row.name,
        "backend": row.backend,
        "type": row.function,
        "source": row.source,
        "status": row.status,
        "queue": _options(row).get("queue_name") or getattr(registry.known(row.function), "queue_name", None),
        "cron": row.cron or None,
        "every": row.every_seconds,
        "tz": row.time_zone or None,
        "next_slot": row.next_slot,
        "last_slot": row.last_slot,
        "skipped": row.skipped,
    }


def _options(row: Any) -> dict[str, Any]:
    found = shown.read(row.options_text)
    return found if isinstance(found, dict) else {}


def _shown(row: Any, backend: DharaBackend, caller: Caller) -> planned.Schedule:
    return planned.Schedule(
        **_summary(row),
        payload=shown.payload(row.function, row.payload_text),
        priority=_options(row).get("priority"),
        overlap="allow" if row.may_overlap else "skip",
        missed=row.makes_up,
        jitter=row.jitter_seconds,
        start=row.starts_at,
        end=row.ends_at,
        next=_next(row),
        last_task=_last_task(row, backend, caller),
        troubles=_troubles(row.name, backend),
    )


def _next(row: Any) -> list[Any]:
    if row.paused_at is not None or row.next_slot is None:
        return []
    try:
        return [row.next_slot, *islice(recurrence_of(row).upcoming(utc(row.next_slot)), _NEXT - 1)]
    except ValueError:  # another program has written times that are none
        return [row.next_slot]


def _last_task(row: Any, backend: DharaBackend, caller: Caller) -> Any:
    alias = backend.settings.database
    with scope.limited(alias):
        found = waiting.read(models.Task.objects.using(alias).filter(id=row.last_task_id), *shown.HEAVY)
    return next((shown.summary(task, caller) for task in found if caller.has(task.queue)), None)


def _troubles(name: str, backend: DharaBackend) -> list[str]:
    alias = backend.settings.database
    with scope.limited(alias):
        found = troubled(sql.on(alias), backend.alias, name)
        is_served = fleet.workers(alias).filter(backend=backend.alias, status=fleet.Status.ALIVE).exists()
    served = {backend.alias} if is_served else set[str]()
    with translation.override("en"):
        return [without_isolates(of_schedules(each, served).sentence) for each in found]
