"""The services that send alerts and heartbeats. The control loop only starts threads, and never waits for them."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from itertools import groupby
from threading import Event, Thread
from time import monotonic, sleep

from django_dhara.alerts import channels, outbox, watch, web
from django_dhara.alerts.direct import DirectAlert
from django_dhara.conf import project
from django_dhara.database import probe, turns
from django_dhara.database.sql import Execute
from django_dhara.run.connections import isolation
from django_dhara.telemetry import log_lines
from django_dhara.worker.service import Service

#: How often a worker requests the heartbeat URL, and how long it waits before the first time. A worker that crashes
#: right after each start must not count as alive.
HEARTBEAT_SECONDS, FIRST_HEARTBEAT_SECONDS = 60.0, 10.0
#: The least time between two requests of a heartbeat URL. healthchecks.io takes at most five a minute.
HEARTBEAT_GAP_SECONDS = 15.0
#: How long a process that is about to exit waits for a check or a message.
FINISH_SECONDS = 3.0
#: An unhealthy worker's check would probably fail, so it only takes a turn after this many have been missed.
MISSED_TURNS = 3
#: If that check has not succeeded after this many seconds, the worker sends the alert about itself directly.
CHECK_WAIT_SECONDS = 2.0
#: At a connection limit, a job is repeated at this interval, for the time of this many turns.
LIMIT_PAUSE_SECONDS, LIMIT_TURNS = 0.5, 3


class _ThreadedService(Service):
    """A service that runs each of its jobs on a thread, and skips a job whose previous thread is still running."""

    def __init__(self) -> None:
        #: Returns how long a process that is about to exit can wait at most.
        self.seconds_left: Callable[[], float] = lambda: FINISH_SECONDS
        #: Asks the worker to leave a connection free.
        self.free_connection: Callable[[], None] = lambda: None
        self._threads: dict[str, Thread] = {}
        self._started_at: dict[str, float] = {}

    def finish(self, execute: Execute) -> None:
        deadline = monotonic() + min(FINISH_SECONDS, self.seconds_left())
        while (running := [job for job in list(self._threads) if self._is_running(job)]) and monotonic() < deadline:
            self._threads[running[0]].join(deadline - monotonic())

    def _is_running(self, job: str) -> bool:
        return job in self._threads and self._threads[job].is_alive()

    def _start(self, job: str, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                self._retry_at_limit(work)
            except Exception as error:  # noqa: BLE001 - the next turn tries again
                log_lines.ALERT_FAILED.log_throttled(job, channel=job, reason=channels.describe_error(error))
            finally:
                isolation.close_all()

        if not self._is_running(job):
            thread = Thread(target=run, name="dhara-alerts", daemon=True)
            thread.start()
            self._threads[job], self._started_at[job] = thread, monotonic()

    def _retry_at_limit(self, work: Callable[[], None]) -> None:
        """Functions may keep all connections. Ask for one, and take it before another worker does."""
        deadline = monotonic() + LIMIT_TURNS * project.read_with_fallbacks().alert_check_seconds
        while True:
            try:
                return work()
            except Exception as error:
                if not probe.is_at_limit(error) or monotonic() > deadline:
                    raise
            self.free_connection()
            sleep(LIMIT_PAUSE_SECONDS)


class Alerter(_ThreadedService):
    """Takes turns with other processes to check a database for problems, and to deliver the messages about them."""

    def __init__(self, database: str, is_healthy: Callable[[], bool] = lambda: True, worker: str = "") -> None:
        super().__init__()
        self.due_at, self._database, self._is_healthy = 0.0, database, is_healthy
        self._pause = project.read_with_fallbacks().alert_check_seconds
        self._worker, self._has_checked = worker, Event()
        self._own_alert: DirectAlert | None = None

    def tick(self, execute: Execute) -> None:
        self.due_at = monotonic() + self._pause
        for job, started_at in list(self._started_at.items()):
            if self._is_running(job) and monotonic() - started_at > outbox.LEASE.total_seconds():
                log_lines.ALERT_FAILED.log_throttled(job, channel=job, reason="the previous attempt has not returned")
        self._follow_health()
        if not channels.enabled() or (self._is_running("check") and self._own_alert is None):
            return
        if watch.take_turn(execute, self._pause * (0.9 if self._is_healthy() else MISSED_TURNS)):
            self._has_checked.clear()
            self._start("check", self._check)
            if self._own_alert is not None:
                self._start("own alert", partial(self._announce_unless_checked, self._own_alert))

    def _announce_unless_checked(self, alert: DirectAlert) -> None:
        """The check may not even fail in time, because Django's pool waits long for a connection."""
        if not self._has_checked.wait(CHECK_WAIT_SECONDS):
            alert.announce()

    def _follow_health(self) -> None:
        if not self._is_healthy():
            self._own_alert = self._own_alert or DirectAlert(self._database, self._worker)
        elif self._own_alert is not None:
            self._start("all-clear", self._own_alert.clear)
            self._own_alert = None

    def _check(self) -> None:
        try:
            watch.check(self._database)
            self._has_checked.set()
        finally:
            due = sorted(outbox.find_due_channels(self._database) & channels.enabled().keys())
            isolation.close_all()  # at a connection limit, a delivery needs this connection
            for kind, names in groupby(due, lambda name: name.partition(" ")[0]):  # all mail shares one thread
                self._start(kind, partial(self._deliver, list(names)))

    def _deliver(self, names: list[str]) -> None:
        for channel in names:
            outbox.deliver(self._database, channel, self._pause)


class Heartbeat(_ThreadedService):
    """Requests a URL regularly, while the worker is healthy and its control loop can reach the database."""

    def __init__(self, url: str, *, is_burst: bool, is_healthy: Callable[[], bool] = lambda: True) -> None:
        super().__init__()
        self._url, self._is_healthy, self._is_burst = url, is_healthy, is_burst
        self.due_at = 0.0 if is_burst else monotonic() + FIRST_HEARTBEAT_SECONDS

    def tick(self, execute: Execute) -> None:
        if not self._is_healthy():
            self.due_at = monotonic() + FIRST_HEARTBEAT_SECONDS
            return
        self.due_at = monotonic() + HEARTBEAT_GAP_SECONDS  # the other worker's request may fail
        if not (self._is_burst or turns.take_turn(execute, self._url, HEARTBEAT_GAP_SECONDS)):
            return
        self.due_at = monotonic() + HEARTBEAT_SECONDS
        self._start("heartbeat", partial(web.request, self._url))
