"""Pins keep the upstreams of an enqueue from being deleted until it commits, when its links become visible.

A lock on the row of an unfinished upstream would keep workers from claiming it. So a pin is a shared advisory lock,
which nobody ever waits for: a deletion reads them from `pg_locks`.

The server has room for a limited number of locks. A transaction with many upstreams therefore pins the minutes in which
they were enqueued instead: the fourth byte of their ids, which has 256 values. That also keeps other tasks meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence

from django.db import connections

from django_dhara.database import sql

#: The first half of the key of each pin.
NAMESPACE = int.from_bytes(b"dhar")
#: Single tasks are pinned if an enqueue has at most so many upstreams, and the transaction so many commit callbacks.
MOST_SINGLE = 12

_OF_TASK, _OF_MINUTE = "uuid_hash(id)", "get_byte(uuid_send(id), 3)"
_PIN = f"""/* dhara:pin */
SELECT pg_advisory_xact_lock_shared({NAMESPACE}, key)
FROM (SELECT DISTINCT {{}} AS key FROM unnest(%(id)s::uuid[]) AS id) AS keys
"""
#: SQL: has another transaction pinned the task `id`? A transaction sees its own links.
IS_PINNED = f"""ARRAY[{_OF_TASK}, {_OF_MINUTE}] && ARRAY(
    SELECT objid::int FROM pg_locks
    WHERE locktype = 'advisory' AND classid = {NAMESPACE} AND objsubid = 2 AND pid IS DISTINCT FROM pg_backend_pid()
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"""


def pin(database: str, ids: Sequence[str]) -> None:
    """Pin tasks until the end of the transaction. Check afterwards that they exist."""
    # Each enqueue registers a callback, and Django empties that list at the end of the transaction.
    are_few = max(len(ids), len(connections[database].run_on_commit)) <= MOST_SINGLE
    if ids:
        sql.on(database)(_PIN.format(_OF_TASK if are_few else _OF_MINUTE), {"id": sql.array(ids)})
