"""Connects a worker to the database, with exponential backoff, and restores its row and leases after each outage."""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic

import psycopg

from django_dhara.conf import Options
from django_dhara.database import citus, failover, schema
from django_dhara.database.ownership import CONTRADICTION, Ownership
from django_dhara.database.session import Busy, Disconnected, Session
from django_dhara.durations import jitter
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.log_events import one_line
from django_dhara.worker.control import registration

#: The pause between connection attempts starts at twice `CONNECT_SECONDS` and doubles up to `RECONNECT_SECONDS`.
CONNECT_SECONDS, RECONNECT_SECONDS = 0.05, 1.0


class UnsupportedDatabase(Exception):
    """The worker must not use this database. The message says why, and what to do."""


class Connector:
    """Connects and reconnects a worker.

    Args:
        session: the control loop's session.
        worker: the `Registration` that inserts the worker's row each time a connection is made.
        on_connected: called each time a connection is made. It must renew the leases before it does anything else.
        may_work: returns whether the database belongs to this environment. Until it does, a new worker writes nothing.
    """

    def __init__(
        self,
        session: Session,
        worker: registration.Registration,
        options: Options,
        on_connected: Callable[[], None],
        may_work: Callable[[], bool],
    ) -> None:
        self._session, self._registration, self._options, self._on_connected = session, worker, options, on_connected
        self._may_work = may_work
        #: When to try again, and when the worker was last connected, both by the monotonic clock.
        self.due_at, self.seen_at = 0.0, monotonic()
        self._pause = CONNECT_SECONDS
        #: Whether the worker's row has been inserted. This is False until the first successful connection.
        self.is_registered = False
        self._logged_outage = self._logged_migrations = False

    def ensure_connected(self) -> None:
        """Try to connect, if the session is closed and an attempt is due.

        Raises:
            Disconnected: connecting failed, or the row or the leases could not be written.
            UnsupportedDatabase: Citus manages some of the queue's tables, or PRIVATE_SESSIONS is wrong.
        """
        if self._session.is_open:
            self.seen_at = monotonic()
            return
        if monotonic() < self.due_at:
            return
        # After an outage, reapers give workers one lease period to reconnect, so the pause must be shorter than that.
        self._pause = min(self._pause * 2, RECONNECT_SECONDS, self._options.lease_seconds / 4)
        self.due_at = monotonic() + self._pause * jitter.uniform(0.5, 1.0)
        self._session.open()
        try:
            if self.is_registered or self._prepare_first_connection():
                self._restore()
            else:
                self._session.close()
        except (Busy, psycopg.Error) as error:
            # The worker has not recovered until its row and leases are written. The next attempt starts over.
            raise Disconnected(one_line(error)) from error

    def _prepare_first_connection(self) -> bool:
        """Check the database and log warnings about it. Return False if the worker has to wait."""
        self._refuse_false_declaration()
        self._refuse_citus_tables()
        if not (self._is_migrated() and self._may_work()):
            return False
        self._registration.warn_about_unknown_queues(self._session.execute)
        if self._session.is_private:
            self._registration.warn_about_async_connections(self._session.execute)
        return True

    def _restore(self) -> None:
        self._registration.register(self._session.execute)
        primary = self._session.identify_server()
        if failover.follow(self._options.database, primary):
            log_lines.DATABASE_MOVED.log(worker=self._registration.name, host=primary.host, port=primary.address[1])
        self._on_connected()
        if self._logged_outage:
            log_lines.DATABASE_BACK.log(worker=self._registration.name)
        self.is_registered, self._logged_outage, self._pause = True, False, CONNECT_SECONDS

    def _refuse_false_declaration(self) -> None:
        """The setting must be corrected, because the probes of other processes might not notice the sharing."""
        if self._session.ownership is Ownership.CONTRADICTED:
            self._session.close()
            raise UnsupportedDatabase(CONTRADICTION.format(alias=self._session.alias))

    def _refuse_citus_tables(self) -> None:
        if tables := citus.managed_tables(self._session.execute):
            self._session.close()
            names = citus.describe(tables, max_names=3)  # the log would cut off the advice after a full list
            raise UnsupportedDatabase(
                f"the queue needs ordinary tables on the coordinator, but Citus manages {names}. "
                "Undistribute them with the SQL that `manage.py dhara_doctor` prints."
            )

    def _is_migrated(self) -> bool:
        missing = schema.missing_migrations(self._session.execute)
        if missing and not self._logged_migrations:
            log_lines.MIGRATIONS_MISSING.log(worker=self._registration.name, migrations=", ".join(missing))
            self._logged_migrations = True
        return not missing

    def lost(self, error: Disconnected) -> None:
        """Close the session and log the lost connection.

        The log message is throttled, because this is called after every failed attempt to reconnect.
        """
        self._session.close()
        event = log_lines.DATABASE_LOST if self.is_registered else log_lines.DATABASE_AWAY
        if event.log_throttled("", worker=self._registration.name, reason=error):
            self._logged_outage = True
