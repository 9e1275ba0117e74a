"""Reports the problems that the overview shows, under the doctor's ids.

The queries, rules, sentences and remedies are those of `stats/`. This module adds an explanation for each id, and any
command that helps. A problem is reported if an id has its kind, its level and its cause.
"""

from __future__ import annotations

import shlex
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import datetime
from functools import partial
from typing import Any

from django_dhara.doctor.context import BackendContext, DatabaseContext
from django_dhara.doctor.finding import Finding, FindingType, Severity
from django_dhara.humanize import format_duration, strip_isolates
from django_dhara.search.sources import USE_INDEXES
from django_dhara.stats import aggregates, catalog, current, failures, held_problems, schedules
from django_dhara.stats.attention_items import CRITICAL, AttentionItem
from django_dhara.stats.overview_data import is_missing
from django_dhara.stats.problems.checks import CHECKS
from django_dhara.stats.problems.facts import Facts
from django_dhara.stats.problems.functions import find_failures
from django_dhara.stats.problems.servers import describe_snapshot

#: The maximum number of findings with one id, the largest first, and of old snapshots of each kind.
MAX_FINDINGS, MAX_SNAPSHOTS = 100, 3
#: The kinds whose explanation is only true if a worker serves the queue.
_BLAMES_WORKERS = ("behind", "function_missing", "line_behind", "limit_unknown")
#: The kinds that date from their oldest ready task, which may be older than the problem.
_UNSERVED = ("no_workers", "unserved")

_SEVERITIES = {CRITICAL: Severity.ERROR, "warning": Severity.WARNING, "notice": Severity.INFO}
_START_WORKER = "manage.py dhara_worker --backend {backend}"
_PAUSE_FUNCTION = (
    "You can pause the function while you fix the cause:\nmanage.py dhara_pause --backend {backend} {subject}"
)
_IS_LATE = "The schedule's tasks are not starting. Missed runs are made up later, if the schedule's options allow it."
_FIFO_ADVICE: dict[str, Any] = {
    "why": "With fifo=True, no task overtakes an older one.",
    "do": "Fix or cancel that task.",
}

