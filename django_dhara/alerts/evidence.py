"""Finds out what the overview does not say: the error behind a problem, and how the problem has ended."""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from itertools import takewhile
from typing import Any, NamedTuple

from django.db.models import F, Sum
from django.db.models.functions import Now
from django.utils.translation import gettext as _
from django.utils.translation import ngettext

from django_dhara import search
from django_dhara.alerts.incidents import Incident
from django_dhara.database import sql
from django_dhara.humanize import format_capped_count, format_number, isolate_name
from django_dhara.models import Minute, Schedule, Slot, Task
from django_dhara.operate import fleet
from django_dhara.states import State
from django_dhara.stats import COUNT_LIMIT, Overview
from django_dhara.stats.rules import FAILED_SHARE
from django_dhara.telemetry.task_warnings import describe_kind


class Runs(NamedTuple):
    """The runs of a function in one minute."""

    completed: int
    failed: int


def read_runs(database: str, functions: Collection[str]) -> dict[str, list[Runs]]:
    """Return the minutes of the last hour in which each function has run, newest first.

    If a function has recovered within its last minute, the runs since then come first, like a minute of their own.
    """
    minutes = Minute.objects.using(database).filter(function__in=functions, minute__gt=Now() - timedelta(minutes=61))
    rows: Any = minutes.values_list("function", "minute").annotate(Sum("completed"), bad=Sum(F("failed") + F("lost")))
    runs: dict[str, list[Runs]] = {function: [] for function in functions}
    for function, _minute, *counts in rows.order_by("-minute"):
        if any(counts):
            runs[function].append(Runs(*counts))
    for function, own in runs.items():
        if own and all(own[0]) and (count := _count_since_recovery(database, function)):
            own.insert(0, Runs(count, 0))
    return runs


# No index leads from a function to its attempts, so only the newest are read.
_LAST_ERROR = f"""/* dhara:alert_error */
SELECT error_class, ended_at
FROM (SELECT id, task_id, error_class, ended_at FROM dhara_attempt ORDER BY id DESC LIMIT {COUNT_LIMIT}) AS run
WHERE (SELECT function FROM dhara_task WHERE id = run.task_id) = %(function)s ORDER BY id DESC LIMIT 1
"""


def _count_since_recovery(database: str, function: str) -> int:
    """Count the tasks that have completed since the last error, unless a failed task is left."""
    if not (rows := sql.on(database)(_LAST_ERROR, {"function": function})):
        return 0
    tasks, failed_at, minute = Task.objects.using(database).filter(function=function), rows[0][1], timedelta(minutes=1)
    if tasks.filter(state=State.DEAD, finished_at__gt=failed_at - minute).exists() or awaits_retry(database, function):
        return 0
    return tasks.filter(state=State.COMPLETED, finished_at__range=(failed_at, failed_at + minute)).count()


def works_again(minutes: Sequence[Runs]) -> bool:
    """Return whether the latest runs have completed. A busy function may have a few failures among them."""
    if not (minutes and minutes[0].completed):
        return False
    completed, failed = map(sum, zip(*minutes[:5], strict=True))
    return not minutes[0].failed or failed < FAILED_SHARE * (completed + failed)


def awaits_retry(database: str, function: str) -> bool:
    terms = search.parse("is:retrying -is:waiting").replaced("function", search.Value(function, exact=True))
    page = search.page(database, terms, size=1)
    if page.ids or page.looked.complete:
        return bool(page.ids)
    # The search has read only a part of a very long queue. Each of these conditions has an index.
    failed = Task.objects.using(database).filter(function=function, failures__gt=0)
    return failed.filter(state=State.PENDING, lost=0).exists() or failed.filter(state=State.HELD, awaits=None).exists()


def awaits_next_outcome(database: str, incident: Incident) -> bool:
    """Return whether a schedule's newest task is unfinished, and the one before it is dead."""
    return bool(sql.on(database)(_AWAITS_OUTCOME, {"backend": incident.backend, "function": incident.function}))


