"""Makes a checkpoint commit or roll back with the transactions that are open when the function saves it.

Writing the checkpoint immediately on the function's connection would lock the task's row until the commit, which would
block lease renewal and `cancel()`. Instead, the checkpoint is written just before the commit. Until then it is kept
among the connection's `on_commit` callbacks, so that Django discards it on rollback.

This only works if the transaction is on the queue's database and can update the task. Otherwise the checkpoint is
stored right after the commit. If the worker dies in between, the next run repeats some work, but never skips any.

A checkpoint does not wait for a transaction on another database if that transaction has written nothing, since there is
nothing to roll back. This matters because a function may keep a read-only transaction open for its whole run, to read
through a cursor.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol
from uuid import UUID

from django.db import connections
from psycopg.pq import TransactionStatus

from django_dhara.backend import DharaBackend
from django_dhara.database import commits, sql
from django_dhara.database.connection_state import Purpose, state_of
from django_dhara.database.sql import Execute
from django_dhara.errors import LeaseLost
from django_dhara.lifecycle.current import CurrentRun
from django_dhara.logs.warn import warn
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.task_warnings import WarningKind


class SavingRun(CurrentRun, Protocol):
    """A run that saves checkpoints."""

    worker: UUID
    backend: type

    @property
    def is_atomic(self) -> bool: ...
    @property
    def lost(self) -> bool:
        """Whether the run has lost its lease."""

    def store_checkpoint(self, text: str) -> None:
        """Store a checkpoint outside of the function's transactions, and block until it is stored."""


class Checkpoints:
    """The checkpoints of one run. Create this object just before the first one is saved.

    It does not keep the run, because a reference cycle would keep the run's arguments in memory.
    """

    def __init__(self, resumed_at: str | None) -> None:
        #: The checkpoint that the run started from, and the last one that it saved. The latter may not be stored yet.
        self.resumed_at = self.last_saved = resumed_at

    def save(self, run: SavingRun, text: str) -> None:
        """Store a checkpoint immediately or, if this thread has open transactions, when they commit.

        Raises:
            LeaseLost: the run has lost its lease.
        """
        self.last_saved = text
        pending_connections = [
            conn
            for conn in _connections_in_transaction()
            if conn.alias == run.options.database or not _has_no_writes(conn) or _is_aborted(conn)
        ]
        if not pending_connections:
            run.store_checkpoint(text)
            return
        if run.lost:
            raise lease_lost_error(run)
        checkpoint = _Checkpoint(run, text, list(pending_connections))
        for connection in pending_connections:
            _store_on_commit(checkpoint, connection)

    def warn_if_all_rolled_back(self, run: SavingRun) -> None:
        """Warn if a function snoozes after all of its new checkpoints were rolled back.

        Snoozing does not use up an attempt, so such a task could repeat the same work forever.
        """
        if self.last_saved != self.resumed_at and get_current_checkpoint(run) == self.resumed_at:
            claim = run.claim
            log_lines.CHECKPOINTS_LOST.log_throttled(claim.function, function=claim.function, task_id=claim.id)
            message = "The task repeats its work. Save each checkpoint in a transaction that commits before the snooze."
            warn(WarningKind.CHECKPOINTS_LOST, message, run)


@dataclass(slots=True, eq=False)
class _Checkpoint:
    """An unsaved checkpoint, and the connections that must commit before it can be stored."""

    run: SavingRun
    text: str
    waits_for: list[Any]

    @property
    def is_rolled_back(self) -> bool:
        return not all(
            any(callback.checkpoint is self for callback in _pending_callbacks(connection))
            for connection in self.waits_for
        )


@dataclass(slots=True, eq=False)
class _Callback:
    """A checkpoint's `on_commit` callback on one connection.

    `savepoints` is the number of savepoints that the connection had created when the checkpoint was saved.
    """

    checkpoint: _Checkpoint
    connection: Any
    savepoints: int

    def __call__(self) -> None:
        self.checkpoint.waits_for.remove(self.connection)
        if not self.checkpoint.waits_for:
            self.checkpoint.run.store_checkpoint(self.checkpoint.text)


def get_current_checkpoint(run: SavingRun) -> str | None:
    """Return the newest checkpoint that was not rolled back, including any that this thread has not committed yet."""
    for connection in _connections_in_transaction():
        if (callback := _newest_callback(connection)) and callback.checkpoint.run is run:
            return callback.checkpoint.text
    return run.claim.checkpoint


def lease_lost_error(run: SavingRun) -> LeaseLost:
    return LeaseLost(f"this run of task {run.claim.id} has lost its lease; the checkpoint was not stored")


def _connections_in_transaction() -> list[Any]:
    candidates = connections.all(initialized_only=True)
    return [connection for connection in candidates if connection.connection is not None and not connection.autocommit]


def _is_aborted(connection: Any) -> bool:
    """Whether the worker has rolled the transaction back, which hides its writes; see `run/cutoff.py`."""
    return (usage := state_of(connection).usage) is not None and usage.is_rolled_back


def _has_no_writes(connection: Any) -> bool:
    """Whether the transaction has written nothing so far.

    PostgreSQL assigns a transaction id at the first write. Other databases offer no such check.
    """
    if connection.vendor != "postgresql" or connection.run_on_commit or connection.needs_rollback:
        return False
    if (status := _transaction_status(connection)) != TransactionStatus.INTRANS:
        return status == TransactionStatus.IDLE  # the transaction has not run a query yet
    # Use the raw cursor, because Django's could raise SoftTimeout before the checkpoint is saved.
    with connection.wrap_database_errors, connection.connection.cursor() as cursor:
        return bool(cursor.execute("SELECT 1 WHERE txid_current_if_assigned() IS NULL").fetchone())


