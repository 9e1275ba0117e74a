"""How many connections PostgreSQL allows, and how many a worker may open. Workers and the doctor compare the two."""

from __future__ import annotations

from inspect import iscoroutinefunction
from typing import NamedTuple

from django.db import connections

from django_dhara.conf import Options
from django_dhara.database import fragments, sql
from django_dhara.lifecycle import QueueSelection
from django_dhara.tasks import registry
from django_dhara.tasks.shards import can_store

#: A worker has one connection to claim tasks, one to listen for notifications, and one to store outcomes.
OWN_CONNECTIONS = 3


class ConnectionLimit(NamedTuple):
    name: str
    max_allowed: int
    used: int


#: PostgreSQL may hide the `backend_type` of other roles' sessions. Such sessions are counted as client connections,
#: because nearly all sessions are of that type.
_LIMITS = f"""/* dhara:connection_limits */
WITH session AS (
    SELECT usename, datname FROM pg_stat_activity WHERE backend_type = 'client backend' OR {fragments.HIDDEN_SESSION}
)
SELECT 'max_connections' AS name,
       current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
           - coalesce(current_setting('reserved_connections', true), '0')::int AS max_allowed,
       (SELECT count(*) FROM session)::int AS used
UNION ALL
SELECT 'the connection limit of role ' || rolname, rolconnlimit,
       (SELECT count(*) FROM session WHERE usename = current_user)::int FROM pg_roles
WHERE rolname = current_user AND rolconnlimit >= 0
UNION ALL
SELECT 'the connection limit of database ' || datname, datconnlimit,
       (SELECT count(*) FROM session WHERE session.datname = current_database())::int FROM pg_database
WHERE datname = current_database() AND datconnlimit >= 0
"""


def read_limits(execute: sql.Execute) -> list[ConnectionLimit]:
    """Return the server's limit, and those of the role and the database if they have one."""
    return [ConnectionLimit(*row) for row in execute(_LIMITS, {})]


def lowest_limit(execute: sql.Execute) -> ConnectionLimit:
    return min(read_limits(execute), key=lambda limit: limit.max_allowed)


def count_for_coroutines(options: Options, selection: QueueSelection) -> int:
    """Return how many connections a worker's `async def` functions may add to those of its threads or children."""
    if not any(
        iscoroutinefunction(task.func)
        and can_store(selection.backend, task.backend)
        and selection.includes(task.queue_name)
        for task in registry.importable()
    ):
        return 0
    count = min(options.async_connection_bound or options.async_concurrency, options.async_concurrency)
    if pool := connections.settings[options.database]["OPTIONS"].get("pool"):
        sizes = {} if pool is True else pool
        size: int = sizes.get("max_size") or sizes.get("min_size", 4)  # the defaults of psycopg_pool
        return min(count, size if options.processes else max(size - options.concurrency, 0))
    return count
