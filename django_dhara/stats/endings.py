"""Finds out how a problem has ended, for its all-clear. A sentence says only what has been checked."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import datetime
from itertools import takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara.humanize import format_capped_count, format_number, isolate_name
from django_dhara.models import Schedule, Slot, Task
from django_dhara.operate import fleet
from django_dhara.stats.current import COUNT_LIMIT, QueueBacklog, WorkerInfo
from django_dhara.stats.recovery import awaits_retry, read_runs

if TYPE_CHECKING:
    from django_dhara.stats.held_problems import HeldSummary


class Ended(NamedTuple):
    """A problem that the overview no longer has. The fields from `kind` to `subject` are those of its item."""

    database: str
    alive: list[WorkerInfo]
    waiting: Sequence[QueueBacklog]
    held: Sequence[HeldSummary]
    kind: str
    backend: str
    queue: str
    function: str
    subject: str
    began_at: datetime

    @property
    def name(self) -> str:
        return isolate_name(self.function or self.queue or self.subject)


def describe_backend(ended: Ended) -> str:
    if any((each.backend, each.status) == (ended.backend, "alive") for each in ended.alive):
        return _("A worker is running again.")
    return _("No task needs a worker now, but there is still no worker.")


def describe_queue(ended: Ended) -> str:
    key = ended.backend, ended.queue
    if any(each.paused_at and (each.backend, each.queue) == key for each in ended.waiting):
        return _("Queue %s was paused, so its tasks wait until it is resumed.") % ended.name
    if not any(worker.serves(*key) for worker in ended.alive):
        return _("No task in queue %s needs a worker now, but no worker serves it.") % ended.name
    if ended.kind in ("behind", "function_missing"):
        return _("Queue %s is no longer behind.") % ended.name
    return _("A worker now serves queue %s.") % ended.name


def describe_function(ended: Ended) -> str:
    return _describe_runs(ended) + _describe_retries(ended)


def _describe_retries(ended: Ended) -> str:
    if not awaits_retry(ended.database, ended.function):
        return ""
    return " " + _("Some of its tasks have failed, and are still waiting for a retry.")


def _describe_runs(ended: Ended) -> str:
    [minutes] = read_runs(ended.database, [ended.function]).values()
    if not minutes:
        return _("%s has not failed for an hour, but has not completed a run either.") % ended.name
    latest = [*takewhile(lambda runs: not runs.failed, minutes)] or minutes[:5]
    completed, failed = map(sum, zip(*latest, strict=True))
    return _("%(function)s works again. Latest runs: %(completed)s completed, %(failed)s failed.") % {
        "function": ended.name,
        "completed": format_number(completed),
        "failed": format_number(failed),
    }


def describe_lasting_failures(ended: Ended) -> str:
    text = _("No task of %s keeps failing now.") % ended.name
    if dead_letters(ended.database, ended.function).filter(finished_at__gt=ended.began_at).exists():
        text += " " + _("Some of its tasks have died in the meantime.")
    return text


def describe_dead(ended: Ended) -> str:
    return _describe_dead_letters(ended) + _describe_retries(ended)


def dead_letters(database: str, function: str) -> Any:
    return Task.objects.using(database).dead_letters().filter(function=function, finished_at__isnull=False)


def _describe_dead_letters(ended: Ended) -> str:
    if not (count := dead_letters(ended.database, ended.function).values("function")[:COUNT_LIMIT].count()):
        return _("%s has no dead letters left.") % ended.name
    return ngettext(
        "%(function)s has no dead letters from the last hour. %(number)s older task is still dead.",
        "%(function)s has no dead letters from the last hour. %(number)s older tasks are still dead.",
        count,
    ) % {"function": ended.name, "number": format_capped_count(count, COUNT_LIMIT)}


def describe_worker(ended: Ended) -> str:
    worker = fleet.workers(ended.database).filter(id=ended.subject).first()
    if worker is None:
        return _("Worker %s was removed from the list of workers.") % ended.name
    text = {
        fleet.Status.STOPPED: _("Worker %s has stopped."),
        fleet.Status.LOST: _("Worker %s has been gone for an hour, and is no longer expected back."),
    }.get(worker.status, _("Worker %s is back."))
    return text % isolate_name(worker.name)


def describe_schedules(ended: Ended) -> str:
    schedules = Schedule.objects.using(ended.database).filter(backend=ended.backend, function=ended.function)
    if not schedules.exists():
        return _("%s no longer has a schedule.") % ended.name
    if not schedules.filter(paused_at=None).exists():
        return _("The schedules of %s were paused.") % ended.name
    if ended.kind == "schedule_missed":
        slots = Slot.objects.using(ended.database).filter(schedule_id__in=schedules.values("id"))
        if slots.filter(at__gt=ended.began_at).exclude(outcome=Slot.Outcome.SKIPPED).exists():
            return _("A schedule of %s has started a task since the missed slot.") % ended.name
    return {
        "schedule_late": _("The active schedules of %s are on time."),
        "schedule_skipping": _("The active schedules of %s no longer skip slots."),
        "schedule_dead": _("No active schedule of %s has several dead tasks in a row now."),
        "schedule_missed": _("No active schedule of %s has missed a slot for a day, but none has run since."),
    }[ended.kind] % ended.name


def describe_held(ended: Ended) -> str:
    lanes = [backlog.lane for each in ended.held if each.backend == ended.backend for backlog in each.due]
    if not any((lane.queue, lane.function) == (ended.queue, ended.function) for lane in lanes):
        return _("No unpaused task of %s is waiting for a limit now.") % ended.name
    if ended.kind == "limit_unknown":
        return _("The tasks of %s are no longer stuck behind an unknown limit.") % ended.name
    return _("No task of %s has been waiting for a limit for over an hour.") % ended.name
