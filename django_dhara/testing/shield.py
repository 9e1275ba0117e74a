"""Protects the test's transaction while a function runs in it, and makes the function behave as in autocommit mode.

A worker calls functions in autocommit mode: changes that a function made before it failed are kept, and `on_commit`
callbacks are called when the function's outermost `atomic()` block ends. To imitate this, a savepoint is created before
each call. The transaction is rolled back to the savepoint only if the function broke it, either with a failed query or
by leaving an `atomic()` block open. While the function runs, three methods of the connection are replaced: `close`,
`on_commit` and `savepoint_commit`. The blocks that are already open count as part of the test, even if the code under
test has opened them, so that the function can use steps and `atomic(durable=True)`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from copy import copy
from types import TracebackType
from typing import Any, Self

from django.db import DatabaseError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.pq import TransactionStatus

from django_dhara.database.connection_state import state_of
from django_dhara.database.transactions import ID_LOCKS, is_test
from django_dhara.run.connections import isolation

logger = logging.getLogger("django_dhara.testing")

_PATCHED_METHODS = ("close", "on_commit", "savepoint_commit")


class TransactionGone(RuntimeError):
    """Raised when a function ends the test's transaction with COMMIT or ROLLBACK, or when the connection is lost.

    The test's data is lost or, after a COMMIT, is left behind in the test database.
    """


class Shield:
    """Wraps one call to user code, and makes sure that any open transactions are still open and usable afterward.

    If no transaction is open, as in a TransactionTestCase, it only performs the same cleanup as a worker.

    Args:
        function: the name to use in messages.
    """

    def __init__(self, function: str) -> None:
        self._function = function
        self._saved: list[_SavedTransaction] = []
        #: After the call: the databases in which writes were rolled back, because a transaction was left open.
        self.lost_writes: Sequence[str] = ()

    def __enter__(self) -> Self:
        for connection in connections.all(initialized_only=True):
            if connection.in_atomic_block and not connection.needs_rollback and not connection.closed_in_transaction:
                self._saved.append(_SavedTransaction(connection))
        return self

    @property
    def will_roll_back(self) -> bool:
        """Whether the function's changes will be rolled back in at least one database."""
        return any(saved_transaction.is_broken or saved_transaction.is_left_open for saved_transaction in self._saved)

    def call_hooks(self) -> None:
        """Call the remaining `on_commit` callbacks, which were registered in `atomic(savepoint=False)` blocks."""
        for saved_transaction in self._saved:
            if not saved_transaction.is_broken and not saved_transaction.is_left_open:
                saved_transaction.call_hooks()

    def keep_changes(self) -> None:
        """Keep the function's changes so far, even if it breaks the transaction later."""
        for saved in self._saved:
            is_on_this_thread = connections[saved.connection.alias] is saved.connection
            if is_on_this_thread and not saved.is_broken and not saved.is_left_open:
                type(saved.connection).savepoint_commit(saved.connection, str(saved.savepoint))
                saved.savepoint = saved.connection.savepoint()

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, tb: TracebackType | None) -> None:
        self.lost_writes = [saved.connection.alias for saved in self._saved if saved.undo_open_block()]
        lost_aliases = [saved.connection.alias for saved in reversed(self._saved) if not saved.restore(self._function)]
        if not self._saved and any(
            _has_open_transaction(connection) for connection in connections.all(initialized_only=True)
        ):
            self.lost_writes = isolation.after_run(self._function)
        if lost_aliases:
            raise TransactionGone(
                f"{self._function} ended the transaction of this test on {', '.join(lost_aliases)}: "
                "it ran COMMIT or ROLLBACK, or the connection was lost."
            ) from error


