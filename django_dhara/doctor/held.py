"""Checks for tasks that are held by limits or flows.

The queue overview uses the same rules; see `stats/held_problems.py`.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator
from dataclasses import replace
from datetime import datetime, timedelta

from django.utils import translation

from django_dhara.doctor import queues
from django_dhara.doctor.context import BackendContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_duration
from django_dhara.humanize import strip_isolates
from django_dhara.stats import breakers, current, held_problems, throttled
from django_dhara.stats.attention_items import CRITICAL
from django_dhara.stats.held_problems import HeldProblem

NOT_SERVED = FindingType(
    "dhara.D100", Severity.ERROR,
    "Held tasks are waiting in a queue that no worker serves",
    "They will never start, even if their limits allow it.",
    "manage.py dhara_worker --backend {backend} --queues {queue}",
)  # fmt: skip
UNKNOWN_LIMIT = FindingType(
    "dhara.D101", Severity.WARNING,
    "Tasks are waiting under a limit that no live worker declares",
    "The workers are running a different version of the code.",
    "Deploy this version of the code to the workers that serve the queue {queue}.",
)  # fmt: skip
LIMIT_BACKLOG = FindingType(
    "dhara.D102", Severity.WARNING,
    "Tasks have waited under a limit for more than an hour",
    "Either tasks are arriving faster than the limit allows, stuck tasks are holding its permits, or all workers are "
    "busy.",
    "In the admin, open the limits of {function}, and see which tasks hold the permits.\n"
    "Raise the limit there. If no limit has been reached, start more workers.",
)  # fmt: skip
FORGOTTEN_PAUSE = FindingType(
    "dhara.D103", Severity.WARNING,
    "A function or a limit has been paused for more than an hour",
    "Tasks are waiting, and the pause has no end time. It survives restarts and deployments.",
    "manage.py dhara_resume --backend {backend} {subject}",
)  # fmt: skip
UPSTREAM_DEAD = FindingType(
    "dhara.D104", Severity.WARNING,
    "Tasks are waiting for dead tasks",
    "Their flows cannot continue. When the retention period of the dead tasks ends, the waiting tasks are canceled.",
    "In the admin, read the errors of {function}. Retry its dead tasks, or delete them to cancel the waiting tasks.",
)  # fmt: skip
_THROTTLED_REMEDY = "Check the quota and status of the service that {function} calls, and lower its rate if necessary."
THROTTLED = FindingType(
    "dhara.D105", Severity.ERROR,
    "A function keeps being throttled, and completes no runs",
    "The service may be refusing every request. A snooze uses no attempt, so the tasks can wait forever.",
    _THROTTLED_REMEDY,
)  # fmt: skip
LONG_THROTTLE = FindingType(
    "dhara.D106", Severity.WARNING,
    "A function is waiting for a long throttle",
    "It completes no runs until then.",
    _THROTTLED_REMEDY,
)  # fmt: skip
BREAKER_OPEN = FindingType(
    "dhara.D107", Severity.ERROR,
    "A breaker is open, or most of its keys are failing",
    "Its tasks wait until a probe succeeds. If many keys fail together, the fault is probably on your side.",
    "In the admin, open the limit, and read its error. Check the service, and your connection to it.",
)  # fmt: skip
_PROBLEM_TYPES = {
    "held_unserved": NOT_SERVED,
    "limit_unknown": UNKNOWN_LIMIT,
    "line_behind": LIMIT_BACKLOG,
    "pause_forgotten": FORGOTTEN_PAUSE,
    "upstream_dead": UPSTREAM_DEAD,
}


def check_held_tasks(case: BackendContext) -> Iterator[Finding]:
    summary, now = held_problems.read_held_summary(case.db.execute, case.alias), current.read_time(case.db.execute)
    for problem in held_problems.find_held_problems(summary, now, case.serves):
        if problem.reason in _PROBLEM_TYPES:
            yield _build_finding(problem, now)
    for function, since, level in throttled.find_throttled(summary, now):
        description = f"{function}, for {format_duration((now - since).total_seconds())}"
        yield (THROTTLED if level == CRITICAL else LONG_THROTTLE).finding(description, function=function)
    for outage in summary.outages:
        if outage.is_in_use and outage.is_recent(now, timedelta(0)):
            with translation.override(None):
                description = strip_isolates(breakers.describe(outage, now))
            yield BREAKER_OPEN.finding(description, limit=outage.limit.name)
    due_queues = {backlog_entry.lane.queue for backlog_entry in summary.survey.backlogs if backlog_entry.depth.since}
    for queue in sorted((case.paused.keys() & due_queues) - case.ready_queues.keys()):
        description = (
            f"{queue} has been paused for {format_duration(case.paused[queue])}, and has held tasks that are due"
        )
        yield queues.PAUSED.finding(description, queue=queue, backend=case.alias)


def _build_finding(problem: HeldProblem, now: datetime) -> Finding:
    name, depth = problem.limit or problem.function or problem.queue, problem.depth
    seconds = (now - (depth.since or now)).total_seconds()
    description = f"{name}, for {format_duration(seconds)}; {depth.number:,}{'+' * depth.is_capped} held"
    kind = _PROBLEM_TYPES[problem.reason]
    if problem.oldest:
        kind = replace(kind, why="With fifo=True, no task overtakes an older one.", remedy="Fix or cancel that task.")
        description += f", behind the older task {problem.oldest.function} {problem.oldest.id}"
    details = {"backend": problem.backend, "queue": problem.queue, "function": problem.function, "limit": problem.limit}
    if problem.reason == "pause_forgotten":
        details["subject"] = shlex.join(["--limit" if problem.limit else "--function", name])
    return kind.finding(description + f" ({problem.note})" * bool(problem.note), number=depth.number, **details)