_AWAITS_OUTCOME = """/* dhara:alert_schedule */
SELECT 1 FROM dhara_schedule AS schedule
WHERE backend = %(backend)s AND function = %(function)s AND paused_at IS NULL
  AND (SELECT finished_at IS NULL FROM dhara_task WHERE id = last_task_id)
  AND (SELECT task.state FROM dhara_slot AS slot JOIN dhara_task AS task ON task.id = slot.task_id
       WHERE slot.schedule_id = schedule.id AND task.finished_at IS NOT NULL
       ORDER BY slot.slot DESC LIMIT 1) = 'DEAD'
LIMIT 1
"""


def find_error_class(database: str, incident: Incident) -> str:
    """Return the path of the latest error's class, or "" if the problem is not about errors."""
    rows: Any = ()
    if incident.kind == "failing":
        rows = sql.on(database)(_LAST_ERROR, {"function": incident.function})
    elif incident.kind in ("dead", "schedule_dead", "upstream_dead"):
        rows = _dead_letters(database, incident).order_by("-finished_at").values_list("error_class")[:1]
    return next((path for path, *_rest in rows if path), "")


def _dead_letters(database: str, incident: Incident) -> Any:
    return Task.objects.using(database).dead_letters().filter(function=incident.function, finished_at__isnull=False)


class Ended(NamedTuple):
    """A problem that the overview no longer has."""

    database: str
    overview: Overview
    incident: Incident

    @property
    def subject(self) -> str:
        return str(json.loads(self.incident.key)[-1])

    @property
    def name(self) -> str:
        return isolate_name(self.incident.function or self.incident.queue or self.subject)


def describe_end(ended: Ended) -> str:
    """Say how a problem has ended. Return "" for a kind that only a newer version knows."""
    describe = ENDINGS.get(ended.incident.kind)
    text = describe(ended) if describe else ""
    if ended.incident.kind in ("failing", "dead") and awaits_retry(ended.database, ended.incident.function):
        text += " " + _("Some of its tasks have failed, and are still waiting for a retry.")
    return text


def _describe_backend(ended: Ended) -> str:
    if any((each.backend, each.status) == (ended.incident.backend, "alive") for each in ended.overview.alive):
        return _("A worker is running again.")
    return _("No task needs a worker now, but there is still no worker.")


def _describe_queue(ended: Ended) -> str:
    key = ended.incident.backend, ended.incident.queue
    if any(each.paused_at and (each.backend, each.queue) == key for each in ended.overview.waiting or ()):
        return _("Queue %s was paused, so its tasks wait until it is resumed.") % ended.name
    if not any(worker.serves(*key) for worker in ended.overview.alive):
        return _("No task in queue %s needs a worker now, but no worker serves it.") % ended.name
    if ended.incident.kind == "behind":
        return _("Queue %s is no longer behind.") % ended.name
    return _("A worker now serves queue %s.") % ended.name


def _describe_function(ended: Ended) -> str:
    [minutes] = read_runs(ended.database, [ended.incident.function]).values()
    if not minutes:
        return _("%s has not failed for an hour, but has not completed a run either.") % ended.name
    latest = [*takewhile(lambda runs: not runs.failed, minutes)] or minutes[:5]
    completed, failed = map(sum, zip(*latest, strict=True))
    return _("%(function)s works again. Latest runs: %(completed)s completed, %(failed)s failed.") % {
        "function": ended.name,
        "completed": format_number(completed),
        "failed": format_number(failed),
    }


def _describe_dead(ended: Ended) -> str:
    if not (count := _dead_letters(ended.database, ended.incident).values("function")[:COUNT_LIMIT].count()):
        return _("%s has no dead letters left.") % ended.name
    return ngettext(
        "%(function)s has no dead letters from the last hour. %(number)s older task is still dead.",
        "%(function)s has no dead letters from the last hour. %(number)s older tasks are still dead.",
        count,
    ) % {"function": ended.name, "number": format_capped_count(count, COUNT_LIMIT)}


