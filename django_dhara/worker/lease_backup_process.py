"""A process that renews a worker's leases while a function blocks the worker's interpreter; see `lease_backup.py`.

It runs as a script and imports neither Django nor the rest of this package at startup, because it is idle most of the
time and has to be ready within seconds on a busy machine.
"""

from __future__ import annotations

import fcntl
import json
import os
import select
import signal
import struct
import sys
import termios
from mmap import mmap
from time import monotonic, sleep
from typing import Any
from uuid import UUID

#: When the control loop last ran, by the monotonic clock, which all processes share.
LOOP_TIMESTAMP = struct.Struct("d")
#: Each row holds a run's task id, its lease number, and when it times out. The rows follow `LOOP_TIMESTAMP`.
ROW = struct.Struct("16sqd")
#: Sent to the worker, which answers with a byte. A process without a handler ignores this signal.
SIGNAL = signal.SIGURG
#: How long the answer may take, and how long to wait before another attempt to renew.
ANSWER_SECONDS, RETRY_SECONDS = 1.0, 0.5
#: A placeholder id. The renewal must not count as the worker's heartbeat, so that other workers get the tasks that have
#: not started.
_NO_WORKER = UUID(int=0)


class Renewer:
    """Renews leases while the worker is alive and its control loop is blocked.

    Args:
        given: settings from `LeaseBackup`.
    """

    def __init__(self, given: dict[str, Any]) -> None:
        self._given = given
        self._memory = mmap(given["memory"], 0)
        self._connection: Any = None

    def look(self) -> float:
        """Renew leases if necessary; returns the seconds until the next check."""
        pause = float(self._given["silence"])
        [turned_at] = LOOP_TIMESTAMP.unpack_from(self._memory)
        if monotonic() - turned_at < pause:
            self._close()
            return pause
        runs = self._get_active_runs()
        if not runs or not self._is_worker_alive():
            return pause
        return pause if self._renew(runs) else RETRY_SECONDS

    def _get_active_runs(self) -> list[tuple[UUID, int]]:
        """The runs whose timeout has not passed."""
        now = monotonic()
        rows = ROW.iter_unpack(self._memory[LOOP_TIMESTAMP.size :])
        return [(UUID(bytes=id_), lease) for id_, lease, ends in rows if ends > now]

    def _is_worker_alive(self) -> bool:
        """Return whether the worker answers a signal. Python's C handler writes to the worker's pipe no matter which
        thread holds the GIL. A stopped process runs no handler."""
        before, until = self._count_unread_bytes(), monotonic() + ANSWER_SECONDS
        os.kill(self._given["worker"], SIGNAL)
        while self._count_unread_bytes() == before and monotonic() < until:
            sleep(0.01)
        return self._count_unread_bytes() != before

    def _count_unread_bytes(self) -> int:
        [count] = struct.unpack("i", fcntl.ioctl(self._given["answers"], termios.FIONREAD, bytes(4)))
        return int(count)

    def _renew(self, runs: list[tuple[UUID, int]]) -> bool:
        signal.setitimer(signal.ITIMER_REAL, self._given["deadline"])
        try:
            self._connect()
            values = {"id": [id_ for id_, _ in runs], "lease": [lease for _, lease in runs], "worker": _NO_WORKER}
            self._connection.execute(self._given["statement"], {**values, "seconds": self._given["lease"]})
        except Exception:  # noqa: BLE001 - the database is away or too slow
            self._close()
            return False
        finally:
            signal.setitimer(signal.ITIMER_REAL, 0)
        return True

    def _connect(self) -> None:
        if self._connection is not None:
            return
        import psycopg

        own: dict[str, Any] = {"application_name": f"dhara lease {self._given['worker']}", "prepare_threshold": None}
        try:
            self._connection = psycopg.connect(autocommit=True, **self._given["parameters"] | own)
        except psycopg.OperationalError:
            self._connection = psycopg.connect(autocommit=True, **self._reload_parameters() | own)
        if role := self._given["role"]:
            self._connection.execute(psycopg.sql.SQL("SET ROLE {}").format(psycopg.sql.Identifier(role)))

    def _reload_parameters(self) -> dict[str, Any]:
        """Fresh parameters from Django, because some services issue passwords that expire within minutes."""
        import site

        site.main()
        from django.db import connections

        return dict(connections[self._given["database"]].get_connection_params())

    def _close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close()


def _on_alarm(number: int, frame: Any) -> None:
    raise TimeoutError


def main() -> None:
    """Keep checking until the worker exits. Its exit closes our stdin, unless a process forked by a task keeps the pipe
    open, so the parent's id is checked too."""
    for number in (signal.SIGINT, signal.SIGTERM):  # a supervisor signals the whole group; the worker still drains
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGALRM, _on_alarm)
    given = json.loads(sys.stdin.buffer.readline())
    sys.path[:] = given["path"]
    renewer, end = Renewer(given), select.poll()
    end.register(sys.stdin.fileno(), select.POLLIN)
    pause = float(given["silence"])
    while not end.poll(1000 * pause) and os.getppid() == given["worker"]:
        pause = renewer.look()


if __name__ == "__main__":
    main()
