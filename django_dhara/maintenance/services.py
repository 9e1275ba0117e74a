"""The loop of a process that runs only services."""

from __future__ import annotations

from time import monotonic

import psycopg

from django_dhara.conf import Options
from django_dhara.database.environment import EnvironmentGuard
from django_dhara.database.session import Busy, Disconnected, Session
from django_dhara.database.setup_errors import is_not_migrated
from django_dhara.telemetry import log_lines
from django_dhara.telemetry.log_events import one_line
from django_dhara.worker.control.waker import Waker
from django_dhara.worker.service import Service

#: The pause after a database error.
RETRY_SECONDS = 1.0


def run_services(services: list[Service], options: Options, name: str) -> int:
    """Run the services in a process that has no worker, on their own session, until SIGTERM or SIGINT.

    Returns:
        The exit code.
    """
    session = Session(options.database, name, deadline_seconds=options.deadline_seconds)
    guard = EnvironmentGuard(options.database, name, session.execute)
    waker, is_stopping, retry_at = Waker(), [False], 0.0

    def stop() -> None:
        is_stopping[0] = True
        session.hurry()

    def next_due_at() -> float:
        return 0.0 if is_stopping[0] else max(min(service.due_at for service in services), retry_at)

    with waker.on_signals(stop):
        while not is_stopping[0]:
            results = [_try_tick(service, session, guard) for service in services if service.due_at <= monotonic()]
            retry_at = 0.0 if all(results) else monotonic() + RETRY_SECONDS
            waker.sleep_until(next_due_at)
    session.close()
    return 0


def _try_tick(service: Service, session: Session, guard: EnvironmentGuard) -> bool:
    try:
        session.open()
        if not guard.allows_work():
            return False
        service.tick(session.execute)
    except (Disconnected, Busy, psycopg.Error) as error:
        if isinstance(error, Disconnected) and error.is_shortage:
            service.on_shortage()
        reason = f"{one_line(error)}; run `manage.py migrate`" if is_not_migrated(error) else error
        log_lines.SERVICE_WAITS.log_throttled(type(error).__name__, service=session.name, reason=reason)
        return False
    return True
