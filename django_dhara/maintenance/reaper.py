"""The reaper, which rescues the tasks of lost workers."""

from __future__ import annotations

from collections.abc import Callable
from math import inf
from time import monotonic

from django_dhara import lifecycle
from django_dhara.conf import Options
from django_dhara.database.sql import Execute
from django_dhara.lifecycle import RescuedTask
from django_dhara.lifecycle.rescue import ReaperCheckIn, check_in_reaper, extend_expired_leases, find_silent_workers
from django_dhara.maintenance.surveyor import Surveyor
from django_dhara.worker.service import Service


class Reaper(Service):
    """Rescues running tasks whose leases have expired.

    An outage does not mean that workers are dead. If no reaper could reach the database for a while, workers probably
    could not reach it either. So no task is rescued for one lease period after an outage, which gives workers time to
    reconnect and renew. The database stores when a reaper last reached it, so a reaper that starts after the outage
    waits, too. Reapers also wait after a restart of the server, and when only their own process was disconnected.

    After a network outage, a delayed rescue statement may reach the server before any worker has been able to renew. To
    guard against that, each rescue statement has an expiry time, after which it does nothing. The expiry time is the
    reaper's last contact with the database plus the longest gap that does not count as an outage.

    While the disk is full, reads and some writes succeed. So for one lease period after the server has run out of
    space, the reaper renews the expired leases of all workers instead of rescuing their tasks. This gives the workers
    time to renew their leases themselves once writes succeed again.

    While there is a survey, the reaper looks only at the leases of workers that have stopped or fallen silent, or
    that had an expired lease when the survey was made.
    """

    def __init__(
        self,
        alias: str,
        backend: str,
        options: Options,
        on_rescued: Callable[[list[RescuedTask]], None] = lambda _: None,
        surveyor: Surveyor | None = None,
    ) -> None:
        self._alias, self._backend, self._options, self._on_rescued = alias, backend, options, on_rescued
        self._surveyor = surveyor or Surveyor(options)
        #: The workers whose leases are looked at, or None for all.
        self._workers: list[str] | None = None
        #: The database's time at the last check-in that found no expired lease.
        self._clear_at = -inf
        #: Until then, a dead worker may have leases that this reaper has extended, so check-ins prove nothing.
        self._extensions_end = 0.0
        #: When the database was last reached. This starts at the current time, so that failing to reach the database at
        #: startup also counts as an outage.
        self._last_contact = monotonic()
        self._grace_ends = self._sweep_at = 0.0
        #: The time at which a rescue statement expires, by the database's clock, as a Unix timestamp.
        self._rescue_expires_at = 0.0
        #: Set when the server runs out of disk space, memory or connections. The reaper then renews expired leases
        #: instead of rescuing their tasks, until it completes a pass that began after this time. If 0, tasks are
        #: rescued as usual.
        self._extend_leases_until = 0.0
        #: The longest time without contact that does not count as an outage: a third of a lease. Workers renew a lease
        #: before half of it has elapsed, so after a gap of this length at least a sixth of the lease remains for
        #: reconnecting and renewing. The reaper contacts the database at least twice in this interval, even if it
        #: sweeps less often.
        self._longest_gap = options.lease_seconds / 3

    def tick(self, execute: Execute) -> None:
        """Rescue all tasks whose lease has expired, unless workers still have time to renew after an outage."""
        has_abandoned = self._record_contact(execute)
        now = monotonic()
        if now >= max(self._sweep_at, self._grace_ends):
            self._sweep_at = now + self._options.sweep_seconds
            if self._extend_leases_until:
                self._renew_expired(execute)
            elif has_abandoned:
                self._sweep(execute)
        now = monotonic()
        self.due_at = now + min(self._options.sweep_seconds, self._longest_gap / 2)
        self.is_waiting = now < self._grace_ends and has_abandoned
        if self.is_waiting:
            self.due_at = min(self.due_at, self._grace_ends)

    def _record_contact(self, execute: Execute) -> bool:
        """Record that the database is reachable, and return whether any lease has expired."""
        gap = monotonic() - self._last_contact
        contact = self._check_in(execute)
        if not contact.has_abandoned and monotonic() >= self._extensions_end:
            self._clear_at = contact.now
        self._rescue_expires_at = contact.now + self._longest_gap
        grace = self._options.lease_seconds if gap > self._longest_gap else contact.grace_seconds
        self._last_contact = monotonic()
        self._grace_ends = max(self._grace_ends, self._last_contact + grace)
        return contact.has_abandoned

    def _check_in(self, execute: Execute) -> ReaperCheckIn:
        self._workers, started_at = None, monotonic()
        if survey := self._surveyor.survey:
            self._workers = [*survey.overdue, *find_silent_workers(execute, self._backend, since=self._clear_at)]
        try:
            return check_in_reaper(
                execute,
                self._alias,
                self._backend,
                lease_seconds=self._options.lease_seconds,
                longest_gap=self._longest_gap,
                workers=self._workers,
            )
        finally:
            self._surveyor.record_check_in(monotonic() - started_at)

    def on_shortage(self) -> None:
        self._extend_leases_until = monotonic() + self._options.lease_seconds

    def _renew_expired(self, execute: Execute) -> None:
        started_at = monotonic()
        while extend_expired_leases(execute, self._alias, self._backend, lease_seconds=self._options.lease_seconds):
            self._last_contact = monotonic()
        self._extensions_end = monotonic() + 2 * self._options.lease_seconds
        if started_at >= self._extend_leases_until:
            self._extend_leases_until = 0.0

    def _sweep(self, execute: Execute) -> None:
        while monotonic() >= self._grace_ends:
            rescued = lifecycle.rescue(
                execute,
                self._alias,
                self._backend,
                max_lost=self._options.max_lost,
                grace_seconds=self._options.lease_seconds,
                until=self._rescue_expires_at,
                workers=self._workers,
            )
            self._last_contact = monotonic()
            if not rescued:
                return
            self._on_rescued(rescued)
            self._record_contact(execute)  # record contact again, so that a long sweep is not mistaken for an outage
