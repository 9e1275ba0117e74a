"""The doctor: it examines the server, the tables, the queues and the workers, and says what to do.

Each check is a function that yields `Finding`s. The problems that it can find are defined above it, each as a
`ProblemType`. All queries have a time limit (see `context.py`), and a check that fails is itself reported as a finding,
so the doctor finishes even if the server is unhealthy.
"""

from __future__ import annotations

import dataclasses
import inspect
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import psycopg
from django.core.exceptions import ImproperlyConfigured

from django_dhara.backend import DharaBackend
from django_dhara.database.session import Busy, Disconnected
from django_dhara.doctor import fleet, held, queues, schedules, schema, server, vacuum
from django_dhara.doctor.context import BackendContext, DatabaseContext, Limits
from django_dhara.doctor.finding import Finding, ProblemType, Severity

UNREACHABLE = ProblemType(
    "dhara.D001", Severity.ERROR,
    "The database cannot be used",
    "Nothing can be enqueued, claimed or examined.",
    "Start the server, or correct DATABASES['{database}'].\n"
    "If it lists several hosts, OPTIONS = {{'target_session_attrs': 'read-write'}} selects the one that accepts "
    "writes.",
)  # fmt: skip
UNFINISHED = ProblemType(
    "dhara.D002", Severity.WARNING,
    "A check could not finish",
    "The problem that it looks for may exist. Each query is canceled after two seconds.",
    "Run the doctor again when the server is less busy.\n"
    "If the same check fails each time, find out why: {examination}.",
)  # fmt: skip

#: Checks that run for each database. Those in `OF_TABLES` run only if it has the tables of django_dhara.
OF_SERVER: tuple[Callable[[DatabaseContext], Iterator[Finding]], ...] = (
    server.role_sees_all, server.version, server.durability, server.autovacuum, server.isolation, server.timeouts,
    server.session_timeouts, server.idle_limit, server.connection_count, server.pooler, server.notification_queue,
    server.clock, schema.applied_migrations, vacuum.snapshots, vacuum.prepared_transactions, vacuum.replication,
)  # fmt: skip
OF_TABLES: tuple[Callable[[DatabaseContext], Iterator[Finding]], ...] = (
    schema.foreign_columns, schema.storage, schema.tables, schema.attachments, vacuum.dead_rows, vacuum.ready_index,
    vacuum.transaction_ids, vacuum.locks,
)  # fmt: skip
#: Checks that compare the tables with the models. They run only if all migrations are applied.
OF_MODELS: tuple[Callable[[DatabaseContext], Iterator[Finding]], ...] = (
    schema.columns,
    schema.indexes,
    schema.constraints,
)
#: Checks of each backend.
OF_BACKEND: tuple[Callable[[BackendContext], Iterator[Finding]], ...] = (
    server.wake_ups, fleet.somebody_works, fleet.late_workers, fleet.hanging_children, fleet.versions,
    fleet.heartbeats_ahead, fleet.long_functions, fleet.interrupted_runs, queues.unknown_functions,
    queues.unserved_queues, queues.paused_queues, queues.backlog, queues.suspects, queues.dead_letters,
    queues.failing_functions, queues.abandoned_runs, queues.old_tasks, schedules.late_schedules,
    schedules.skipping_schedules, schedules.dead_schedules, schedules.unheard_topics, held.held_tasks,
)  # fmt: skip


def examine(backends: Iterable[DharaBackend], limits: Limits | None = None) -> list[Finding]:
    """Examine backends and their databases; the worst findings come first.

    Args:
        limits: the thresholds; by default those of `Limits`.
    """
    by_database: dict[str, list[DharaBackend]] = {}
    for backend in backends:
        by_database.setdefault(backend.settings.database, []).append(backend)
    findings: list[Finding] = []
    for database, in_it in by_database.items():
        findings += _of_database(DatabaseContext(database, in_it, limits or Limits()))
    return sorted(findings, key=lambda finding: (-finding.severity, finding.id))


def _of_database(case: DatabaseContext) -> Iterator[Finding]:
    try:
        yield from (dataclasses.replace(finding, database=case.database) for finding in _all(case))
    except (Disconnected, ImproperlyConfigured, psycopg.Error) as error:
        found = UNREACHABLE.seen(" ".join(str(error).split()), database=case.database)
        yield dataclasses.replace(found, database=case.database)
    finally:
        case.session.close()


def _all(case: DatabaseContext) -> Iterator[Finding]:
    case.session.open()
    has_table = case.has_table
    of_models = OF_MODELS if has_table and _is_current(case) else ()
    for check in (*OF_SERVER, *of_models, *(OF_TABLES if has_table else ())):
        yield from _run(case, check, case)
    for part in case.of_backends():
        for check_of_backend in OF_BACKEND if has_table else OF_BACKEND[:1]:
            found = _run(case, check_of_backend, part)
            yield from (dataclasses.replace(finding, backend=part.alias) for finding in found)


def _is_current(case: DatabaseContext) -> bool:
    try:
        return not case.unapplied
    except psycopg.Error:  # the migration check reports this error
        return False


def _run(
    case: DatabaseContext, check: Callable[[Any], Iterator[Finding]], subject: DatabaseContext | BackendContext
) -> list[Finding]:
    """Run a check. If the check itself fails, report the failure as a finding.

    Raises:
        Disconnected: the connection to the server is lost.
    """
    case.session.open()
    try:
        return list(check(subject))
    except (psycopg.Error, Busy) as error:
        name = f"{check.__module__.rpartition('.')[2]}.{check.__name__}"
        return [UNFINISHED.seen(f"{name}: {' '.join(str(error).split())}", examination=name)]


def troubles() -> list[ProblemType]:
    """Return all problems that the doctor can find, sorted by id."""
    modules = (inspect.getmodule(examine), fleet, held, queues, schedules, schema, server, vacuum)
    found = {one.id: one for module in modules for one in vars(module).values() if isinstance(one, ProblemType)}
    return [found[id_] for id_ in sorted(found)]


__all__ = ["Finding", "Limits", "ProblemType", "Severity", "examine", "troubles"]
