"""Examines the transactions of Django's connections, and refuses an enqueue that a rollback would not undo."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import psycopg
from django.db import connections, transaction
from psycopg.pq import TransactionStatus

from django_dhara.database.atomic_guard import current_guard, is_logging
from django_dhara.database.connection_state import state_of
from django_dhara.errors import OtherTransaction

#: `SELECT FOR UPDATE` gets a transaction id too, and an UPDATE of no rows gets the lock too. Only a write gets both.
_WRITE_LOCKS = """/* dhara:has_written */
SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'relation'
   AND mode NOT IN ('AccessShareLock', 'RowShareLock') AND pg_current_xact_id_if_assigned() IS NOT NULL
"""
#: A transaction or savepoint that has changed or locked rows holds a lock on its own id, and so do those around it.
ID_LOCKS = "/* dhara:has_written */ SELECT FROM pg_locks WHERE pid = pg_backend_pid() AND locktype = 'transactionid'"


def check_enqueue(database: str) -> None:
    """Refuse to add work to the queue in `database` if it would outlast a rollback of the caller's writes.

    Call this before Dhara opens a transaction of its own, which would otherwise pass for the caller's.

    Raises:
        OtherTransaction: a transaction on another database has written, and `database` has none open.
        Discard: an atomic task or step on another database has not declared `database`.
    """
    if len(connections.settings) == 1:
        return
    if guard := current_guard():
        guard.check_write(database, "Enqueue in transaction.on_commit() instead.")
    if is_open(connections[database]):
        return
    for other in connections.all(initialized_only=True):
        if is_open(other) and _has_own_writes(other) and not is_logging():
            raise OtherTransaction(
                f"A transaction on the database {other.alias!r} has uncommitted writes, but the queue is in "
                f"{database!r}, so a rollback would not undo this call. Make the call in "
                f"transaction.on_commit(..., using={other.alias!r}), or open transaction.atomic(using={database!r}) "
                f"around that transaction. For views, set ATOMIC_REQUESTS on {database!r} too."
            )


@contextmanager
def atomic_enqueue(*databases: str) -> Iterator[None]:
    """Apply `check_enqueue()` to the databases, and open a transaction on each. The first one commits last."""
    for database in (distinct := dict.fromkeys(databases)):
        check_enqueue(database)
    with ExitStack() as stack:
        for database in distinct:
            stack.enter_context(transaction.atomic(using=database))
        yield


def is_open(connection: Any) -> bool:
    """Whether a transaction is open. Those in which a TestCase wraps its tests do not count."""
    if connection.atomic_blocks:
        return not is_test(connection.atomic_blocks[-1])
    if connection.connection is None:
        return not connection.settings_dict["AUTOCOMMIT"]
    raw = state_of(connection).session
    return not connection.autocommit or (raw is not None and raw.pgconn.transaction_status != TransactionStatus.IDLE)


def is_test(block: object) -> bool:
    """Whether an `atomic()` block is the one in which a TestCase wraps its tests."""
    return getattr(block, "_from_testcase", False)


def has_uncommitted_writes(connection: Any) -> bool:
    """Whether closing the connection would lose writes or `on_commit` callbacks."""
    # After a manual `commit()`, Django keeps the callbacks until autocommit is turned on again.
    if connection.run_on_commit and (raw := state_of(connection).session) is not None:
        return bool(connection.in_atomic_block or raw.pgconn.transaction_status != TransactionStatus.IDLE)
    return _has_written(connection)


def _has_written(connection: Any) -> bool:
    """Whether a transaction is open that has writes, or that cannot be examined."""
    if (raw := state_of(connection).session) is None:
        is_manual = getattr(connection.connection, "in_transaction", False) is True  # SQLite has that attribute
        return bool(connection.in_atomic_block or is_manual)
    if (status := raw.pgconn.transaction_status) != TransactionStatus.INTRANS:
        return status != TransactionStatus.IDLE
    try:
        return bool(raw.execute(_WRITE_LOCKS).rowcount)
    except psycopg.Error:
        return True


def _has_own_writes(connection: Any) -> bool:
    """Like `_has_written()`, but without the writes of a TestCase, outside the blocks of the code that it tests."""
    if not _has_written(connection):
        return False
    state, test_blocks = state_of(connection), sum(map(is_test, connection.atomic_blocks))
    if not test_blocks or (raw := state.session) is None or raw.pgconn.transaction_status != TransactionStatus.INTRANS:
        return True
    test_savepoints = sum(map(bool, connection.savepoint_ids[: test_blocks - 1])) + state.test_savepoints
    return raw.execute(ID_LOCKS).rowcount > 1 + test_savepoints
