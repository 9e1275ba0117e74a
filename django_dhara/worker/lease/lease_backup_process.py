"""A process that renews a worker's leases while a function blocks the worker's interpreter; see `lease_backup.py`.

It runs as a script and imports neither Django nor the rest of this package at startup, because it is idle most of the
time and has to be ready within seconds on a busy machine.
"""

from __future__ import annotations

import json
import os
import select
import signal
import struct
import sys
from contextlib import suppress
from mmap import mmap
from time import monotonic, sleep
from typing import Any
from uuid import UUID

with suppress(ImportError):  # on Windows, the worker must be importable, so that its command can say what it needs
    import fcntl
    import termios

    #: The signal used to check that the worker is alive. The worker responds by writing a byte to a pipe. A process
    #: without a handler ignores this signal.
    SIGNAL = signal.SIGURG
    #: A supervisor may send these signals to the whole process group, but this process is needed during the drain.
    STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1)

#: The time of the control loop's last iteration. It uses the monotonic clock, which all processes share.
LOOP_TIMESTAMP = struct.Struct("d")
#: Each row holds a run's task id, its lease number, and when it times out. The rows follow `LOOP_TIMESTAMP`.
ROW = struct.Struct("16sqd")
#: How long to wait for the worker to respond to the signal, and how long to wait before retrying a failed renewal.
RESPONSE_SECONDS, RETRY_SECONDS = 1.0, 0.5
#: A dummy worker id to use for renewals. With the real id, a renewal would also count as the worker's heartbeat. That
#: would delay the rescue of tasks that the blocked worker has claimed but not started.
_NO_WORKER = UUID(int=0)


class Renewer:
    """Renews leases while the worker is alive and its control loop is blocked. `LeaseBackup` sends the settings."""

    def __init__(self, given: dict[str, Any]) -> None:
        self._config = given
        self._memory = mmap(given["memory"], 0)
        self._connection: Any = None

    def check(self) -> float:
        """Renew the leases if necessary, and return the number of seconds until the next check."""
        pause = float(self._config["silence"])
        [last_iteration_at] = LOOP_TIMESTAMP.unpack_from(self._memory)
        if monotonic() - last_iteration_at < pause:
            self._close()
            return pause
        runs = self._get_active_runs()
        if not runs or not self._is_worker_alive():
            return pause
        return pause if self._renew(runs) else RETRY_SECONDS

    def _get_active_runs(self) -> list[tuple[UUID, int]]:
        """Return the task id and lease number of each run that has not timed out."""
        now = monotonic()
        rows = ROW.iter_unpack(self._memory[LOOP_TIMESTAMP.size :])
        return [(UUID(bytes=id_), lease) for id_, lease, timeout_at in rows if timeout_at > now]

    def _is_worker_alive(self) -> bool:
        """Return whether the worker responds to a signal.

        Python's C-level signal handler writes to the worker's pipe, no matter which thread holds the GIL. A suspended
        process cannot run the handler, so it does not respond.
        """
        initial_count, deadline = self._count_unread_bytes(), monotonic() + RESPONSE_SECONDS
        os.kill(self._config["worker"], SIGNAL)
        while self._count_unread_bytes() == initial_count and monotonic() < deadline:
            sleep(0.01)
        return self._count_unread_bytes() != initial_count

    def _count_unread_bytes(self) -> int:
        [count] = struct.unpack("i", fcntl.ioctl(self._config["answers"], termios.FIONREAD, bytes(4)))
        return int(count)

    def _renew(self, runs: list[tuple[UUID, int]]) -> bool:
        signal.setitimer(signal.ITIMER_REAL, self._config["deadline"])
        try:
            self._connect()
            values = {"id": [id_ for id_, _ in runs], "lease": [lease for _, lease in runs], "worker": _NO_WORKER}
            self._connection.execute(self._config["statement"], {**values, "seconds": self._config["lease"]})
        except Exception:  # noqa: BLE001 - the database is unavailable or too slow
            self._close()
            return False
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return True

    def _connect(self) -> None:
        if self._connection is not None:
            return
        import psycopg

        overrides: dict[str, Any] = {
            "application_name": f"dhara lease {self._config['worker']}",
            "prepare_threshold": None,
        }
        try:
            self._connection = psycopg.connect(autocommit=True, **self._config["parameters"] | overrides)
        except psycopg.OperationalError:
            self._connection = psycopg.connect(autocommit=True, **self._reload_parameters() | overrides)
        if role := self._config["role"]:
            self._connection.execute(psycopg.sql.SQL("SET ROLE {}").format(psycopg.sql.Identifier(role)))

    def _reload_parameters(self) -> dict[str, Any]:
        """Reload the connection parameters from Django, because some services issue short-lived passwords."""
        import site

        site.main()
        from django.db import connections

        return dict(connections[self._config["database"]].get_connection_params())

    def _close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _on_alarm(number: int, frame: Any) -> None:
    raise TimeoutError


def main() -> None:
    """Check the worker periodically until it exits.

    The worker's exit normally closes this process's stdin. A process forked by a task can keep that pipe open, so the
    parent process id is checked too.
    """
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, _on_alarm)
    config = json.loads(sys.stdin.buffer.readline())
    sys.path[:] = config["path"]
    renewer, poller = Renewer(config), select.poll()
    poller.register(sys.stdin.fileno(), select.POLLIN)
    pause = float(config["silence"])
    while not poller.poll(1000 * pause) and os.getppid() == config["worker"]:
        pause = renewer.check()


if __name__ == "__main__":
    main()