TYPES = (
    FindingType(
        "dhara.D060", Severity.WARNING, "A session holds an old snapshot",
        "Vacuum cannot remove rows that became dead after the snapshot was taken, so the tables grow.",
        "SELECT pg_terminate_backend({pid});\n"
        "Do this only if the session is no longer needed. Run reports and dumps on a standby.\n"
        "To end forgotten transactions of this role automatically:\n"
        "ALTER ROLE {role}\n"
        "SET idle_in_transaction_session_timeout = '10min';",
        kinds=("snapshot",), cause="session",
    ),
    FindingType(
        "dhara.D061", Severity.WARNING, "A prepared transaction was forgotten",
        "It keeps its snapshot and its locks until it is committed or rolled back, even across restarts.",
        "ROLLBACK PREPARED {name};\n"
        "Use COMMIT PREPARED instead if its transaction manager decided to commit it.",
        kinds=("snapshot",), cause="prepared",
    ),
    FindingType(
        "dhara.D070", Severity.ERROR, "Tasks are waiting, but no worker is alive",
        "None of this backend's tasks will run until a worker is started.",
        _START_WORKER, kinds=("no_workers",),
    ),
    FindingType(
        "dhara.D071", Severity.WARNING, "A worker is late or lost",
        "Other workers take over its tasks, and its runs count as lost. The worker is reported for an hour.",
        "A common cause is that the kernel killed it for lack of memory. On {host}:\n"
        "journalctl -u 'dhara-worker@*'\n"
        "dmesg | grep -i oom\n"
        "On Kubernetes:\n"
        "kubectl logs --previous POD",
        kinds=("late", "lost"),
    ),
    FindingType(
        "dhara.D076", Severity.ERROR, "A worker is unhealthy",
        "Its new database connections may be refused or read-only, or the database may not have been adopted. "
        "Otherwise its child processes cannot start, because an import fails or is stuck.",
        "If a child process on {host} is stuck, check what it is doing:\npy-spy dump --pid PID", kinds=("unhealthy",),
    ),
    FindingType(
        "dhara.D081", Severity.ERROR, "Tasks are waiting in a queue that no worker serves",
        "They will not run until a worker serves the queue. Draining workers do not count, as they accept no tasks.",
        _START_WORKER + " --queues {quoted_queues}", kinds=("unserved",),
    ),
    FindingType(
        "dhara.D082", Severity.WARNING, "Tasks are waiting in a paused queue",
        "They will not run until the queue is resumed. A pause survives restarts and deployments.",
        "manage.py dhara_resume --backend {backend} {quoted_queues}", kinds=("paused",),
    ),
    FindingType(
        "dhara.D083", Severity.ERROR, "Ready tasks have been waiting for a long time",
        "Tasks are arriving faster than this queue's workers can finish them, or some functions take too long.",
        kinds=("behind", "function_missing"),
    ),
    FindingType(
        "dhara.D086", Severity.ERROR, "Runs with expired leases are not being rescued",
        "Either all workers use --no-reap, or none is alive.",
        "manage.py dhara_reaper --backend {backend} --once", kinds=("not_rescued",),
    ),
    FindingType(
        "dhara.D088", Severity.ERROR, "At least half of a function's runs are failing",
        "The function's tasks are delayed, and are marked DEAD once they run out of attempts.",
        _PAUSE_FUNCTION, kinds=("failing",),
    ),
    FindingType(
        "dhara.D089", Severity.WARNING, "At least 10% of a function's runs are failing",
        "The function's tasks are delayed by retries.",
        _PAUSE_FUNCTION, kinds=("failing",),
    ),
    FindingType(
        "dhara.D090", Severity.ERROR, "A schedule is late, and no worker is alive", _IS_LATE,
        _START_WORKER, kinds=("schedule_late",), cause="no_worker",
    ),
    FindingType(
        "dhara.D091", Severity.ERROR, "A schedule is late, and its function is missing from this codebase", _IS_LATE,
        "If {function} was renamed or moved, add that path to @task(aliases=[...]).\n"
        "Otherwise deploy the code that has the function, or remove the schedule:\n"
        "django_dhara.schedules.remove({name!r}, backend={backend!r})",
        kinds=("schedule_late",), cause="no_function",
    ),
    FindingType(
        "dhara.D092", Severity.ERROR, "A schedule is late even though workers are alive", _IS_LATE,
        "If the workers lack the function, deploy this version of the code to them.",
        kinds=("schedule_late",), cause="workers",
    ),
    FindingType(
        "dhara.D093", Severity.WARNING, "A schedule keeps skipping slots",
        "Its previous task has not ended: it is running, or waiting for its next attempt or for a worker.",
        "If the tasks of {function} outlast the schedule's interval, run it less often, or set overlap='allow'.",
        kinds=("schedule_skipping",), cause="skipping",
    ),
    FindingType(
        "dhara.D094", Severity.WARNING, "A schedule's most recent tasks are dead",
        "The schedule's next tasks will probably fail too.",
        "In the admin, read the errors of {function}.", kinds=("schedule_dead",),
    ),
    FindingType(
        "dhara.D095", Severity.INFO, "A topic has no subscribers",
        "An event was published in the last day, but it created no task. The topic's name may be misspelled.",
        "Subscribe a function with @on({topic!r}), or stop publishing.", kinds=("unheard",),
    ),
    FindingType(
        "dhara.D096", Severity.ERROR, "A schedule is late because a worker could not start it",
        "The worker may lack the schedule's time zone, or the stored options may no longer suit the function.",
        "Search the workers' logs for the event schedule.broken.", kinds=("schedule_late",), cause="failed",
    ),
    FindingType(
        "dhara.D097", Severity.WARNING, "A schedule starts no tasks, because an argument refers to a deleted row",
        "Its last task is DEAD for that reason, and each further task would be too.",
        "Change the schedule's arguments, or delete it. If you restore the row, retry the dead task of {function}.",
        kinds=("schedule_skipping",), cause="no_row",
    ),
    FindingType(
        "dhara.D098", Severity.WARNING, "Tasks keep failing", "They will be DEAD once they run out of attempts.",
        _PAUSE_FUNCTION, kinds=("keeps_failing",),
    ),
    FindingType(
        "dhara.D099", Severity.ERROR, "Collected values are not becoming tasks",
        "Any worker of the backend turns them into tasks, so there is none, or its statements fail.",
        _START_WORKER, kinds=("collected_overdue",),
    ),
    FindingType(
        "dhara.D100", Severity.ERROR, "Held tasks are waiting in a queue that no worker serves",
        "They will never start, even if their limits allow it.",
        _START_WORKER + " --queues {quoted_queues}", kinds=("held_unserved",),
    ),
    FindingType(
        "dhara.D101", Severity.WARNING, "Tasks are waiting under a limit that no live worker declares",
        "The workers are running a different version of the code.",
        "Deploy this version of the code to the workers that serve the queue {queue}.", kinds=("limit_unknown",),
    ),
    FindingType(
        "dhara.D102", Severity.WARNING, "Tasks have waited under a limit for more than an hour",
        "Tasks are arriving faster than the limit allows, stuck tasks hold its permits, or all workers are busy.",
        "In the admin, open the limits of {function}, and see which tasks hold the permits.", kinds=("line_behind",),
    ),
    FindingType(
        "dhara.D103", Severity.WARNING, "A function or a limit has been paused for more than an hour",
        "Tasks are waiting, and the pause survives restarts and deployments.",
        "manage.py dhara_resume --backend {backend} {subject}", kinds=("pause_forgotten",),
    ),
    FindingType(
        "dhara.D104", Severity.WARNING, "Tasks are waiting for dead tasks",
        "When the retention period of the dead tasks ends, the waiting tasks are canceled.",
        "In the admin, read the errors of {function}. Retry its dead tasks, or delete them to cancel the waiting ones.",
        kinds=("upstream_dead",),
    ),
    FindingType(
        "dhara.D105", Severity.ERROR, "A function keeps being throttled, and completes no runs",
        "The service may be refusing every request. A snooze uses no attempt, so the tasks can wait forever.",
        kinds=("throttled",),
    ),
    FindingType(
        "dhara.D106", Severity.WARNING, "A function is waiting for a long throttle", "It completes no runs until then.",
        kinds=("throttled",),
    ),
    FindingType(
        "dhara.D107", Severity.ERROR, "A breaker is open, or most of its keys are failing",
        "Its tasks wait until a probe succeeds.", kinds=("breaker_open", "breaker_flapping", "keys_failing"),
    ),
)  # fmt: skip


