"""Connects a worker to the database, with exponential backoff, and restores its row and leases after each outage."""

from __future__ import annotations

import random
from collections.abc import Callable
from time import monotonic

import psycopg

from django_dhara.conf import Options
from django_dhara.database.session import Busy, Disconnected, Session
from django_dhara.telemetry import log_lines
from django_dhara.worker import registration

#: The pause between connection attempts starts at twice the first value, and doubles up to the second value.
CONNECT_SECONDS, RECONNECT_SECONDS = 0.05, 3.0


class Connector:
    """Connects and reconnects a worker.

    Args:
        session: the control loop's session.
        worker: writes the worker's row after each connect.
        on_back: called after each connect; it has to renew the leases first.
    """

    def __init__(
        self, session: Session, worker: registration.Registration, options: Options, on_back: Callable[[], None]
    ) -> None:
        self._session, self._worker, self._options, self._on_back = session, worker, options, on_back
        #: When to try again, and when the worker was last connected, both by the monotonic clock.
        self.due_at, self.seen_at = 0.0, monotonic()
        self._pause = CONNECT_SECONDS
        #: Does the worker have a row? If not, it was never connected.
        self.is_registered = False
        self._logged_away = self._logged_migrations = False

    def is_there(self) -> bool:
        """Return whether the worker is connected, after trying to connect if an attempt is due.

        Raises:
            Disconnected: connecting failed, or the row or the leases could not be written.
        """
        if self._session.is_open:
            self.seen_at = monotonic()
            return True
        if monotonic() < self.due_at:
            return False
        # The pause must be shorter than one lease, the time that reapers give workers after an outage.
        self._pause = min(self._pause * 2, RECONNECT_SECONDS, self._options.lease_seconds / 4)
        self.due_at = monotonic() + self._pause * random.uniform(0.5, 1.0)
        self._session.open()
        try:
            return self._restore()
        except (Busy, psycopg.Error) as error:
            # The worker has not recovered until its row and leases are written. The next attempt starts over.
            raise Disconnected(" ".join(str(error).split())) from error

    def _restore(self) -> bool:
        if not self.is_registered:
            if not self._is_migrated():
                return False
            self._worker.doubt_queues(self._session.execute)
        self._worker.register(self._session.execute)
        self._on_back()
        if self._logged_away:
            log_lines.DATABASE_BACK.log(worker=self._worker.name)
        self.is_registered, self._logged_away, self._pause = True, False, CONNECT_SECONDS
        return True

    def _is_migrated(self) -> bool:
        missing = registration.missing_migrations(self._session.execute)
        if missing:
            self._session.close()
            if not self._logged_migrations:
                log_lines.MIGRATIONS_MISSING.log(worker=self._worker.name, migrations=", ".join(missing))
            self._logged_migrations = True
        return not missing

    def lost(self, error: Disconnected) -> None:
        """Close the session and log the loss. Each failed attempt calls this, so the log is throttled."""
        self._session.close()
        event = log_lines.DATABASE_LOST if self.is_registered else log_lines.DATABASE_AWAY
        if event.log_throttled("", worker=self._worker.name, reason=error):
            self._logged_away = True
