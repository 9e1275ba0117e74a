"""Pins keep the upstreams of an enqueue from being deleted until it commits, when its links become visible.

A lock on the row of an unfinished upstream would keep workers from claiming it. So a pin is a shared advisory lock,
which nothing ever waits for: a deletion looks up the pins in `pg_locks`.

The server can only hold a limited number of locks. A transaction with many upstreams therefore pins the minutes in
which they were enqueued instead: the fourth byte of their ids, which has 256 values. This also delays the deletion of
unrelated tasks with the same byte. Tasks that the transaction has inserted itself, such as the members of a batch, need
no pin: no other transaction can see them.
"""

from __future__ import annotations

from collections.abc import Sequence

from django.db import connections

from django_dhara.database import sql

#: The first half of the key of each pin.
NAMESPACE = int.from_bytes(b"dhar")
#: Tasks are pinned individually only if neither their number nor the number of the transaction's on-commit callbacks
#: exceeds this.
MAX_INDIVIDUAL_PINS = 12

_TASK_PIN_KEY, _MINUTE_PIN_KEY = "uuid_hash(id)", "get_byte(uuid_send(id), 3)"
#: The transaction that wrote a row. `xmin` has only the lower 32 bits of its id, so that id must be a recent one.
_WRITER = """(pg_current_xact_id()::text::bigint
    + ((xmin::text::bigint - pg_current_xact_id()::text::bigint + 2147483648) & 4294967295) - 2147483648)::text::xid8"""
#: If a row is visible while its writer is in progress, that is this transaction or one of its savepoints.
_IS_OWN = f"""CASE WHEN enqueued_at BETWEEN transaction_timestamp() AND statement_timestamp()
    THEN pg_xact_status({_WRITER}) = 'in progress' END"""
_PIN = f"""/* dhara:pin */
SELECT pg_advisory_xact_lock_shared({NAMESPACE}, key) FROM (
    SELECT DISTINCT CASE WHEN count(*) OVER () <= %(max_single)s THEN {_TASK_PIN_KEY} ELSE {_MINUTE_PIN_KEY} END AS key
    FROM unnest(%(id)s::uuid[]) AS given(id)
    WHERE (SELECT {_IS_OWN} FROM dhara_task WHERE id = given.id) IS NOT TRUE) AS keys
"""
#: SQL: has another transaction pinned the task `id`? A transaction ignores its own pins, since it sees its own links.
IS_PINNED = f"""ARRAY[{_TASK_PIN_KEY}, {_MINUTE_PIN_KEY}] && ARRAY(
    SELECT objid::int FROM pg_locks
    WHERE locktype = 'advisory' AND classid = {NAMESPACE} AND objsubid = 2 AND pid IS DISTINCT FROM pg_backend_pid()
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"""


def pin(database: str, ids: Sequence[str]) -> None:
    """Pin tasks until the end of the transaction. Check afterwards that they exist."""
    # Each enqueue registers a callback, and Django empties that list at the end of the transaction.
    max_single = MAX_INDIVIDUAL_PINS if len(connections[database].run_on_commit) <= MAX_INDIVIDUAL_PINS else 0
    if ids:
        sql.on(database)(_PIN, {"id": sql.array(ids), "max_single": max_single})