class _SavedTransaction:
    """Saves the state of a connection with an open transaction, and patches the connection until `restore()`."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self.connection = connection
        self.savepoint = connection.savepoint()  # an atomic() block here would make atomic(durable=True) fail
        self.depth, self.hooks = len(connection.savepoint_ids), len(connection.run_on_commit)
        self.blocks = list(connection.atomic_blocks)
        #: Methods that an outer `Shield` has already replaced. Shields nest when a task enqueues another one inline.
        self.methods = {name: connection.__dict__[name] for name in _PATCHED_METHODS if name in connection.__dict__}
        state_of(connection).test_savepoints += 1
        connection.atomic_blocks[:] = map(_as_test_block, self.blocks)
        # Disable `close()`. Long-running tasks often call `close_old_connections()`, which would close this connection
        # because autocommit is off.
        connection.__dict__["close"] = lambda: None
        connection.__dict__["on_commit"] = self.on_commit
        connection.__dict__["savepoint_commit"] = self.savepoint_commit

    @property
    def is_dead(self) -> bool:
        raw = self.connection.connection
        return raw is None or bool(getattr(raw, "closed", False))

    @property
    def is_broken(self) -> bool:
        """Whether the transaction is broken, so that the next query would fail."""
        info = getattr(self.connection.connection, "info", None)
        is_failed = getattr(info, "transaction_status", None) == TransactionStatus.INERROR
        return self.connection.needs_rollback or self.is_dead or is_failed

    @property
    def is_left_open(self) -> bool:
        return len(self.connection.atomic_blocks) > len(self.blocks)

    @property
    def in_own_transaction(self) -> bool:
        """Whether the function has opened a transaction of its own."""
        return len(self.connection.savepoint_ids) > self.depth

    def on_commit(self, func: Callable[[], object], robust: bool = False) -> None:
        type(self.connection).on_commit(self.connection, func, robust)
        if not self.in_own_transaction:
            self.call_hooks()

    def savepoint_commit(self, sid: str) -> None:
        type(self.connection).savepoint_commit(self.connection, sid)
        if not self.in_own_transaction:
            self.call_hooks()

    def call_hooks(self) -> None:
        """Call the callbacks as Django does after a commit. If a non-robust one raises, the rest are skipped."""
        callbacks: list[Any] = self.connection.run_on_commit[self.hooks :]
        del self.connection.run_on_commit[self.hooks :]
        for _, hook, robust in callbacks:
            try:
                hook()
            except Exception:
                if not robust:
                    raise
                logger.exception("An on_commit() callback raised")

    def undo_open_block(self) -> bool:
        """Return whether the function has left a block open in which it may have written.

        The test has written too, so a worker's check does not work here. But a savepoint that has changed or locked
        rows holds a lock on its own transaction id, until it is rolled back.
        """
        connection = self.connection
        if not self.is_left_open:
            return False
        if self.is_broken or connection.vendor != "postgresql" or connection.run_on_commit[self.hooks :]:
            return True
        before = connection.connection.execute(ID_LOCKS).rowcount
        try:
            connection.savepoint_rollback(connection.savepoint_ids[self.depth] or str(self.savepoint))
        except DatabaseError:  # the transaction is gone, which `restore()` reports
            return True
        return bool(connection.connection.execute(ID_LOCKS).rowcount < before)

    def restore(self, function: str) -> bool:
        """Restore the transaction as it was before the call. Returns False if it no longer exists."""
        connection = self.connection
        for name in _PATCHED_METHODS:
            del connection.__dict__[name]
        connection.__dict__.update(self.methods)
        state_of(connection).test_savepoints -= 1
        connection.atomic_blocks[: len(self.blocks)] = self.blocks
        if self.is_dead:
            type(connection).close(connection)  # updates Django's state, so that the test can end normally
            return False
        roll_back = self.is_broken or self.is_left_open
        if self.is_left_open:
            logger.warning("%s left an atomic block open, so the block was rolled back", function)
        connection.in_atomic_block = True
        del connection.atomic_blocks[len(self.blocks) :], connection.savepoint_ids[self.depth :]
        del connection.run_on_commit[self.hooks :]
        connection.needs_rollback = False
        return self._leave_savepoint(roll_back=roll_back)

    def _leave_savepoint(self, *, roll_back: bool) -> bool:
        connection, savepoint = self.connection, str(self.savepoint)
        try:
            if roll_back:
                connection.savepoint_rollback(savepoint)
            type(connection).savepoint_commit(connection, savepoint)
        except DatabaseError:
            connection.needs_rollback = True
            return False
        return True


def blocks_of_test_case(connection: BaseDatabaseWrapper) -> list[Any]:
    """Return the `atomic()` blocks that a TestCase has opened, for its class and for the current test."""
    return [*filter(is_test, (getattr(block, "dhara_original", block) for block in connection.atomic_blocks))]


def _as_test_block(block: Any) -> Any:
    test_block = copy(block)
    test_block.dhara_original = getattr(block, "dhara_original", block)
    test_block._from_testcase = True  # noqa: SLF001 - the mark that Django's TestCase sets
    return test_block


def _has_open_transaction(connection: BaseDatabaseWrapper) -> bool:
    status = getattr(getattr(connection.connection, "info", None), "transaction_status", None)
    if connection.autocommit and status in (TransactionStatus.INTRANS, TransactionStatus.INERROR):  # after a raw BEGIN
        return True
    is_open = connection.connection is not None
    return connection.in_atomic_block or (is_open and connection.autocommit != connection.settings_dict["AUTOCOMMIT"])
