"""Protects ("pins") the tasks that a new task depends on from deletion until the new task is committed.

Until the commit, other transactions cannot see the links to those dependencies, and could delete them. A row lock would
prevent that, but would also keep workers from claiming an unfinished dependency. So a pin is a shared advisory lock
instead. Nothing ever waits for this lock: a deletion only checks `pg_locks` to see whether it exists.

The server can only hold a limited number of locks. A transaction with many dependencies therefore locks groups of tasks
rather than individual tasks. A task's group is the fourth byte of its id, which has 256 values and changes about once a
minute. As a side effect, unrelated tasks in the same group are not deleted until the transaction ends. Tasks that the
transaction itself has inserted, such as the members of a batch, need no pin, because no other transaction can see them.
"""

from __future__ import annotations

from collections.abc import Sequence

from django.db import connections

from django_dhara.database import sql

#: The first of the two integers that form the key of each advisory lock.
NAMESPACE = int.from_bytes(b"dhar")
#: The threshold for locking tasks individually. If the number of tasks or of the transaction's on-commit callbacks
#: exceeds it, tasks share advisory locks instead, as described in the module docstring.
MAX_INDIVIDUAL_PINS = 12

_TASK_PIN_KEY, _MINUTE_PIN_KEY = "uuid_hash(id)", "get_byte(uuid_send(id), 3)"
#: SQL for the id of the transaction that wrote a row. `xmin` holds only the lower 32 bits of the id, so this is only
#: correct for recent transactions.
_WRITER_XID = """(pg_current_xact_id()::text::bigint
    + ((xmin::text::bigint - pg_current_xact_id()::text::bigint + 2147483648) & 4294967295) - 2147483648)::text::xid8"""
#: SQL condition: this transaction inserted the row. Other transactions' uncommitted rows are invisible, so a visible
#: row that is not committed yet must come from this transaction or one of its savepoints.
_IS_WRITTEN_BY_THIS_TRANSACTION = f"""CASE WHEN enqueued_at BETWEEN transaction_timestamp() AND statement_timestamp()
    THEN pg_xact_status({_WRITER_XID}) = 'in progress' END"""
_PIN = f"""/* dhara:pin */
SELECT pg_advisory_xact_lock_shared({NAMESPACE}, key) FROM (
    SELECT DISTINCT CASE WHEN count(*) OVER () <= %(max_single)s THEN {_TASK_PIN_KEY} ELSE {_MINUTE_PIN_KEY} END AS key
    FROM unnest(%(id)s::uuid[]) AS given(id)
    WHERE (SELECT {_IS_WRITTEN_BY_THIS_TRANSACTION} FROM dhara_task WHERE id = given.id) IS NOT TRUE) AS keys
"""
#: SQL condition: another transaction has protected the task `id` from deletion with `pin()`. A transaction ignores its
#: own pins, because it can see its own links.
IS_PINNED = f"""ARRAY[{_TASK_PIN_KEY}, {_MINUTE_PIN_KEY}] && ARRAY(
    SELECT objid::int FROM pg_locks
    WHERE locktype = 'advisory' AND classid = {NAMESPACE} AND objsubid = 2 AND pid IS DISTINCT FROM pg_backend_pid()
      AND database = (SELECT oid FROM pg_database WHERE datname = current_database()))"""


def pin(database: str, ids: Sequence[str]) -> None:
    """Protect tasks from deletion until the transaction ends. The caller must then check that they still exist."""
    # Use the number of on-commit callbacks to estimate how often this transaction has called `enqueue()`. Each call
    # registers one callback, and Django empties the list at the end of the transaction.
    max_single = MAX_INDIVIDUAL_PINS if len(connections[database].run_on_commit) <= MAX_INDIVIDUAL_PINS else 0
    if ids:
        sql.on(database)(_PIN, {"id": sql.array(ids), "max_single": max_single})
