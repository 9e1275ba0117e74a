"""An advisory lock that lets only one `dhara_migrate` run at a time.

The lock is held by the database session that runs the migrations, so it is held for exactly as long as they run. If the
process is killed, the server ends the running statement before it releases the lock. A lock held by a separate session
could be released too early, for example while an index was still being built. If the session is lost, the migration
fails instead of continuing without the lock.

A waiting process polls with `pg_try_advisory_lock`, because a blocking call could deadlock: it would hold a snapshot
while waiting for the lock, and `CREATE INDEX CONCURRENTLY` in the lock holder waits for all older snapshots to end.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from time import monotonic, sleep
from typing import Any

from django.core.management.base import CommandError
from django.db import Error, OperationalError
from django.db.backends.base.base import BaseDatabaseWrapper
from psycopg.conninfo import conninfo_to_dict

from django_dhara.conf.values import parse_dsn
from django_dhara.database.ownership import CONTRADICTION, Ownership, find_ownership
from django_dhara.database.session import probe_sharing
from django_dhara.telemetry.log_events import one_line

#: The advisory lock's key ("dhara_mg" in ASCII). It must never change between releases. The lock is per database.
LOCK_KEY = int.from_bytes(b"dhara_mg", "big")
#: The delay between attempts to acquire the lock.
PAUSE_SECONDS = 0.5
#: The exit code if another process still holds the lock when `--wait` expires.
LOCKED_EXIT_CODE = 3

_LOCK_HOLDER_SQL = """/* dhara:migrating */
SELECT lock.pid, coalesce(session.application_name, ''), lock.pid = pg_backend_pid()
FROM pg_locks AS lock LEFT JOIN pg_stat_activity AS session USING (pid)
WHERE lock.locktype = 'advisory' AND lock.granted AND lock.objsubid = 1
  AND lock.database = (SELECT oid FROM pg_database WHERE datname = current_database())
  AND lock.classid::bigint << 32 | lock.objid::bigint = %s
"""
_POOLER_MESSAGE = (
    "The connection to DATABASES[{alias!r}] goes through a pooler or a proxy, so other clients may share the session "
    "that holds the migration lock. If each connection has a session of its own, as in PgBouncer's session mode, set "
    "DHARA['PRIVATE_SESSIONS'] = [{alias!r}], or DHARA_PRIVATE_SESSIONS={alias} for this command only. Otherwise, "
    "connect to the server directly with --dsn or DHARA_MIGRATE_DSN, such as 'host=db.internal port=5432'."
)
_LOCK_LOST_MESSAGE = (
    "The session migrating DATABASES[{alias!r}] has lost its lock{reason}. Another dhara_migrate may hold it now. "
    "Run this command again to apply the remaining migrations."
)


@contextmanager
def connect_directly(connection: BaseDatabaseWrapper, dsn: str) -> Iterator[None]:
    """Make Django's connection use the connection string `dsn`. Missing parameters are taken from DATABASES.

    Raises:
        CommandError: `dsn` is not valid, or the server cannot be reached.
    """
    if dsn:
        _redirect_connection(connection, dsn)
    try:
        try:
            connection.ensure_connection()
        except OperationalError as error:
            raise CommandError(f"DATABASES[{connection.alias!r}] cannot be reached: {one_line(error)}") from error
        yield
    finally:
        if dsn:
            del connection.get_connection_params
            _close(connection)


def _redirect_connection(connection: Any, dsn: str) -> None:
    try:
        overrides = conninfo_to_dict(parse_dsn(dsn))
    except ValueError as error:
        raise CommandError(f"--dsn is not valid: it {error}.") from None
    _close(connection)
    get_original_params = connection.get_connection_params
    connection.get_connection_params = lambda: {**get_original_params(), **overrides}


def _close(connection: Any) -> None:
    connection.close()
    connection.close_pool()


class Lock:
    """The advisory lock that guards the migrations of one database."""

    def __init__(self, connection: BaseDatabaseWrapper) -> None:
        self._connection = connection

    def acquire(self, seconds: float, report: Callable[[str], None]) -> None:
        """Take the lock, under an application_name from which waiting processes can tell who holds it."""
        with self._connection.cursor() as cursor:
            name = f"dhara migrate {socket.gethostname()}:{os.getpid()}"
            cursor.execute("SELECT set_config('application_name', %s, false)", [name[:63]])
        deadline, has_reported = monotonic() + seconds, False
        while not self._query("SELECT pg_try_advisory_lock(%s)")[0][0]:
            holder = "".join(f"session {pid}, {name!r}" for pid, name, _ in self._query(_LOCK_HOLDER_SQL))
            message = f"Another dhara_migrate is running ({holder or 'which has just ended'})"
            remaining_seconds = deadline - monotonic()
            if remaining_seconds <= 0:
                raise CommandError(f"{message}; waited {seconds:g} s for it.", returncode=LOCKED_EXIT_CODE)
            if not has_reported:
                report(f"{message}: waiting up to {seconds:g} s.")
            has_reported = True
            sleep(min(PAUSE_SECONDS, remaining_seconds))

    def is_held(self) -> bool:
        """Return whether this session still holds the lock. A migration may have closed the connection."""
        try:
            return [is_this_session for *_, is_this_session in self._query(_LOCK_HOLDER_SQL)] == [True]
        except Error:
            return False

    def ensure_held(self, error: BaseException | None = None) -> None:
        """Raise an error if the lock was lost. `error` is the exception, if any, that prompted this check.

        Raises:
            CommandError: this session does not hold the lock.
        """
        if not self.is_held():
            reason = f" ({one_line(error)})" if error else ""
            raise CommandError(_LOCK_LOST_MESSAGE.format(alias=self._connection.alias, reason=reason)) from error

    def release(self) -> None:
        """Release the lock and reset application_name. Ignore errors, because closing the session also does both."""
        with suppress(Error), self._connection.cursor() as cursor:
            cursor.execute("SELECT pg_advisory_unlock(%s)", [LOCK_KEY])
            cursor.execute("RESET application_name")

    def _query(self, statement: str) -> list[tuple[Any, ...]]:
        with self._connection.cursor() as cursor:
            cursor.execute(statement, [LOCK_KEY])
            return list(cursor.fetchall())


@contextmanager
def hold_lock(connection: BaseDatabaseWrapper, wait_seconds: float, report: Callable[[str], None]) -> Iterator[Lock]:
    """Hold the migration lock for the duration of the block, waiting first if another process holds it.

    Args:
        wait_seconds: how long to wait for another process.
        report: a callback that prints a message. It is called once if this process has to wait.

    Raises:
        CommandError: the connection cannot hold a lock, or another process still has it.
    """
    alias, raw = connection.alias, connection.connection
    ownership = find_ownership(alias, raw, probe=partial(probe_sharing, alias, raw))
    if not ownership.is_private:
        message = CONTRADICTION if ownership is Ownership.CONTRADICTED else _POOLER_MESSAGE
        raise CommandError(message.format(alias=alias))
    lock = Lock(connection)
    lock.acquire(wait_seconds, report)
    try:
        yield lock
    finally:
        lock.release()
