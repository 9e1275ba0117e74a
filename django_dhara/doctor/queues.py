"""Checks for waiting tasks, tasks that may have crashed a worker, dead tasks and old tasks."""

from __future__ import annotations

from collections.abc import Iterator

from django_dhara.doctor.context import BackendContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_count, format_duration, format_list
from django_dhara.lifecycle.suspicion import is_cleared_sql
from django_dhara.maintenance.pruner import get_retention_periods
from django_dhara.models import SUSPECTED
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.models.tasks import IS_UNRESOLVED
from django_dhara.stats import current, failures
from django_dhara.stats.attention_items import CRITICAL
from django_dhara.stats.collected import count_collected

NOT_SERVED = FindingType(
    "dhara.D081", Severity.ERROR,
    "Tasks are waiting in a queue that no worker serves",
    "They will not run until a worker serves the queue. Draining workers do not count, as they accept no new tasks.",
    "manage.py dhara_worker --backend {backend} --queues {queues}\n"
    "Without --queues, a worker serves all queues.",
)  # fmt: skip


def check_unserved_queues(case: BackendContext) -> Iterator[Finding]:
    waits = case.late_queues(are_served=False)
    if waits and case.alive:
        description = format_list(
            [f"{queue} (its oldest ready task has waited for {format_duration(waits[queue])})" for queue in waits]
        )
        yield NOT_SERVED.finding(description, backend=case.alias, queues=",".join(waits))


PAUSED = FindingType(
    "dhara.D082", Severity.WARNING,
    "Tasks are waiting in a paused queue",
    "They will not run until the queue is resumed. A pause survives restarts and deployments.",
    "django_dhara.resume({queue!r}, backend={backend!r})",
)  # fmt: skip


def check_paused_queues(case: BackendContext) -> Iterator[Finding]:
    for queue in sorted(case.paused.keys() & case.ready_queues.keys()):
        pause_duration, waits = format_duration(case.paused[queue]), format_duration(case.ready_queues[queue])
        description = f"{queue} has been paused for {pause_duration}, and its oldest ready task has waited for {waits}"
        yield PAUSED.finding(description, queue=queue, backend=case.alias)


BACKLOG = FindingType(
    "dhara.D083", Severity.ERROR,
    "Ready tasks have been waiting for a long time",
    "Tasks are arriving faster than this queue's workers can finish them, or some functions take too long.",
    "Start more workers for the queue, or give slow functions a queue of their own (docs/topics/scaling.md, Workers).",
)  # fmt: skip


def check_backlog(case: BackendContext) -> Iterator[Finding]:
    for queue, seconds in case.late_queues(are_served=True).items():
        description = f"the oldest ready task of {queue} has waited for {format_duration(seconds)}"
        yield BACKLOG.finding(description, queue=queue, seconds=seconds)


COLLECTED_OVERDUE = FindingType(
    "dhara.D099", Severity.ERROR,
    "Collected values are not becoming tasks",
    "Any worker of the backend turns them into tasks, so there is none, or its statements fail.",
    "manage.py dhara_worker --backend {backend}",
)  # fmt: skip


def check_collected_values(case: BackendContext) -> Iterator[Finding]:
    now = current.read_time(case.db.execute)
    counts = count_collected(case.db.execute, case.alias)
    if queues := sorted(queue for (_, queue), values in counts.items() if values.is_overdue(now)):
        yield COLLECTED_OVERDUE.finding(f"values are overdue in {format_list(queues)}", backend=case.alias)


SUSPECTS = FindingType(
    "dhara.D084", Severity.WARNING,
    "Tasks were running when a worker died",
    "One of these tasks may have crashed the worker. Workers retry each of them in a child process, and run them one "
    "at a time if they are lost a second time.",
    "In the admin, search for is:suspect and read the attempts. Check the worker's memory usage.\n"
    "With --processes, a function that kills its process does not kill the worker.\n"
    "For containers, see docs/howto/deployment.md, Out of memory.",
)  # fmt: skip


def check_suspects(case: BackendContext) -> Iterator[Finding]:
    rows = case.rows(f"""
        SELECT function, count(*)::int AS n FROM (
            SELECT function FROM dhara_task
            WHERE backend = %(backend)s AND {SUSPECTED} AND NOT {is_cleared_sql("dhara_task")} LIMIT 1000
        ) AS suspect GROUP BY function ORDER BY n DESC""")
    if rows:
        yield SUSPECTS.finding(format_list([f"{row.n} of {row.function}" for row in rows]))


DEAD_TASK_SPIKE = FindingType(
    "dhara.D085", Severity.WARNING,
    "Many more tasks than usual are being marked DEAD",
    "These tasks did not complete and will not be retried automatically. The query below lists only the tasks that are "
    "still DEAD; some may have been revived in the meantime.",
    "SELECT function, error_class, count(*)\n"
    "FROM dhara_task\n"
    "WHERE state = 'DEAD' AND backend = '{backend}'\n"
    "  AND finished_at > now() - interval '1 hour'\n"
    "GROUP BY 1, 2 ORDER BY 3 DESC;\n"
    "Fix the cause, then retry the tasks in the admin.",
)  # fmt: skip


