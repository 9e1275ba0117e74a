"""Enforces `MAX_MEMORY_MB`."""

from __future__ import annotations

from math import inf
from time import monotonic
from typing import TYPE_CHECKING

from django_dhara.database.sql import Execute
from django_dhara.health import memory
from django_dhara.health.memory_limits import MEGABYTE
from django_dhara.telemetry import log_lines
from django_dhara.worker.service import Service

if TYPE_CHECKING:
    from django_dhara.worker.loop import Worker

#: How often a worker measures its memory. After a slow measurement, it pauses for a multiple of the time taken.
CHECK_SECONDS, MAX_CHECK_SECONDS, PAUSE_RATIO = 0.5, 5.0, 20


class MemoryLimit(Service):
    """A service that drains a worker when it and its children use too much memory, so that a new worker replaces it."""

    def __init__(self, worker: Worker) -> None:
        self._worker, self._limit = worker, worker.options.max_memory_mb

    def tick(self, execute: Execute) -> None:
        worker, began = self._worker, monotonic()
        used = memory.resident(worker.children)
        if used is not None and used > self._limit * MEGABYTE and worker.has_forks:
            used = memory.proportional(worker.children)  # this is less, but takes longer to measure
        if used is None:
            log_lines.MEMORY_UNKNOWN.log(option="MAX_MEMORY_MB")
        elif used <= self._limit * MEGABYTE:
            self.due_at = monotonic() + min(max(CHECK_SECONDS, PAUSE_RATIO * (monotonic() - began)), MAX_CHECK_SECONDS)
            return
        elif worker.has_had_tasks:
            log_lines.MEMORY_LIMIT.log(worker=worker.registration.name, used=used // MEGABYTE, limit=self._limit)
            worker.stop()
        else:  # a clean exit would hide that each new worker stops again at once
            worker.fail(
                f"it uses {used // MEGABYTE} MB before its first task, but MAX_MEMORY_MB is {self._limit}. "
                "Raise that limit, or start fewer processes"
            )
        self.due_at = inf
