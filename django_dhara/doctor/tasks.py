"""Checks for tasks that may have crashed a worker, dead tasks and old tasks."""

from __future__ import annotations

from collections.abc import Iterator

from django_dhara.doctor.context import AGGREGATES, BackendContext
from django_dhara.doctor.finding import Finding, FindingType, Severity, format_duration, format_list
from django_dhara.lifecycle.suspicion import is_cleared_sql
from django_dhara.maintenance.pruner import get_retention_periods
from django_dhara.models import SUSPECTED
from django_dhara.models.retention import KEEP_SECONDS
from django_dhara.models.tasks import IS_UNRESOLVED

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
        FROM {AGGREGATES}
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
