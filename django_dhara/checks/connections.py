"""Checks that workers can reuse their connections, and that Django's pools are large enough for them."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from inspect import iscoroutinefunction

from django.core.checks import CheckMessage, Warning
from django.db import DEFAULT_DB_ALIAS, connections

from django_dhara import conf
from django_dhara.conf import capacity
from django_dhara.tasks import registry
from django_dhara.tasks.backends import DatabaseBackend
from django_dhara.tasks.shards import can_store

#: The size of the connection pool with `"pool": True`. This is psycopg_pool's default for `min_size` and `max_size`.
DEFAULT_POOL_SIZE = 4
#: The room in a pool for other threads of a worker, such as those for signal receivers and alerts.
SPARE_POOL_CONNECTIONS = 2


def check_connections(backends: list[DatabaseBackend]) -> Iterator[CheckMessage]:
    for database, all_options in queue_databases(backends).items():
        yield from _check_reuse(database, all_options)
    for database in connections:
        yield from _check_pool(database, backends)


def _check_reuse(database: str, all_options: list[conf.Options]) -> Iterator[CheckMessage]:
    reuses = all(options.reuse_connections for options in all_options)
    database_settings = connections[database].settings_dict
    if not database_settings["OPTIONS"].get("pool") and database_settings["CONN_MAX_AGE"] == 0 and not reuses:
        yield Warning(
            f"DATABASES[{database!r}]['CONN_MAX_AGE'] is 0 and REUSE_CONNECTIONS is off: each task that uses the "
            "database spends about 5 ms connecting.",
            hint="Turn REUSE_CONNECTIONS on, set CONN_MAX_AGE (to 60, for example), or enable OPTIONS['pool'].",
            id="dhara.W006",
        )


def _check_pool(database: str, backends: list[DatabaseBackend]) -> Iterator[CheckMessage]:
    """Apply the formula in docs/topics/database.md."""
    if not (pool := connections.settings[database]["OPTIONS"].get("pool")):
        return
    counts = (count for backend in backends for count in _count_connections(backend, database))
    threads, coroutines = max(counts, key=sum, default=(0, 0))
    sizes = pool if isinstance(pool, Mapping) else {}
    size = sizes.get("max_size") or sizes.get("min_size", DEFAULT_POOL_SIZE)
    needed = threads + coroutines + SPARE_POOL_CONNECTIONS
    if (threads or coroutines) and size < needed:
        yield Warning(
            f"DATABASES[{database!r}]['OPTIONS']['pool'] has {size} connections, but a worker may need {needed}: "
            f"{threads} for threads, {coroutines} for async functions and {SPARE_POOL_CONNECTIONS} to spare. Tasks "
            "wait for a connection, and fail if they wait too long.",
            hint=f'Set "pool" to {{"min_size": 1, "max_size": {needed}}}, or limit CONCURRENCY or ASYNC_CONNECTIONS.',
            id="dhara.W007",
        )


def _count_connections(backend: DatabaseBackend, database: str) -> Iterator[tuple[int, int]]:
    """Yield how many connections the threads and the async functions of each worker may take from one pool."""
    options = conf.read_with_fallbacks(backend.alias, backend.options)
    tasks = registry.importable()
    has_async = any(iscoroutinefunction(task.func) and can_store(backend.alias, task.backend) for task in tasks)
    for worker in capacity.own_workers(options) if database in (options.database, DEFAULT_DB_ALIAS) else ():
        coroutines = min(worker.async_connection_bound or worker.async_concurrency, worker.async_concurrency)
        yield 0 if worker.processes else worker.concurrency, coroutines if has_async else 0


def queue_databases(backends: Iterable[DatabaseBackend]) -> dict[str, list[conf.Options]]:
    """Map the alias of each PostgreSQL database that holds a queue to the options of its backends."""
    options_by_database: dict[str, list[conf.Options]] = {}
    for backend in backends:
        options = conf.read_with_fallbacks(backend.alias, backend.options)
        if options.database in connections and connections[options.database].vendor == "postgresql":
            options_by_database.setdefault(options.database, []).append(options)
    return options_by_database
