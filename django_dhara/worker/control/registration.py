"""The worker's row in `dhara_worker`: its display name, and the heartbeat that reapers check.

While the heartbeat is recent, reapers give the worker one extra lease period in which to renew. If the row is missing,
the worker's tasks are rescued as soon as their leases expire or, under an old snapshot, after the next survey.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from time import monotonic
from uuid import UUID

import psycopg

from django_dhara import __version__
from django_dhara.compat import task_backends
from django_dhara.conf import Options
from django_dhara.database.session import Busy
from django_dhara.database.sql import Execute
from django_dhara.health import connection_limits, memory
from django_dhara.lifecycle import QueueSelection
from django_dhara.operate import fleet
from django_dhara.tasks import registry
from django_dhara.telemetry import log_lines

_REGISTER = """/* dhara:register */
INSERT INTO dhara_worker (id, backend, name, host, pid, version, queues, exclude_queues, concurrency, lease_seconds,
                          started_at, heartbeat_at)
VALUES (%(id)s, %(backend)s, %(name)s, %(host)s, %(pid)s, %(version)s, %(queues)s::jsonb, %(exclude)s::jsonb,
        %(concurrency)s, %(lease)s, statement_timestamp(), statement_timestamp())
ON CONFLICT (id) DO NOTHING
"""
_MARK_DRAINING = "/* dhara:draining */ UPDATE dhara_worker SET draining_at = statement_timestamp() WHERE id = %(id)s"
_MARK_STOPPED = "/* dhara:stopped */ UPDATE dhara_worker SET stopped_at = statement_timestamp() WHERE id = %(id)s"
_UPDATE_SLOTS = "/* dhara:slots */ UPDATE dhara_worker SET concurrency = %(slots)s WHERE id = %(id)s"
#: Updates the worker's memory usage. The update is skipped if the row is locked, for example by a heartbeat.
_UPDATE_MEMORY = """/* dhara:memory */
UPDATE dhara_worker SET memory_bytes = %(memory)s
WHERE id = (SELECT id FROM dhara_worker WHERE id = %(id)s FOR NO KEY UPDATE SKIP LOCKED)
RETURNING 1
"""
#: Memory usage is only written when it has changed by more than this fraction.
MEMORY_STEP = 0.01


class Registration:
    """Maintains this worker's row in the `dhara_worker` table."""

    def __init__(self, id_: UUID, name: str, options: Options, wanted: QueueSelection) -> None:
        self.host, self.pid = socket.gethostname(), os.getpid()
        self.name = name or f"{self.host}:{self.pid}"
        self._id, self._options, self._selection = id_, options, wanted
        self._memory_at = 0.0
        #: The memory usage last written to the row, in bytes.
        self._memory = 0
        #: The number of slots stored in the row, or None if unknown.
        self._slots: int | None = options.slots

    def register(self, execute: Execute) -> None:
        self._memory = 0
        if self._slots != self._options.slots:
            self._slots = None
        execute(
            _REGISTER,
            {
                "id": self._id,
                "backend": self._selection.backend,
                "name": self.name,
                "host": self.host,
                "pid": self.pid,
                "version": __version__,
                "queues": json.dumps(self._selection.queues),
                "exclude": json.dumps(self._selection.exclude),
                "concurrency": self._options.slots,
                "lease": self._options.lease_seconds,
            },
        )

    def warn_about_unknown_queues(self, execute: Execute) -> None:
        """Warn about queue names that appear only in the worker's options, since they may be typos.

        Finding a name in `dhara_worker` does not prove that it is valid, because an earlier start of this worker would
        have stored the same typo there.
        """
        configured_queues = {*self._selection.queues, *self._selection.exclude}
        if not configured_queues:
            return
        backend = self._selection.backend
        known_queues = {*task_backends[backend].queues, *registry.queues(backend)}
        with suppress(Busy, psycopg.Error):  # the warning is optional
            for queue in sorted(configured_queues - known_queues):
                if not fleet.is_in_tables(execute, backend, queue, workers=False):
                    log_lines.QUEUE_UNKNOWN.log(worker=self.name, queue=queue)

    def warn_about_async_connections(self, execute: Execute) -> None:
        """Warn if this worker alone could use up the connections, because of its `async def` functions."""
        if count := connection_limits.count_for_coroutines(self._options, self._selection):
            total = count + self._options.slots + connection_limits.OWN_CONNECTIONS
            with suppress(Busy, psycopg.Error):  # the warning is optional
                name, most, _ = connection_limits.lowest_limit(execute)
                if total >= most:
                    log_lines.ASYNC_CONNECTIONS.log(
                        worker=self.name, connections=total, count=count, most=most, limit=name
                    )

    def update_slots(self, execute: Execute, slots: int, *, is_healthy: bool = True) -> None:
        """Update the stored number of plain (non-async) functions that can run at once, if it has changed.

        Child processes that hang during startup do not count. An unhealthy worker stores 0.
        """
        slots = slots if is_healthy else 0
        if slots == self._slots:
            return
        if is_healthy and slots < (self._options.slots if self._slots is None else self._slots):
            log_lines.CHILDREN_LATE.log_throttled("", worker=self.name, ready=slots, processes=self._options.slots)
        self._slots = None
        execute(_UPDATE_SLOTS, {"id": self._id, "slots": slots})
        self._slots = slots

    def update_memory(self, execute: Execute, children: Iterable[int], *, are_forks: bool = False) -> None:
        """Update the stored memory usage of this process and its children, if it has changed.

        This happens at most once per heartbeat. It uses a separate statement, so that an error here cannot make a lease
        renewal fail.
        """
        now = monotonic()
        if now < self._memory_at:
            return
        self._memory_at = now + self._options.renew_seconds
        used = memory.proportional(children) if are_forks else memory.resident(children)
        if used is None or abs(used - self._memory) <= used * MEMORY_STEP:
            return
        if execute(_UPDATE_MEMORY, {"id": self._id, "memory": used}):
            self._memory = used

    def mark_draining(self, execute: Execute) -> None:
        execute(_MARK_DRAINING, {"id": self._id})

    def mark_stopped(self, execute: Execute) -> None:
        execute(_MARK_STOPPED, {"id": self._id})