def _store_on_commit(checkpoint: _Checkpoint, connection: Any) -> None:
    state_of(connection).wrap(Purpose.CHECKPOINTS, commit=_commit, savepoint_rollback=_savepoint_rollback)
    callback = _Callback(checkpoint, connection, connection.savepoint_state)
    # A loop may save thousands of checkpoints in one transaction, so each new checkpoint replaces the previous one. If
    # a savepoint was created in between, both are kept, because the transaction could roll back to it.
    last_callback: Any = connection.run_on_commit[-1][1] if connection.run_on_commit else None
    is_previous = isinstance(last_callback, _Callback) and last_callback.savepoints == callback.savepoints
    if is_previous and checkpoint.waits_for == last_callback.checkpoint.waits_for == [connection]:
        connection.run_on_commit.pop()
    if connection.in_atomic_block:
        connection.on_commit(callback)
    else:  # `on_commit()` raises an error when autocommit is turned off
        connection.run_on_commit.append((set(), callback, False))


def _pending_callbacks(connection: Any) -> Iterator[_Callback]:
    """Return the checkpoint callbacks that are waiting for this connection to commit, newest first."""
    return (callback for _, callback, _ in reversed(connection.run_on_commit) if isinstance(callback, _Callback))


def _newest_callback(connection: Any) -> _Callback | None:
    return next(
        (callback for callback in _pending_callbacks(connection) if not callback.checkpoint.is_rolled_back), None
    )


def _drop_callbacks(connection: Any, since_savepoint: int = 0) -> None:
    connection.run_on_commit = [
        entry
        for entry in connection.run_on_commit
        if not (isinstance(entry[1], _Callback) and entry[1].savepoints >= since_savepoint)
    ]


def _savepoint_rollback(connection: Any, roll_back: Callable[[str], None], sid: str) -> None:
    """Roll back to a savepoint, and drop the checkpoints that were saved after it.

    Django drops callbacks only for savepoints created by `atomic()`, not by `savepoint()`. Django numbers the
    savepoints of a connection, and each savepoint id ends with that number.
    """
    roll_back(sid)
    if sid and (number := sid.rpartition("_x")[2]).isdecimal():
        _drop_callbacks(connection, since_savepoint=int(number))


def _commit(connection: Any, commit: Callable[[], None]) -> None:
    """Commit, and store the newest checkpoint unless it is still waiting for another transaction."""
    if connection.in_atomic_block or next(_pending_callbacks(connection), None) is None:
        commit()
        return
    callback = _newest_callback(connection)
    _drop_callbacks(connection)
    if callback is None or _transaction_status(connection) == TransactionStatus.INERROR:
        commit()  # after a failed query, PostgreSQL silently treats this as a rollback
    elif _write_before_commit(callback.checkpoint, connection):
        commit()
        callback.checkpoint.run.claim.checkpoint = callback.checkpoint.text
    else:
        commit()
        callback()


def _transaction_status(connection: Any) -> int | None:
    return getattr(getattr(connection.connection, "info", None), "transaction_status", None)


def _write_before_commit(checkpoint: _Checkpoint, connection: Any) -> bool:
    """Write the checkpoint in the connection's transaction. Return False if that is not possible.

    Raises:
        LeaseLost: the run has lost its lease. The transaction is rolled back.
    """
    run, execute = checkpoint.run, sql.on(connection.alias)
    is_queue_database = connection.alias == run.options.database and issubclass(run.backend, DharaBackend)
    if not is_queue_database or checkpoint.waits_for != [connection]:
        return False
    with commits.rollback_on_error(connection):
        # An atomic run has just updated its task in this transaction, so it is known to be able to write the
        # checkpoint.
        if not (run.is_atomic or execute(_CAN_WRITE, {})[0][0]):
            return False
        if run.lost or not write_checkpoint(execute, run.worker, run.claim.id, run.claim.lease, checkpoint.text):
            raise lease_lost_error(run)
    return True


#: Checks whether the open transaction can update the task. At isolation levels stricter than READ COMMITTED, the update
#: would fail if the lease was renewed during the transaction. The function may also have made its transaction
#: read-only, or have changed the role or the search path.
_CAN_WRITE = """/* dhara:can_checkpoint */
SELECT current_setting('transaction_isolation') = 'read committed' AND current_setting('transaction_read_only') = 'off'
       AND has_table_privilege(to_regclass('dhara_task'), 'UPDATE')
"""


#: The task may also be COMPLETED, because an atomic run may have settled its task earlier in this transaction.
_WRITE = """/* dhara:checkpoint */
UPDATE dhara_task SET checkpoint = %(checkpoint)s::text::jsonb
WHERE id = %(id)s AND lease = %(lease)s AND worker_id = %(worker)s AND state IN ('RUNNING', 'COMPLETED')
RETURNING id
"""


def write_checkpoint(execute: Execute, worker: UUID, task: UUID, lease: int, checkpoint: str) -> bool:
    """Store a running task's checkpoint. Return False if the run has lost its lease."""
    return bool(execute(_WRITE, {"id": task, "lease": lease, "worker": worker, "checkpoint": checkpoint}))
