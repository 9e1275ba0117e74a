"""Health checks for probes. Each check is cheap and reports a reason for its result.

The checks query the database, not the processes: a worker whose control loop is running writes a heartbeat at least
three times per lease. `manage.py dhara_health` uses its own session with a deadline. The health view uses the request's
connection.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any, NamedTuple

from django.core.exceptions import ImproperlyConfigured

from django_dhara.backend import DharaBackend
from django_dhara.compat import task_backends
from django_dhara.database.environment import find_mismatch
from django_dhara.database.sql import Execute
from django_dhara.stats import current, rules
from django_dhara.telemetry.log_events import one_line


class CheckResult(NamedTuple):
    """The result of one check."""

    name: str
    is_good: bool
    reason: str

    def as_dict(self) -> dict[str, Any]:
        return {"name": self.name, "status": "ok" if self.is_good else "failed", "reason": self.reason}


def get_valid_backends() -> list[DharaBackend]:
    """Return the project's Dhara backends whose settings are valid. System checks report the invalid ones."""
    backends = []
    for alias in task_backends.settings:
        with suppress(ImproperlyConfigured):
            backend = task_backends[alias]
            if isinstance(backend, DharaBackend):
                _ = backend.settings
                backends.append(backend)
    return backends


_MAX_AGE = "coalesce(%(max_age)s::float8, lease_seconds)"
#: Selects the healthiest matching worker. Workers that can run functions are sorted first. By default, a heartbeat is
#: stale after one lease period, during which a live worker sends at least three.
_WORKERS = f"""/* dhara:health_workers */
SELECT name, extract(epoch FROM statement_timestamp() - heartbeat_at)::float8, {_MAX_AGE},
       {current.is_alive_sql(_MAX_AGE)}, stopped_at IS NOT NULL, draining_at IS NOT NULL, concurrency
FROM dhara_worker
WHERE backend = ANY (%(backends)s)
  AND (%(who)s = '' OR name = %(who)s OR id::text = %(who)s OR host || ':' || pid = %(who)s)
  AND (%(queue)s = '' OR ((jsonb_array_length(queues) = 0 OR queues ? %(queue)s) AND NOT exclude_queues ? %(queue)s))
ORDER BY stopped_at IS NOT NULL, concurrency > 0 AND {current.is_alive_sql(_MAX_AGE)} DESC,
         heartbeat_at + make_interval(secs => {_MAX_AGE}) DESC
LIMIT 1
"""


class WorkerFilter(NamedTuple):
    """Selects the worker that must be alive. If several workers match, one live worker is enough.

    Args:
        who: the worker's name, id or HOST:PID. If empty, any worker matches.
        queue: a queue that the worker must serve. If empty, any queue matches.
        max_age: the maximum age of its last heartbeat, in seconds. Defaults to the length of its lease.
    """

    who: str = ""
    queue: str = ""
    max_age: float | None = None


def check_worker(execute: Execute, backends: list[str], wanted: WorkerFilter) -> CheckResult:
    """Check that a worker matching the filter `wanted` is alive and can run functions.

    The worker may be idle, busy or draining. It must not be hung, disconnected or unhealthy.
    """
    rows = execute(_WORKERS, {"backends": backends, **wanted._asdict()})
    if not rows:
        name_text = f" matching {wanted.who}" if wanted.who else ""
        queue_text = f" that serves queue '{wanted.queue}'" if wanted.queue else ""
        return CheckResult(
            "worker", False, f"there is no worker{name_text}{queue_text} for backend {' or '.join(backends)}"
        )
    [(name, heartbeat_age, limit, is_alive, has_stopped, is_draining, slots)] = rows
    if has_stopped:
        return CheckResult("worker", False, f"worker {name} has stopped")
    if not is_alive:
        return CheckResult(
            "worker", False, f"worker {name} has not sent a heartbeat for {heartbeat_age:.0f} s (limit {limit:g} s)"
        )
    if not slots:
        causes = "its child processes have not started, or the database is unusable or has not been adopted"
        return CheckResult("worker", False, f"worker {name} is alive, but cannot run tasks: {causes}")
    state = "is draining" if is_draining else "is alive"
    return CheckResult("worker", True, f"worker {name} {state}, last heartbeat {max(heartbeat_age, 0):.0f} s ago")


def check_reaper(execute: Execute, backend: DharaBackend) -> CheckResult:
    """Check that tasks with expired leases are being rescued."""
    overdue_count, _ = current.count_overdue_leases(execute, backend.alias, backend.settings)
    if overdue_count:
        reason = (
            f"tasks with expired leases on backend '{backend.alias}' are not being rescued; check that a worker or "
            "dhara_reaper is running"
        )
        return CheckResult("reaper", False, reason)
    seconds = rules.overdue_seconds(backend.settings)
    return CheckResult("reaper", True, f"no lease on backend '{backend.alias}' is more than {seconds:g} s overdue")


def run_health_checks(
    connect: Callable[[str], Execute], chosen: list[DharaBackend], wanted: WorkerFilter | None
) -> list[CheckResult]:
    """Run all checks.

    Args:
        connect: a callable that returns a function for running statements on a database. Either function may raise any
            exception.
        chosen: the backends to check.
        wanted: the worker to check for, or None to skip the worker and reaper checks.
    """
    if not chosen:
        return [CheckResult("settings", False, "TASKS has no DharaBackend with valid OPTIONS; run `manage.py check`")]
    results: list[CheckResult] = []
    for alias in dict.fromkeys(backend.settings.database for backend in chosen):
        database_backends = [backend for backend in chosen if backend.settings.database == alias]
        try:
            results += _run_checks_on_database(connect(alias), alias, database_backends, wanted)
        except Exception as error:  # noqa: BLE001  # the project's own database engine may raise anything
            results.append(CheckResult("database", False, f"database '{alias}' is not responding: {one_line(error)}"))
    return results


def _run_checks_on_database(
    execute: Execute, alias: str, backends: list[DharaBackend], worker_filter: WorkerFilter | None
) -> Iterator[CheckResult]:
    """Check that the database accepts writes and has this version's migrations. If so, check its workers."""
    [(is_standby,)] = execute("/* dhara:health */ SELECT pg_is_in_recovery()", {})
    reason = f"database '{alias}' is a read-only standby" if is_standby else f"database '{alias}' is reachable"
    yield CheckResult("database", not is_standby, reason)
    problem = current.find_migration_problem(execute, alias)
    reason = problem or "all migrations are applied"
    yield CheckResult("migrations", not problem, f"migrations of database '{alias}': {reason}")
    if worker_filter is not None and not (is_standby or problem):
        if mismatch := find_mismatch(execute, alias):  # a new copy still has the heartbeats of the original's workers
            yield CheckResult("environment", False, mismatch)
            return
        names = [backend.alias for backend in backends]
        for group in [names] if worker_filter.who else [[name] for name in names]:
            yield check_worker(execute, group, worker_filter)
        yield from (check_reaper(execute, backend) for backend in backends)