def check_dead_letters(case: BackendContext) -> Iterator[Finding]:
    [row] = case.rows(f"""
        SELECT coalesce(sum(dead) FILTER (WHERE start > statement_timestamp() - interval '1 hour'), 0)::int AS now,
               coalesce(sum(dead) FILTER (WHERE start <= statement_timestamp() - interval '1 hour'), 0)::int AS before
        FROM {case.aggregates}
        WHERE backend = %(backend)s AND dead > 0 AND start > statement_timestamp() - interval '25 hours'""")
    hourly_average = row.before / 24
    unresolved = row.now and row.now - _count_resolved(case)
    if unresolved >= case.limits.dead_count and unresolved > case.limits.dead_factor * hourly_average:
        description = (
            f"{row.now} tasks died in the last hour, "
            f"compared with {hourly_average:.3g} per hour over the previous 24 hours"
        )
        yield DEAD_TASK_SPIKE.finding(description, backend=case.alias, now=row.now)


def _count_resolved(case: BackendContext) -> int:
    """Count the tasks that died in the last hour, and whose copies have completed."""
    [row] = case.rows(f"""
        SELECT count(*) AS n FROM dhara_task WHERE state = 'DEAD' AND backend = %(backend)s AND NOT ({IS_UNRESOLVED})
          AND finished_at > statement_timestamp() - interval '1 hour'""")
    return int(row.n)


_FAILING_REMEDY = "In the admin, read the errors of {function}. You can pause the function while you fix the cause."
MOSTLY_FAILING = FindingType(
    "dhara.D088", Severity.ERROR,
    "At least half of a function's runs are failing",
    "The function's tasks are delayed, and are marked DEAD once they run out of attempts.",
    _FAILING_REMEDY,
)  # fmt: skip
OFTEN_FAILING = FindingType(
    "dhara.D089", Severity.WARNING,
    "At least 10% of a function's runs are failing",
    "The function's tasks are delayed by retries.",
    _FAILING_REMEDY,
)  # fmt: skip
KEEPS_FAILING = FindingType(
    "dhara.D098", Severity.WARNING,
    "Tasks keep failing",
    "They will be DEAD once they run out of attempts.",
    _FAILING_REMEDY,
)  # fmt: skip


def check_failing_functions(case: BackendContext) -> Iterator[Finding]:
    failing = failures.find_failing(case.db.execute, case.alias)
    for function, (level, tally, _sample) in sorted(failing.items(), key=lambda item: -item[1].tally.failed)[:100]:
        description = f"{tally.failed} of {tally.failed + tally.completed} runs of {function} in the last 5 minutes"
        yield (MOSTLY_FAILING if level == CRITICAL else OFTEN_FAILING).finding(description, function=function)
    for each in failures.read_lasting_failures(case.db.execute, case.alias, case.options.report_after_failures)[:100]:
        if each.function not in failing:
            tasks = format_count(each.number, "task") + " or more" * each.is_capped
            description = f"{tasks} of {each.function}, after {each.failures} or more attempts, with {each.error_class}"
            yield KEEPS_FAILING.finding(description, function=each.function)


NOT_RESCUED = FindingType(
    "dhara.D086", Severity.ERROR,
    "Runs with expired leases are not being rescued",
    "Their workers are gone, and no other worker is rescuing them: either all workers use --no-reap, or none is alive.",
    "manage.py dhara_reaper --backend {backend} --once\n"
    "Then start a worker without --no-reap.",
)  # fmt: skip


def check_abandoned_runs(case: BackendContext) -> Iterator[Finding]:
    number, seconds = current.count_overdue_leases(case.db.execute, case.alias, case.options)
    if number:
        description = f"{format_count(number, 'run')}; the first lease expired {format_duration(seconds)} ago"
        yield NOT_RESCUED.finding(description, backend=case.alias)


NOT_PRUNED = FindingType(
    "dhara.D087", Severity.WARNING,
    "Finished tasks are not being deleted on time",
    "No worker is pruning, or tasks finish faster than they are deleted. The table, its indexes and its backups will "
    "keep growing.",
    "manage.py dhara_prune --backend {backend}\n"
    "Then start a worker without --no-prune.",
)  # fmt: skip


def check_unpruned_tasks(case: BackendContext) -> Iterator[Finding]:
    """Report finished tasks that should have been deleted a day ago.

    Tasks with an idempotency key may be kept for longer. The query does not check for a key, so it applies the longer
    retention period to all tasks. Tasks that set their own `keep` option are ignored.
    """
    for state, seconds in get_retention_periods(case.options):
        max_age = max(seconds, case.options.retain_keyed_seconds) + 86_400
        rows = case.rows(
            f"""
            SELECT extract(epoch FROM statement_timestamp() - finished_at)::float8 AS age FROM (
                SELECT backend, finished_at, metadata FROM dhara_task
                WHERE state = %(state)s AND finished_at < statement_timestamp() - make_interval(secs => %(longest)s)
                ORDER BY finished_at LIMIT 100000) AS oldest
            WHERE backend = %(backend)s AND {KEEP_SECONDS} IS NULL
            ORDER BY finished_at LIMIT 1""",
            state=state.value,
            longest=max_age,
        )
        for row in rows:
            limit = format_duration(max_age - 86_400)
            description = (
                f"a {state.value} task is {format_duration(row.age)} old, and should have been deleted after {limit}"
            )
            yield NOT_PRUNED.finding(description, backend=case.alias)