def check_problems(case: BackendContext) -> Iterator[Finding]:
    facts, counts = _read_facts(case), Counter[str]()
    for check in CHECKS:
        for item in sorted(_reportable(check(facts), facts), key=lambda item: -item.number):
            for finding in _report(item, facts.now, _details(item, facts, case.alias)):
                counts[finding.id] += 1
                if counts[finding.id] <= MAX_FINDINGS:
                    yield finding


def _reportable(items: Iterator[AttentionItem], facts: Facts) -> Iterator[AttentionItem]:
    for item in items:
        if facts.workers is None and item.kind in _BLAMES_WORKERS:
            continue
        if item.kind == "no_workers" and any(worker.lives for worker in facts.workers or ()):
            yield replace(item, kind="unserved", sentence="Tasks are ready, but all workers are draining.")
        elif item.cause != "closed":  # the overview lists a breaker for a while after it has closed
            yield item


def _details(item: AttentionItem, facts: Facts, backend: str) -> dict[str, Any]:
    details = {"backend": backend, "queue": item.queue, "function": item.function, "number": item.number}
    if item.kind in (*_UNSERVED, "paused", "held_unserved"):
        ready = (each.queue for each in facts.waiting or () if each.with_suspects().ready and not each.paused_at)
        queues = item.queue or ",".join(ready)
        details |= {"queues": queues, "quoted_queues": shlex.quote(queues)}
    elif item.kind in ("pause_forgotten", "failing", "keeps_failing"):
        is_limit = item.kind == "pause_forgotten" and item.subject
        details["subject"] = shlex.join(["--limit", item.subject] if is_limit else ["--function", item.function])
    return details | dict(item.details)


