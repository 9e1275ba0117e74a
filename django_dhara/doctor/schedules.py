"""Checks for schedules and topics. The queue overview uses the same rules; see `stats/schedules.py`."""

from __future__ import annotations

from collections.abc import Iterator

from django_dhara.doctor.context import BackendContext
from django_dhara.doctor.finding import Finding, FindingType, Severity
from django_dhara.stats import schedules
from django_dhara.stats.schedules import ScheduleProblem

_LATE_CONSEQUENCE = (
    "The schedule's tasks are not starting. Missed runs are made up later, if the schedule's options allow it."
)
NO_WORKER = FindingType(
    "dhara.D090", Severity.ERROR,
    "A schedule is late, and no worker is alive",
    _LATE_CONSEQUENCE,
    "manage.py dhara_worker --backend {backend}",
)  # fmt: skip
NO_FUNCTION = FindingType(
    "dhara.D091", Severity.ERROR,
    "A schedule is late, and its function is missing from this codebase",
    _LATE_CONSEQUENCE,
    "If {function} was renamed or moved, add that path to @task(aliases=[...]) "
    "(docs/topics/tasks.md#rename-or-move-a-function).\n"
    "Otherwise deploy the code that has the function, or remove the schedule:\n"
    "django_dhara.schedules.remove({name!r}, backend={backend!r})",
)  # fmt: skip
LATE_WITH_WORKERS = FindingType(
    "dhara.D092", Severity.ERROR,
    "A schedule is late even though workers are alive",
    f"{_LATE_CONSEQUENCE} The workers may be running code that does not have the function.",
    "Deploy this version of the code to the workers, and check their logs.",
)  # fmt: skip
FAILED = FindingType(
    "dhara.D096", Severity.ERROR,
    "A schedule is late because a worker could not start it",
    f"{_LATE_CONSEQUENCE} The schedule's time zone may not be installed on the worker, or its stored options may no "
    "longer be valid for the function.",
    "Search the workers' logs for the event schedule.broken, which gives the reason.",
)  # fmt: skip
_PROBLEM_TYPE_BY_CAUSE = {
    "no_worker": NO_WORKER,
    "failed": FAILED,
    "no_function": NO_FUNCTION,
    "workers": LATE_WITH_WORKERS,
}


def check_late_schedules(case: BackendContext) -> Iterator[Finding]:
    served_backends = {case.alias} if case.claiming else set[str]()
    for problem in _schedule_problems(case, "late"):
        problem_type = _PROBLEM_TYPE_BY_CAUSE[schedules.diagnose_late_schedule(problem, served_backends)]
        yield problem_type.finding(
            _describe_problem(problem), function=problem.function, name=problem.name, backend=case.alias
        )


SKIPPING = FindingType(
    "dhara.D093", Severity.WARNING,
    "A schedule keeps skipping slots",
    "Its previous task has not ended: it is running, or waiting for its next attempt or for a worker.",
    "In the admin, check what the tasks of {function} are waiting for.\n"
    "If they take longer than the schedule's interval, run the schedule less often, or set overlap='allow'.",
)  # fmt: skip


def check_skipping_schedules(case: BackendContext) -> Iterator[Finding]:
    for problem in _schedule_problems(case, "skipping"):
        description = f"{_describe_problem(problem)}, {problem.skipped} in a row"
        yield SKIPPING.finding(description, function=problem.function, skipped=problem.skipped)


DEAD = FindingType(
    "dhara.D094", Severity.WARNING,
    "A schedule's most recent tasks are dead",
    "These tasks did not complete, and the schedule's next tasks will probably fail too.",
    "In the admin, read the errors of {function}. Fix the cause, then retry the tasks.",
)  # fmt: skip
NO_ROW = FindingType(
    "dhara.D097", Severity.WARNING,
    "A schedule starts no tasks, because an argument refers to a deleted row",
    "Its last task is DEAD for that reason, and each further task would be too.",
    "Change the schedule's arguments, or delete it. If you restore the row instead, retry the dead task of {function}.",
)  # fmt: skip


def check_dead_schedules(case: BackendContext) -> Iterator[Finding]:
    for problem in _schedule_problems(case, "dead"):
        problem_type = NO_ROW if problem.lacks_row else DEAD
        yield problem_type.finding(_describe_problem(problem), function=problem.function, number=problem.number)


NO_SUBSCRIBERS = FindingType(
    "dhara.D095", Severity.INFO,
    "A topic has no subscribers",
    "An event was published in the last day, but it created no task. The topic's name may be misspelled.",
    "Subscribe a function with @on({topic!r}), or stop publishing.",
)  # fmt: skip


def check_unsubscribed_topics(case: BackendContext) -> Iterator[Finding]:
    for problem in schedules.find_unsubscribed_topics(case.db.execute, case.alias):
        yield NO_SUBSCRIBERS.finding(problem.topic, topic=problem.topic)


def _schedule_problems(context: BackendContext, reason: str) -> list[ScheduleProblem]:
    problems = schedules.find_schedule_problems(context.db.execute, context.alias)
    return [problem for problem in problems if problem.reason == reason]


def _describe_problem(problem: ScheduleProblem) -> str:
    suffix = f" and {problem.number - 1} more" if problem.number > 1 else ""
    return f"{problem.name}{suffix} ({problem.function})"