def _describe_worker(ended: Ended) -> str:
    worker = fleet.workers(ended.database).filter(id=ended.subject).first()
    if worker is None:
        return _("Worker %s was removed from the list of workers.") % ended.name
    text = {
        fleet.Status.STOPPED: _("Worker %s has stopped."),
        fleet.Status.LOST: _("Worker %s has been gone for an hour, and is no longer expected back."),
    }.get(worker.status, _("Worker %s is back."))
    return text % isolate_name(worker.name)


def _describe_schedules(ended: Ended) -> str:
    incident = ended.incident
    schedules = Schedule.objects.using(ended.database).filter(backend=incident.backend, function=incident.function)
    if not schedules.exists():
        return _("%s no longer has a schedule.") % ended.name
    if not schedules.filter(paused_at=None).exists():
        return _("The schedules of %s were paused.") % ended.name
    if incident.kind == "schedule_missed":
        slots = Slot.objects.using(ended.database).filter(schedule_id__in=schedules.values("id"))
        if slots.filter(at__gt=incident.began_at).exclude(outcome=Slot.Outcome.SKIPPED).exists():
            return _("A schedule of %s has started a task since the missed slot.") % ended.name
    return {
        "schedule_late": _("The active schedules of %s are on time."),
        "schedule_skipping": _("The active schedules of %s no longer skip slots."),
        "schedule_dead": _("No active schedule of %s has several dead tasks in a row now."),
        "schedule_missed": _("No active schedule of %s has missed a slot for a day, but none has run since."),
    }[incident.kind] % ended.name


def _describe_held(ended: Ended) -> str:
    incident = ended.incident
    lanes = [
        backlog.lane for each in ended.overview.held or () if each.backend == incident.backend for backlog in each.due
    ]
    if not any((lane.queue, lane.function) == (incident.queue, incident.function) for lane in lanes):
        return _("No unpaused task of %s is waiting for a limit now.") % ended.name
    if incident.kind == "limit_unknown":
        return _("The tasks of %s are no longer stuck behind an unknown limit.") % ended.name
    return _("No task of %s has been waiting for a limit for over an hour.") % ended.name


#: Describes the end of each kind of problem. A sentence says only what has been checked.
ENDINGS: dict[str, Callable[[Ended], str]] = {
    "no_workers": _describe_backend,
    **dict.fromkeys(("behind", "unserved", "held_unserved"), _describe_queue),
    "paused": lambda ended: _("Queue %s was resumed.") % ended.name,
    "failing": _describe_function,
    "dead": _describe_dead,
    **dict.fromkeys(("late", "lost"), _describe_worker),
    **dict.fromkeys(("schedule_late", "schedule_skipping", "schedule_dead", "schedule_missed"), _describe_schedules),
    "unhealthy": lambda ended: _("No worker is unhealthy now. Live workers: %s.") % len(ended.overview.alive),
    "not_rescued": lambda _ended: _("No task is waiting to be rescued now."),
    "warned": lambda ended: (
        _("No task of %(function)s has this warning from the last hour: %(title)s.")
        % {"function": ended.name, "title": describe_kind(ended.subject)}
    ),
    "snapshot": lambda ended: _("The old snapshot was released (%s).") % ended.name,
    "suspects": lambda _ended: _("No pending task is suspected of killing a worker now."),
    "retries": lambda _ended: _("No task is retrying now."),
    "unheard": lambda ended: _("Topic %s no longer gets events that have no subscriber.") % ended.name,
    **dict.fromkeys(("limit_unknown", "line_behind"), _describe_held),
    **dict.fromkeys(("pause_forgotten", "limit_paused"), lambda ended: _("%s is no longer paused.") % ended.name),
    "keys_paused": lambda ended: _("No key of %s is paused now.") % ended.name,
    "upstream_dead": lambda ended: _("Dead tasks of %s no longer block any flow.") % ended.name,
}