def _read_facts(case: BackendContext) -> Facts:
    """Read the data for the problems that have an id. If one query fails, the other problems are still found."""
    db, backend, options = case.db, case.alias, case.options

    def load(name: str, read: Callable[..., Any], *arguments: Any, **settings: str) -> Any:
        execute = partial(db.execute, settings=settings)
        return db.attempt(f"overview.{name}", lambda: read(execute, backend, *arguments))

    overdue = load("leases", current.count_overdue_leases, options)
    facts = Facts(
        now=case.now,
        range=aggregates.RANGES["5m"],
        waiting=load("waiting", current.read_waiting, **USE_INDEXES),
        workers=db.attempt("overview.workers", lambda: case.workers),
        recent_history=load("runs", aggregates.read_recent_history, **aggregates.SETTINGS),
        schedule_overview=load("schedules", schedules.read_schedule_overview),
        held_tasks=[held] if (held := load("limits", held_problems.read_held_summary)) else None,
        overdue={backend: overdue} if overdue else None,
        lasting=load("lasting", failures.read_lasting_failures, options.report_after_failures),
        is_missing=partial(is_missing, db.database),
        ready_seconds=case.limits.ready_seconds,
    )
    functions = {failure.function for failure in find_failures(facts)}
    return replace(facts, failed_runs=load("errors", failures.read_failed_runs, functions, facts.range.seconds))


_HOLDER = """SELECT quote_ident(%(user)s) AS role, quote_literal(%(name)s::text) AS name,
    (SELECT state FROM pg_stat_activity WHERE pid = %(pid)s),
    EXISTS (SELECT FROM pg_stat_replication WHERE pid = %(pid)s) AS is_standby"""


def check_snapshots(case: DatabaseContext) -> Iterator[Finding]:
    """This needs none of the tables. Standbys and replication slots are left to `vacuum.check_replication`."""
    holders = current.find_snapshot_holders(case.execute, case.limits.held_seconds, case.limits.xmin_age)
    now = current.read_time(case.execute)
    for kind in ("session", "prepared"):
        for holder in [each for each in holders if each.kind == kind][:MAX_SNAPSHOTS]:
            row = case.row(_HOLDER, user=holder.user, name=holder.name, pid=holder.pid)
            item = describe_snapshot(holder)
            state = f", and the session is {row.state}" if row.state else ""
            sentence = f"{item.sentence} It is {holder.transactions:,} transactions old{state}."
            if not row.is_standby:
                details = {"pid": holder.pid, "role": row.role, "name": row.name}
                yield from _report(replace(item, sentence=sentence), now, details)


def _report(item: AttentionItem, now: datetime, details: dict[str, Any]) -> Iterator[Finding]:
    """Yield the finding for a problem, if it has an id."""
    sentence, seconds = strip_isolates(item.sentence), (now - (item.since or now)).total_seconds()
    if seconds >= 1 and (span := format_duration(seconds)) not in sentence:
        sentence += f" The oldest has waited {span}." if item.kind in _UNSERVED else f" This has lasted {span}."
    for each in TYPES:
        if item.kind in each.kinds and each.severity == _SEVERITIES[item.level] and each.cause in ("", item.cause):
            finding = with_remedy(each, item.kind).finding(sentence, seconds=seconds, **details)
            yield replace(finding, is_sentence=True, **_FIFO_ADVICE if item.cause == "fifo" else {})


def with_remedy(finding_type: FindingType, kind: str) -> FindingType:
    """Put the overview's remedy in front of the doctor's commands, unless those are for one particular cause."""
    remedy = "" if finding_type.cause else catalog.TYPES[kind].remedy
    return replace(finding_type, remedy=f"{remedy}\n{finding_type.remedy}".strip())
